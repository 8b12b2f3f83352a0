//! The metrics of a node in the Prometheus text format. `docs/reference/metrics.md` is generated from them.
//!
//! Recording only increments integers, and allocates only on the first use of a route, status or error code. The core's
//! state is read at scrape time. The event loop records metrics at these points:
//!
//! ```text
//!   each iteration         loop_delay(now - deadline) for the earliest deadline that is due, before the timers fire
//!   reading a line         lines_received(1) for each message, stray line and ignored line of a line connection
//!   batched heartbeats     lines_received(count) and lines_sent(count)
//!   polling a session      session_errors(session); also before a connection is dropped
//!   sending a line         lines_sent(1) for each message on a line connection
//!   any error answer       error(code), for lines and HTTP, unless the session wrote it by itself
//!   core output            event(event) for Output::Event
//!   any HTTP response      http(..)
//!   GET /metrics           passes pending input to the core, then cache(counts) and render
//! ```

mod apps;
mod calls;
mod credit;
mod gossip;
mod gpus;
pub mod page;

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_core::{CoreView, Statistics};
use mutirao_queue::ServiceCounts;
use mutirao_service::CacheCounts;
use mutirao_wire::time::Time;
use mutirao_wire::{
    ElectAnswer, ErrorCode, ErrorCounts, Event, EventKind, GroupRole, JobStatus, LedgerAnswer, Role, Session, Status,
    WorkersReport,
};
use page::MetricValue::{Counter, Durations, Gauge, Ratio, Seconds};
use page::{Histogram, MetricsPage};

/// Maps each `outcome` label of the loans metric to the event that it counts.
const LOAN_OUTCOMES: [(&str, EventKind); 8] = [
    ("asked", EventKind::LoanAsked),
    ("accepted", EventKind::LoanAccepted),
    ("refused", EventKind::LoanRefused),
    ("lent", EventKind::WorkerLent),
    ("borrowed", EventKind::WorkerBorrowed),
    ("recalled", EventKind::WorkerRecalled),
    ("returned", EventKind::WorkerReturned),
    ("ended", EventKind::LoanEnded),
];

/// The counters of the event loop since the start.
#[derive(Default)]
pub struct Metrics {
    loop_delay: Histogram,
    lines_received: u64,
    lines_sent: u64,
    errors: ErrorCounts,
    events: EventCounts,
    routes: Vec<RouteMetrics>,
    cache: CacheCounts,
    /// The free space on the state directory's disk at the last scrape.
    pub(super) free_bytes: Option<u64>,
    pub(super) packets: gossip::PacketCounts,
}

struct EventCounts([u64; EventKind::ALL.len()]);

impl Default for EventCounts {
    fn default() -> EventCounts {
        EventCounts([0; EventKind::ALL.len()])
    }
}

#[derive(Default)]
struct RouteMetrics {
    path: &'static str,
    /// The number of responses for each HTTP status seen.
    statuses: Vec<(u16, u64)>,
    latency: Histogram,
}

impl Metrics {
    /// The media type of [`Metrics::render`].
    pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

    /// Records how late a deadline was handled.
    pub(super) fn loop_delay(&mut self, delay: Duration) {
        self.loop_delay.record(delay);
    }

    #[inline]
    pub(super) fn lines_received(&mut self, count: u64) {
        self.lines_received += count;
    }

    #[inline]
    pub(super) fn lines_sent(&mut self, count: u64) {
        self.lines_sent += count;
    }

    /// Counts an error answer.
    pub(super) fn error(&mut self, code: &ErrorCode) {
        self.errors.add(code, 1);
    }

    /// Counts the error responses that a session sent without involving the core. Each also counts as one line received
    /// and one sent.
    #[inline]
    pub(super) fn session_errors(&mut self, session: &mut Session) {
        let Some(errors) = session.take_errors() else { return };
        for (code, count) in errors.iter() {
            self.errors.add(code, count);
            self.lines_received(count);
            self.lines_sent(count);
        }
    }

    pub(super) fn event(&mut self, event: &Event) {
        self.events.0[event.kind as usize] += 1;
    }

    /// Counts an HTTP response. `route` is a small index that always comes with the same `path`. Routes with equal
    /// paths are reported together.
    #[inline]
    pub(super) fn http(&mut self, route: usize, path: &'static str, status: u16, took: Duration) {
        if route >= self.routes.len() {
            self.routes.resize_with(route + 1, RouteMetrics::default);
        }
        let route = &mut self.routes[route];
        route.path = path;
        route.latency.record(took);
        match route.statuses.iter_mut().find(|(known, _)| *known == status) {
            Some((_, count)) => *count += 1,
            None => route.statuses.push((status, 1)),
        }
    }

