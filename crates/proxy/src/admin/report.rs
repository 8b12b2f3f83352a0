//! The figures of a proxy, as JSON and as metrics for Prometheus.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_runtime::metrics::page;
use mutirao_runtime::metrics::page::Page;
use mutirao_runtime::metrics::page::Value::{Counter, Gauge, Seconds};
use mutirao_sorted::SortedMap;
use serde_json::{Value, json};

use crate::{BackendReport, Counters, Shared, Table};

const STATES: [&str; 5] = ["unchecked", "healthy", "unhealthy", "ejected", "draining"];

fn reports(table: &Table, now: Instant) -> SortedMap<&str, BackendReport> {
    table.backends.iter().map(|backend| (backend.url.as_str(), backend.report(now))).collect()
}

/// The error responses that the proxy has made itself.
fn errors(counters: &Counters) -> SortedMap<&'static str, u64> {
    let all = [
        ("bad_request", &counters.bad_requests),
        ("no_route", &counters.no_route),
        ("bad_gateway", &counters.bad_gateway),
        ("unavailable", &counters.unavailable),
        ("gateway_timeout", &counters.gateway_timeout),
    ];
    all.map(|(kind, count)| (kind, count.load(Relaxed))).into()
}

/// The body of `/proxy/status`.
pub(super) fn status(shared: &Shared, protected: bool, now: Instant) -> Value {
    let table = shared.table();
    let counters = &shared.counters;
    let reports = reports(&table, now);
    let most_general = table.routes.last();
    let active = reports.iter().filter(|(_, report)| report.state == "healthy").map(|(url, _)| url);
    let routes = table.routes.iter().map(|route| {
        json!({
            "name": route.name,
            "host": route.host,
            "path": route.path,
            "algorithm": route.algorithm,
            "sticky_sessions": route.sticky_sessions,
            "backends": route.backends().map(|backend| &backend.url).collect::<Vec<_>>(),
        })
    });
    json!({
        "proxy_id": shared.id,
        "active_nodes": active.collect::<Vec<_>>(),
        "node_stats": reports,
        "algorithm": most_general.map(|route| route.algorithm),
        "sticky_sessions": most_general.is_some_and(|route| route.sticky_sessions),
        "uptime": (now - shared.started).as_millis() as f64 / 1000.0,
        "routes": routes.collect::<Vec<_>>(),
        "clients": counters.clients.load(Relaxed),
        "queued": counters.queued.load(Relaxed),
        "tunnels": counters.tunnels.load(Relaxed),
        "errors": errors(counters),
        "protected": protected,
    })
}

/// The body of `/proxy/metrics`.
pub(super) fn metrics(shared: &Shared, now: Instant) -> String {
    let mut page = Page::default();
    let counters = &shared.counters;
    page.one("proxy_uptime_seconds", "Time since the start.", Seconds(now - shared.started));
    page.one("proxy_clients", "Open connections of clients.", Gauge(counters.clients.load(Relaxed)));
    page.one("proxy_queued", "Requests that wait for a free backend.", Gauge(counters.queued.load(Relaxed)));
    page.one("proxy_tunnels", "Open WebSockets.", Gauge(counters.tunnels.load(Relaxed)));
    let metric = page.metric("proxy_errors", "Error responses of the proxy itself.");
    for (kind, count) in errors(counters) {
        metric.add(&[("kind", kind)], Counter(count));
    }
    add_backends(&mut page, &reports(&shared.table(), now));
    page.into_text()
}

fn add_backends(page: &mut Page, reports: &SortedMap<&str, BackendReport>) {
    let mut add = |name, help, value: fn(&BackendReport) -> page::Value| {
        let metric = page.metric(name, help);
        for (url, report) in reports {
            metric.add(&[("backend", url)], value(report));
        }
    };
    add("proxy_backend_connections", "Running requests and WebSockets.", |it| Gauge(it.connections));
    add("proxy_backend_requests", "Requests for which the backend was chosen.", |it| Counter(it.requests));
    add("proxy_backend_errors", "Failed requests, and responses with a status from 500.", |it| Counter(it.errors));
    add("proxy_backend_retries", "Requests that were tried again after failing here.", |it| Counter(it.retries));
    add("proxy_backend_ejections", "Ejections after failed requests.", |it| Counter(it.ejections));
    let metric = page.metric("proxy_backend_state", "1 for the current state of the backend.");
    for (url, report) in reports {
        for state in STATES {
            metric.add(&[("backend", url), ("state", state)], Gauge((report.state == state).into()));
        }
    }
    let metric = page.metric("proxy_backend_latency_seconds", "Time to the response head, over the latest responses.");
    for (url, latency) in reports.iter().filter_map(|(url, report)| Some((url, report.latency_ms?))) {
        for (percentile, millis) in [("50", latency.p50), ("90", latency.p90), ("99", latency.p99)] {
            metric.add(&[("backend", url), ("percentile", percentile)], Seconds(Duration::from_secs_f64(millis / 1e3)));
        }
    }
}
