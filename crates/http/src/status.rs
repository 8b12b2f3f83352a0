//! Routes that describe a node and its cluster: health probes, and routes compatible with the DiNC and P2P Core
//! programs.

use std::time::Duration;

use mutirao_wire::{Iso8601, LoadField, Permille, Role, Score, Status};
use serde_json::{Value, json};

use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, RouteAction, respond};
use super::response::{JSON, TEXT};
use super::{Api, NodeView, PendingAction, Response};

/// The cached body of `/health`, with the 100 ms interval in which it was generated. Load balancers request it very
/// often.
#[derive(Default)]
pub(super) struct CachedHealth(Option<u64>, Vec<u8>);

/// Counters over all responses since the node started.
#[derive(Default)]
pub(super) struct ResponseTotals {
    requests: u64,
    successes: u64,
    time: Duration,
}

impl Api {
    /// Counts a response for `/cluster/status`.
    pub fn record_response(&mut self, status: u16, took: Duration) {
        self.totals.requests += 1;
        self.totals.successes += u64::from(status < 400);
        self.totals.time += took;
    }
}

/// Counts of the known masters, and of the workers that they last reported. On a worker, it covers the worker and its
/// master.
#[derive(Default)]
pub(super) struct NodeCounts {
    pub(super) masters: u64,
    pub(super) workers: u64,
    /// Peers that have never answered.
    suspected: u64,
    dead: u64,
}

impl NodeCounts {
    pub(super) fn of(NodeView { node, now, .. }: NodeView<'_>) -> NodeCounts {
        let mut counts = NodeCounts { workers: node.load().load.workers, ..NodeCounts::default() };
        let peers = node.registry(now);
        if node.config().role == Role::Master {
            let loads = peers.iter().filter(|peer| peer.status == Status::Alive).filter_map(|peer| peer.load);
            // Clamp the count: no master has this many workers, but a peer may report anything.
            counts.workers += loads.map(|load| load.workers.min(u32::MAX.into())).sum::<u64>();
        }
        let peers = peers.iter().map(|peer| (peer.status, peer.role));
        for state in peers.chain([(Status::Alive, Some(node.config().role))]) {
            match state {
                (Status::Alive, Some(Role::Worker)) => counts.workers += 1,
                (Status::Alive, _) => counts.masters += 1,
                (Status::Unknown, _) => counts.suspected += 1,
                (Status::Timeout | Status::Left, _) => counts.dead += 1,
            }
        }
        counts
    }

    fn live(&self) -> u64 {
        self.masters + self.workers
    }
}

pub(super) fn role_name(role: Role) -> &'static str {
    if role == Role::Master { "coordinator" } else { "worker" }
}

pub(super) fn percent(share: Permille) -> f64 {
    share.get() as f64 / 10.0
}

pub(super) fn points(score: Score) -> f64 {
    score.0 as f64 / 1000.0
}

/// The ISO 8601 timestamp of the moment that lies `ago` in the past.
pub(super) fn date(view: NodeView<'_>, ago: Duration) -> String {
    Iso8601(view.wall.saturating_sub(ago)).to_string()
}

pub(super) fn health(context: &mut RequestContext<'_>) -> HandlerResult {
    let view = context.view;
    let CachedHealth(generated_at, body) = &mut context.api.health;
    if generated_at.replace(view.now.as_micros() / 100_000) != *generated_at {
        let health = json!({
            "status": "healthy",
            "node_id": view.node.identity().server_id.as_str(),
            "role": role_name(view.node.config().role),
            "timestamp": date(view, Duration::ZERO),
            "active_nodes": NodeCounts::of(view).live(),
            "uptime_seconds": view.node.uptime(view.now).as_secs(),
        });
        *body = format!("{health}\n").into_bytes();
    }
    respond(Response::new(JSON, body.clone()))
}

pub(super) fn live(context: &mut RequestContext<'_>) -> HandlerResult {
    probe(context, &[("ping", true)])
}

pub(super) fn ready(context: &mut RequestContext<'_>) -> HandlerResult {
    probe(context, &context.view.node.readiness(context.view.now))
}

/// Reports health checks in the format of Kubernetes components, supporting the `verbose` and `exclude` parameters.
fn probe(context: &RequestContext<'_>, checks: &[(&str, bool)]) -> HandlerResult {
    let mut text = String::new();
    let mut passed = true;
    for (name, is_good) in checks {
        let is_excluded = context.parameters().any(|(key, value)| key == "exclude" && value == *name);
        passed &= *is_good || is_excluded;
        text += &match (is_excluded, is_good) {
            (true, _) => format!("[+]{name} excluded: ok\n"),
            (false, true) => format!("[+]{name} ok\n"),
            (false, false) => format!("[-]{name} failed\n"),
        };
    }
    if passed && context.parameter("verbose").is_none() {
        return respond(Response::new(TEXT, b"ok"));
    }
    let (verdict, status) = if passed { ("passed", 200) } else { ("failed", 503) };
    let text = format!("{text}{} check {verdict}\n", context.head.path.trim_start_matches('/'));
    respond(Response::new(TEXT, text.into_bytes()).status(status))
}

pub(super) fn metrics(_: &mut RequestContext<'_>) -> HandlerResult {
    Ok(RouteAction::Wait(PendingAction::Metrics, AnswerFormat::Line))
}

pub(super) fn ping(context: &mut RequestContext<'_>) -> HandlerResult {
    respond(Response::json(&json!({ "status": "pong", "address": context.own_url() })))
}

pub(super) fn load(context: &mut RequestContext<'_>) -> HandlerResult {
    let answer = context.view.node.load();
    respond(Response::json(&json!({
        "address": context.own_url(),
        "cpuLoad": percent(answer.load.cpu),
        "pending": answer.load.pending,
        "running": answer.load.running,
        "hot": answer.hot,
        "saturated": answer.load.saturated,
    })))
}

pub(super) fn cluster(context: &mut RequestContext<'_>) -> HandlerResult {
    let view = context.view;
    let totals = &context.api.totals;
    let counts = NodeCounts::of(view);
    let requests = totals.requests.max(1) as f64;
    let total = counts.live() + counts.suspected + counts.dead;
    let peers = view.node.registry(view.now).into_iter().filter(|peer| peer.status == Status::Alive);
    let peers = peers.filter(|peer| peer.has_reported(LoadField::Running));
    let loads = peers.filter_map(|peer| Some((peer.key, peer.load?.running)));
    let running: Value =
        loads.chain([(view.node.identity().server_id.to_string(), view.node.load().load.running)]).collect();
    respond(Response::json(&json!({
        "total_nodes": total,
        "live_nodes": counts.live(),
        "suspected_nodes": counts.suspected,
        "dead_nodes": counts.dead,
        "coordinators": counts.masters,
        "workers": counts.workers,
        "self_role": role_name(view.node.config().role),
        "uptime": view.node.uptime(view.now).as_secs(),
        "request_stats": {
            "total_requests": totals.requests,
            "successful_requests": totals.successes,
            "success_rate": totals.successes as f64 / requests,
            "average_duration_ms": totals.time.as_secs_f64() * 1000.0 / requests,
            "active_request_counts": running,
        },
        "network_health": {
            "live_node_ratio": counts.live() as f64 / total as f64,
            "coordinator_available": counts.masters > 0,
            "min_workers": counts.workers > 0,
        },
    })))
}