    /// Stores a snapshot of the result cache's own counters.
    pub(super) fn cache(&mut self, counts: CacheCounts) {
        self.cache = counts;
    }

    /// The body of the response to a scrape.
    pub(super) fn render(&self, node: CoreView<'_>, connections: usize, now: Time) -> String {
        let mut page = MetricsPage::default();
        let statistics = node.statistics(now);
        add_node(&mut page, node, &statistics, now);
        page.scalar("connections", "Open inbound connections.", Gauge(connections as u64));
        if let Some(free) = self.free_bytes {
            page.scalar(
                "disk_free_bytes",
                "Free space on the disk of the state directory; not on Windows.",
                Gauge(free),
            );
        }
        self.add_traffic(&mut page);
        self.add_http(&mut page);
        self.add_cache(&mut page);
        calls::add_to(&mut page, node);
        if node.config().role == Role::Master {
            add_jobs(&mut page, node, &statistics);
            self.add_workers(&mut page, &statistics.workers);
            credit::add_to(&mut page, node.credit());
            gpus::add_to(&mut page, node);
            apps::add_to(&mut page, node);
            self.packets.add_to(&mut page, node);
        }
        if let Some((election, ledger)) = &statistics.group {
            self.add_consensus(&mut page, election, ledger);
        }
        page.into_text()
    }

    fn event_count(&self, kind: EventKind) -> page::MetricValue {
        Counter(self.events.0[kind as usize])
    }

    fn add_traffic(&self, page: &mut MetricsPage) {
        let delay = Durations(self.loop_delay.clone().into());
        page.scalar("event_loop_delay_seconds", "How late this node's timers fired.", delay);
        page.scalar("lines_received", "Messages received in the line protocol.", Counter(self.lines_received));
        page.scalar("lines_sent", "Messages sent in the line protocol.", Counter(self.lines_sent));
        let errors = page.metric("errors", "Error answers sent.");
        for (code, count) in self.errors.iter() {
            errors.add(&[("code", code.as_str())], Counter(count));
        }
        let events = page.metric("events", "Events on this node, except those of finished jobs and of apps.");
        // The core omits most JOB_ENDED events when there are no subscribers, so their count would be wrong.
        for kind in EventKind::ALL.into_iter().filter(|kind| *kind != EventKind::JobEnded && !kind.is_about_app()) {
            events.add(&[("event", kind.as_str())], self.event_count(kind));
        }
    }

    fn add_http(&self, page: &mut MetricsPage) {
        let mut counts = BTreeMap::new();
        let mut took = BTreeMap::<_, Box<Histogram>>::new();
        for route in self.routes.iter().filter(|route| !route.statuses.is_empty()) {
            took.entry(route.path).or_default().merge(&route.latency);
            for (status, count) in &route.statuses {
                *counts.entry((route.path, status)).or_default() += count;
            }
        }
        let requests = page.metric("http_requests", "HTTP requests answered.");
        for ((path, status), count) in counts {
            requests.add(&[("route", path), ("code", &status.to_string())], Counter(count));
        }
        let durations = page.metric(
            "http_request_duration_seconds",
            "Time to answer an HTTP request, including any wait that it asked for.",
        );
        for (path, histogram) in took {
            durations.add(&[("route", path)], Durations(histogram));
        }
    }

    fn add_cache(&self, page: &mut MetricsPage) {
        page.metric("cache_lookups", "Calls of methods whose results can be cached.")
            .add(&[("result", "memory_hit")], Counter(self.cache.memory_hits))
            .add(&[("result", "redis_hit")], Counter(self.cache.redis_hits))
            .add(&[("result", "miss")], Counter(self.cache.misses));
        page.scalar("cache_redis_errors", "Failed requests to Redis.", Counter(self.cache.redis_errors));
    }

    fn add_workers(&self, page: &mut MetricsPage, workers: &WorkersReport) {
        let away = |out| Gauge(workers.away_from_home.iter().filter(|worker| worker.out == out).count() as u64);
        page.metric("workers", "Workers that this master owns or has borrowed.")
            .add(&[("kind", "local")], Gauge(workers.home))
            .add(&[("kind", "lent")], away(true))
            .add(&[("kind", "borrowed")], away(false));
        page.scalar("workers_failed", "Workers that are unresponsive or quarantined.", Gauge(workers.failed));
        page.scalar("worker_slots_free", "Jobs that the workers could start now.", Gauge(workers.available));
        page.scalar("worker_utilization_ratio", "Share of the workers' slots in use.", Ratio(workers.utilization));
        let loans = page.metric("loans", "Loan events, as the lender or as the borrower.");
        for (outcome, kind) in LOAN_OUTCOMES {
            loans.add(&[("outcome", outcome)], self.event_count(kind));
        }
    }

