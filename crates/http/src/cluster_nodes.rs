//! `GET /cluster/nodes`: lists all known masters and their workers, in a format compatible with the P2P Core program.
//!
//! The event loop requests one page of workers from every other master. Masters that do not answer are listed as
//! unreachable.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_wire::{Address, Body, MAX_QUOTE, NodeEntry, Role, ServerId, Status, WorkerState, WorkerView, quote};
use serde_json::{Value, json};

use super::answers::AnswerFormat;
use super::context::{HandlerResult, Paging, RequestContext, RouteAction, respond};
use super::status::{NodeCounts, date, role_name};
use super::{NodeView, PendingAction, Response};

/// A listing of all nodes that is being assembled from the masters' answers.
pub struct NodeListing {
    paging: Paging,
    entries: Vec<(String, Value)>,
    /// The masters that have not answered yet.
    awaited: Vec<NodeEntry>,
    unreachable: Vec<Value>,
    /// The key up to which the listing is complete, if any master truncated its list of workers: the smallest last key
    /// of those lists. The page must end there.
    complete_up_to: Option<String>,
}

pub(super) fn nodes(context: &mut RequestContext<'_>) -> HandlerResult {
    let view @ NodeView { node, now, .. } = context.view;
    let me = node.identity();
    let role = node.config().role;
    let mut own =
        entry(view, me.server_id.as_str(), Some(&me.name), Some(&context.own_address()), Some(role), Duration::ZERO);
    own.1["metadata"]["started_at"] = date(view, node.uptime(now)).into();
    own.1["metadata"]["version"] = env!("CARGO_PKG_VERSION").into();
    let paging = context.paging()?;
    let mut listing =
        NodeListing { paging, entries: vec![own], awaited: vec![], unreachable: vec![], complete_up_to: None };
    for peer in node.registry(now) {
        match peer.status_for_alerts() {
            Status::Left => {}
            Status::Unknown | Status::Timeout => listing.mark_unreachable(&peer, &peer.reason),
            Status::Alive => {
                let ago = peer.last_seen.unwrap_or_default();
                listing.entries.push(entry(view, &peer.key, peer.name.as_deref(), Some(&peer.address), peer.role, ago));
                if role == Role::Worker {
                    listing.mark_unreachable(
                        &peer,
                        "the request went to a worker, which cannot query other nodes; send it to a master",
                    );
                } else if peer.role == Some(Role::Master) {
                    listing.awaited.push(peer);
                }
            }
        }
    }
    let (workers, more) = node.workers_after(ServerId::new(listing.paging.after.as_str()).as_ref(), now);
    listing.add(&workers, more, view);
    if listing.is_complete() {
        return respond(listing.response(view));
    }
    Ok(RouteAction::Wait(PendingAction::NodeListing(Box::new(listing)), AnswerFormat::Line))
}

impl NodeListing {
    /// The masters whose answers are still needed.
    pub fn awaited(&self) -> &[NodeEntry] {
        &self.awaited
    }

    /// The request to send to each awaited master.
    pub fn request(&self) -> Body {
        Body::Workers { after: ServerId::new(self.paging.after.as_str()) }
    }

    /// Records a master's answer, or the reason why it failed to answer.
    pub fn on_answer(&mut self, master: &str, answer: Result<Body, String>, view: NodeView<'_>) {
        let Some(at) = self.awaited.iter().position(|peer| peer.key == master) else { return };
        let master = self.awaited.swap_remove(at);
        match answer {
            Ok(Body::WorkersAnswer(page)) => self.add(&page.workers, page.more, view),
            Ok(Body::Error(error)) => self.mark_unreachable(&master, &quote(&error.detail, MAX_QUOTE)),
            Ok(_) => self.mark_unreachable(&master, "the master sent an invalid answer, so its workers are not listed"),
            Err(reason) => self.mark_unreachable(&master, &reason),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Builds the response. Masters that have not answered are reported as unreachable.
    pub fn response(mut self, view: NodeView<'_>) -> Response {
        for master in std::mem::take(&mut self.awaited) {
            self.mark_unreachable(&master, "the master did not list its workers in time");
        }
        let NodeCounts { masters, mut workers, .. } = NodeCounts::of(view);
        // The worker counts in load reports are a few seconds old, so count the entries instead if this page has all
        // workers.
        if let Some(last) = &self.complete_up_to {
            self.entries.retain(|(key, _)| key <= last);
        } else if self.paging.after.is_empty() {
            let alive = self.entries.iter().filter(|(_, node)| node["role"] == "worker" && node["status"] == "alive");
            workers = alive.map(|(key, _)| key).collect::<BTreeSet<_>>().len() as u64;
        }
        // A worker that is switching masters is listed by both. Sort its live entry first, so that deduplication keeps
        // it.
        self.entries.sort_by_key(|(_, node)| node["status"] != "alive");
        self.paging.respond(self.entries, self.complete_up_to.is_some(), |nodes| {
            json!({
                "nodes": nodes,
                "total": masters + workers,
                "coordinators": masters,
                "workers": workers,
                "unreachable": self.unreachable,
            })
        })
    }

    fn add(&mut self, workers: &[WorkerView], more: bool, view: NodeView<'_>) {
        for worker in workers {
            let mut node =
                entry(view, worker.worker.as_str(), Some(&worker.name), None, Some(Role::Worker), worker.last_seen);
            if worker.status == WorkerState::Away {
                node.1["status"] = "suspected".into();
            }
            self.entries.push(node);
        }
        let last = workers.last().filter(|_| more).map(|worker| worker.worker.to_string());
        self.complete_up_to = self.complete_up_to.take().into_iter().chain(last).min();
    }

    fn mark_unreachable(&mut self, master: &NodeEntry, reason: &str) {
        self.unreachable.push(json!({
            "node_id": master.key,
            "name": master.name,
            "address": master.address.host.to_string(),
            "port": master.address.port,
            "reason": reason,
        }));
    }
}

/// The key and JSON entry of a live node. `ago` is the time since it was last seen.
fn entry(
    view: NodeView<'_>,
    id: &str,
    name: Option<&str>,
    address: Option<&Address>,
    role: Option<Role>,
    ago: Duration,
) -> (String, Value) {
    let node = json!({
        "node_id": id,
        "address": address.map(|address| address.host.to_string()),
        "port": address.map(|address| address.port),
        "role": role_name(role.unwrap_or(Role::Master)),
        "capabilities": match role {
            Some(Role::Master) => &["admin", "rpc"][..],
            Some(Role::Worker) => &["rpc"],
            None => &[],
        },
        "last_seen": date(view, ago),
        "metadata": { "name": name },
        "status": "alive",
    });
    (id.to_owned(), node)
}
