//! Routes that describe a node and its cluster: probes, and the paths and fields of DiNC and P2P Core.

use std::time::Duration;

use mutirao_wire::{Iso8601, Permille, Role, Score, Status};
use serde_json::{Value, json};

use super::answers::Form;
use super::context::{Action, Context, Handled, respond};
use super::response::{JSON, TEXT};
use super::{Api, Need, Response, View};

/// The body of `/health`, and the tenth of a second in which it was made. Load balancers ask for it very often.
#[derive(Default)]
pub(super) struct Health(Option<u64>, Vec<u8>);

/// All responses since the start.
#[derive(Default)]
pub(super) struct Totals {
    requests: u64,
    successes: u64,
    time: Duration,
}

impl Api {
    /// Counts a response for `/cluster/status`.
    pub fn count(&mut self, status: u16, took: Duration) {
        self.totals.requests += 1;
        self.totals.successes += u64::from(status < 400);
        self.totals.time += took;
    }
}

/// The masters that this node knows, and the workers that they have last reported. A worker counts itself and its
/// master.
#[derive(Default)]
pub(super) struct Census {
    pub(super) masters: u64,
    pub(super) workers: u64,
    /// Peers that have never answered.
    suspected: u64,
    dead: u64,
}

impl Census {
    pub(super) fn of(View { node, now, .. }: View<'_>) -> Census {
        let mut census = Census { workers: node.load().load.workers, ..Census::default() };
        let peers = node.registry(now);
        if node.config().role == Role::Master {
            let loads = peers.iter().filter(|peer| peer.status == Status::Alive).filter_map(|peer| peer.load);
            // No master has this many workers, but a peer may say anything.
            census.workers += loads.map(|load| load.workers.min(u32::MAX.into())).sum::<u64>();
        }
        let peers = peers.iter().map(|peer| (peer.status, peer.role));
        for state in peers.chain([(Status::Alive, Some(node.config().role))]) {
            match state {
                (Status::Alive, Some(Role::Worker)) => census.workers += 1,
                (Status::Alive, _) => census.masters += 1,
                (Status::Unknown, _) => census.suspected += 1,
                (Status::Timeout | Status::Left, _) => census.dead += 1,
            }
        }
        census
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

/// The date of what happened `ago`.
pub(super) fn date(view: View<'_>, ago: Duration) -> String {
    Iso8601(view.wall.saturating_sub(ago)).to_string()
}

pub(super) fn health(context: &mut Context<'_>) -> Handled {
    let view = context.view;
    let Health(made, body) = &mut context.api.health;
    if made.replace(view.now.as_micros() / 100_000) != *made {
        let health = json!({
            "status": "healthy",
            "node_id": view.node.identity().server_id.as_str(),
            "role": role_name(view.node.config().role),
            "timestamp": date(view, Duration::ZERO),
            "active_nodes": Census::of(view).live(),
            "uptime_seconds": view.node.uptime(view.now).as_secs(),
        });
        *body = format!("{health}\n").into_bytes();
    }
    respond(Response::new(JSON, body.clone()))
}

pub(super) fn live(context: &mut Context<'_>) -> Handled {
    probe(context, &[("ping", true)])
}

pub(super) fn ready(context: &mut Context<'_>) -> Handled {
    probe(context, &context.view.node.readiness(context.view.now))
}

/// Reports checks as the components of Kubernetes do, with the parameters `verbose` and `exclude`.
fn probe(context: &Context<'_>, checks: &[(&str, bool)]) -> Handled {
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

pub(super) fn metrics(_: &mut Context<'_>) -> Handled {
    Ok(Action::Wait(Need::Metrics, Form::Line))
}

pub(super) fn ping(context: &mut Context<'_>) -> Handled {
    respond(Response::json(&json!({ "status": "pong", "address": context.own_url() })))
}

pub(super) fn load(context: &mut Context<'_>) -> Handled {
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

pub(super) fn cluster(context: &mut Context<'_>) -> Handled {
    let view = context.view;
    let totals = &context.api.totals;
    let census = Census::of(view);
    let requests = totals.requests.max(1) as f64;
    let total = census.live() + census.suspected + census.dead;
    let peers = view.node.registry(view.now).into_iter().filter(|peer| peer.status == Status::Alive);
    let loads = peers.filter_map(|peer| Some((peer.key, peer.load?.running)));
    let running: Value =
        loads.chain([(view.node.identity().server_id.to_string(), view.node.load().load.running)]).collect();
    respond(Response::json(&json!({
        "total_nodes": total,
        "live_nodes": census.live(),
        "suspected_nodes": census.suspected,
        "dead_nodes": census.dead,
        "coordinators": census.masters,
        "workers": census.workers,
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
            "live_node_ratio": census.live() as f64 / total as f64,
            "coordinator_available": census.masters > 0,
            "min_workers": census.workers > 0,
        },
    })))
}