    fn add_consensus(&self, page: &mut MetricsPage, election: &ElectAnswer, ledger: &LedgerAnswer) {
        for (name, help, value) in [
            ("consensus_term", "The latest known term.", election.term),
            ("consensus_is_leader", "1 if this node is the leader.", (election.state == GroupRole::Leader).into()),
            ("consensus_has_leader", "1 if this node knows a leader.", election.leader.is_some().into()),
            ("consensus_has_quorum", "1 if most voting masters are reachable.", election.quorum.into()),
            ("consensus_voters", "Members that vote.", election.voters.len() as u64),
            ("consensus_spare_voters", "Voting masters that can fail without losing the majority.", election.spare),
            ("consensus_commit_index", "Index of the last committed cluster state change.", ledger.committed),
            ("consensus_applied_index", "Index of the last applied cluster state change.", ledger.applied),
        ] {
            page.scalar(name, help, Gauge(value));
        }
        page.scalar(
            "consensus_leader_changes",
            "Election terms in which this node saw a leader.",
            self.event_count(EventKind::Leader),
        );
    }
}

fn add_node(page: &mut MetricsPage, node: CoreView<'_>, statistics: &Statistics, now: Time) {
    let config = node.config();
    let identity = node.identity();
    let load = node.load().load;
    page.metric("build_info", "The version of the program.").add(&[("version", env!("CARGO_PKG_VERSION"))], Gauge(1));
    let id = identity.server_id.as_str();
    let role = config.role.as_str();
    let labels = [("server_id", id), ("name", &identity.name), ("role", role), ("group", &config.group)];
    page.metric("node_info", "The identity of this node.").add(&labels, Gauge(1));
    page.scalar("uptime_seconds", "Time since the start.", Seconds(statistics.uptime));
    page.scalar("load_cpu_ratio", "CPU use of the whole machine.", Ratio(load.cpu));
    page.scalar("load_memory_ratio", "Memory use of the whole machine.", Ratio(load.memory));
    page.scalar("load_pending_jobs", "Jobs that wait for a worker.", Gauge(load.pending));
    page.scalar("load_running_jobs", "Running jobs.", Gauge(load.running));
    page.scalar("load_saturated", "1 if this node is overloaded.", Gauge(load.saturated.into()));
    page.scalar("heartbeats", "Heartbeats answered.", Counter(statistics.heartbeats));
    let registry = node.registry(now);
    // Alert rules watch TIMEOUT, so a peer that has stopped cleanly stays LEFT here.
    let peers =
        page.metric("peers", "Nodes in the registry. One that has stopped cleanly stays LEFT, and raises no alert.");
    for status in Status::ALL {
        let count = registry.iter().filter(|peer| peer.status_for_alerts() == status).count();
        peers.add(&[("status", status.as_str())], Gauge(count as u64));
    }
}

fn add_jobs(page: &mut MetricsPage, node: CoreView<'_>, statistics: &Statistics) {
    /// "(other)" cannot clash with a service name, because names cannot contain parentheses.
    fn labels(counts: &ServiceCounts, status: JobStatus) -> [(&'static str, &str); 2] {
        [("service", counts.service.as_ref().map_or("(other)", |name| name.as_str())), ("state", status.as_str())]
    }
    let all = || statistics.jobs.iter().flat_map(|counts| JobStatus::ALL.map(|status| (counts, status)));
    let jobs = page.metric("jobs", "Jobs that this master keeps.");
    for (counts, status) in all() {
        jobs.add(&labels(counts, status), Gauge(counts.current(status)));
    }
    let ended = page.metric("jobs_ended", "Jobs that have finished.");
    for (counts, status) in all().filter(|(_, status)| status.is_ended()) {
        ended.add(&labels(counts, status), Counter(counts.finished(status)));
    }
    let limits = &node.config().queue;
    page.scalar("oldest_job_age_seconds", "How long the oldest QUEUED job has waited.", Seconds(statistics.oldest_job));
    page.scalar("queue_bytes", "Size of all jobs and results.", Gauge(statistics.job_bytes));
    page.scalar("queue_max_bytes", "The value of --max-bytes.", Gauge(limits.max_bytes));
    page.scalar("queue_max_jobs", "The value of --max-jobs.", Gauge(limits.max_jobs));
    page.scalar("disk_healthy", "0 while disk writes fail or are slow.", Gauge(statistics.disk_works.into()));
}

#[cfg(test)]
mod tests;
