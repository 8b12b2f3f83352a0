//! `GET /cluster/nodes`: the masters in the registry and the workers of all of them, with the fields of P2P Core.
//!
//! The event loop asks each other master for one page of its workers. A master that does not answer is named in the
//! response.

use std::time::Duration;

use mutirao_sorted::{Order, SortedSet};
use mutirao_wire::{Address, Body, MAX_QUOTE, NodeEntry, Role, ServerId, Status, WorkerState, WorkerView, quote};
use serde_json::{Value, json};

use super::answers::Form;
use super::context::{Action, Context, Handled, Paging, respond};
use super::status::{Census, date, role_name};
use super::{Need, Response, View};

/// A list of all nodes, while the workers of some masters are missing.
pub struct RollCall {
    paging: Paging,
    entries: Vec<(String, Value)>,
    /// The masters whose answers have not come.
    awaited: Vec<NodeEntry>,
    unreachable: Vec<Value>,
    /// The smallest key after which a master has more workers than it has told. The page must end there.
    complete_up_to: Option<String>,
}

pub(super) fn nodes(context: &mut Context<'_>) -> Handled {
    let view @ View { node, now, .. } = context.view;
    let me = node.identity();
    let role = node.config().role;
    let mut own =
        entry(view, me.server_id.as_str(), Some(&me.name), Some(&context.own_address()), Some(role), Duration::ZERO);
    own.1["metadata"]["started_at"] = date(view, node.uptime(now)).into();
    own.1["metadata"]["version"] = env!("CARGO_PKG_VERSION").into();
    let paging = context.paging()?;
    let mut call = RollCall { paging, entries: vec![own], awaited: vec![], unreachable: vec![], complete_up_to: None };
    for peer in node.registry(now) {
        match peer.status {
            Status::Left => {}
            Status::Unknown | Status::Timeout => call.miss(&peer, &peer.reason),
            Status::Alive => {
                let ago = peer.last_seen.unwrap_or_default();
                call.entries.push(entry(view, &peer.key, peer.name.as_deref(), Some(&peer.address), peer.role, ago));
                if role == Role::Worker {
                    call.miss(&peer, "this worker cannot pass the request on to it");
                } else if peer.role == Some(Role::Master) {
                    call.awaited.push(peer);
                }
            }
        }
    }
    let (workers, more) = node.workers_after(ServerId::new(call.paging.after.as_str()).as_ref(), now);
    call.add(&workers, more, view);
    if call.is_complete() {
        return respond(call.response(view));
    }
    Ok(Action::Wait(Need::RollCall(Box::new(call)), Form::Line))
}

impl RollCall {
    /// The masters to ask.
    pub fn awaited(&self) -> &[NodeEntry] {
        &self.awaited
    }

    /// What to ask them.
    pub fn question(&self) -> Body {
        Body::Workers { after: ServerId::new(self.paging.after.as_str()) }
    }

    /// Takes the answer of the master with this key, or the reason why there is none.
    pub fn answered(&mut self, master: &str, answer: Result<Body, String>, view: View<'_>) {
        let Some(at) = self.awaited.iter().position(|peer| peer.key == master) else { return };
        let master = self.awaited.swap_remove(at);
        match answer {
            Ok(Body::WorkersAnswer(page)) => self.add(&page.workers, page.more, view),
            Ok(Body::Error(error)) => self.miss(&master, &quote(&error.detail, MAX_QUOTE)),
            Ok(_) => self.miss(&master, "its answer is not a list of workers"),
            Err(reason) => self.miss(&master, &reason),
        }
    }

    pub fn is_complete(&self) -> bool {
        self.awaited.is_empty()
    }

    /// The response. Masters that are still awaited count as unreachable.
    pub fn response(mut self, view: View<'_>) -> Response {
        for master in std::mem::take(&mut self.awaited) {
            self.miss(&master, "it did not list its workers in time");
        }
        let Census { masters, mut workers, .. } = Census::of(view);
        // Reports of the load are some seconds old, so they count only if this page does not have all workers.
        if let Some(last) = &self.complete_up_to {
            self.entries.retain(|(key, _)| key <= last);
        } else if self.paging.after.is_empty() {
            let alive = self.entries.iter().filter(|(_, node)| node["role"] == "worker" && node["status"] == "alive");
            workers = alive.map(|(key, _)| key).collect::<SortedSet<_>>().len() as u64;
        }
        // A worker that changes its master is away at one and alive at the other. The first entry of a key stays.
        self.entries.order_by_key(|(_, node)| node["status"] != "alive");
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

    fn add(&mut self, workers: &[WorkerView], more: bool, view: View<'_>) {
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

    fn miss(&mut self, master: &NodeEntry, reason: &str) {
        self.unreachable.push(json!({
            "node_id": master.key,
            "name": master.name,
            "address": master.address.host.to_string(),
            "port": master.address.port,
            "reason": reason,
        }));
    }
}

/// A node that is alive, with its key. `ago`: when it was last heard.
fn entry(
    view: View<'_>,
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
