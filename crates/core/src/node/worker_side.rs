//! Runs the worker's side of a node: passes its master's messages to the worker state machine. Also handles discovery
//! datagrams.
//!
//! A *move command* tells a worker to go to another master.

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Config, Identity, LinkId, LogLevel, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Datagram, ErrorAnswer, ErrorCode, EventKind, Host, Json, MasterOffer, Message, MoveKind, RequestId,
    ServerId, StatusAck, WorkerMove,
};
use mutirao_worker::WorkerMachine;

use super::peer_tasks::ResultFormat;
use super::subjects::WorkerSide;

impl WorkerSide<'_> {
    /// Handles a task that a third-party peer sends in answer to a heartbeat. If this node is that peer's worker, it
    /// runs the task and reports the result on the same link, pausing heartbeats until then. If this node is a master,
    /// `peer_tasks` handles the task.
    pub(super) fn on_heartbeat_link_task(&mut self, link: LinkId, user: &Json, now: Time) {
        let Some(worker) = &mut self.worker else {
            if !self.registry.on_unexpected_task(link) {
                self.registry.on_stray_line(link, r#"{"TASK":"QUERY"}"#, now);
                // The task was sent in place of the heartbeat's answer.
                self.registry.on_unexpected_task(link);
            }
            return self.run_peer_task(link, user, ResultFormat::Status);
        };
        let Some(address) = self.registry.pause(link) else { return };
        if !worker.on_out_of_band_task(link, &address, user, now) {
            self.registry.resume(link, now);
        }
    }

    /// Handles KEEPALIVE on a heartbeat link. It does not answer a heartbeat, but shows that the peer may push tasks on
    /// this link.
    pub(super) fn on_heartbeat_link_keepalive(&mut self, link: LinkId, id: Option<RequestId>) {
        let Some(row) = self.registry.row_on(link) else { return };
        if self.worker.is_some() && row.may_send_worker_id() {
            let body = Body::Pong { worker: Some(self.own.identity.server_id.clone()) };
            self.outbox.send(link, Message { id, body });
        }
        let address = row.address.clone();
        self.registry.record_activity(&address, "sends KEEPALIVE");
        self.registry.keep_connection_to(&address);
    }

    /// Handles a move command received on one of this node's outbound heartbeat links.
    pub(super) fn on_heartbeat_link_move(&mut self, link: LinkId, order: WorkerMove, now: Time) {
        if let (Some(worker), Some(address)) = (&mut self.worker, self.registry.address_of(link)) {
            worker.on_heartbeat_link_command(address, order, now);
        }
    }

    /// Handles a move command received on an inbound link. The worker obeys if it comes from the host of its
    /// third-party master. Other senders get an error, because a user may have typed the command by hand.
    pub(super) fn on_inbound_move(&mut self, reply: &Reply, order: WorkerMove, now: Time) {
        let from = self.outbox.links.get(reply.link).map(|link| link.remote.ip().to_canonical());
        let master = self.worker.as_ref().and_then(|worker| worker.master());
        let known = master.and_then(|(address, session)| match session.and_then(|link| self.outbox.links.get(link)) {
            Some(link) => Some(link.remote.ip().to_canonical()),
            None => match address.host {
                Host::Ip(ip) => Some(ip.to_canonical()),
                Host::Name(_) => None,
            },
        });
        let is_native = order.native.is_some();
        let kind = order.kind;
        let obeyed =
            from.is_some() && from == known && self.worker.as_mut().is_some_and(|it| it.on_inbound_command(order, now));
        if obeyed {
            let ack = StatusAck { worker: Some(self.own.identity.server_id.clone()), attempt: None };
            return self.outbox.reply(reply, Body::StatusAck(Box::new(ack)));
        }
        self.outbox.log(
            LogLevel::Debug,
            "ignored a request to move this worker: the sender is not its third-party master".to_owned(),
        );
        if is_native {
            return self.outbox.skip_answer(reply);
        }
        let (task, detail) = match kind {
            MoveKind::Return => ("RETURN", "only a worker can be told to return, and only by its master"),
            MoveKind::Redirect => (
                "REDIRECT",
                "nothing was moved: a worker accepts this request only from its own master, which lends it when a \
                 peer is overloaded. To move a worker yourself, restart it with another --master",
            ),
        };
        self.outbox.refuse_once(reply, ErrorAnswer::new(task, ErrorCode::NotNative, detail));
    }

    /// Handles a discovery datagram.
    pub(super) fn on_datagram(&mut self, from: std::net::SocketAddr, datagram: Datagram, now: Time) {
        if let Some(worker) = &mut self.worker {
            return worker.on_datagram(from, datagram, now);
        }
        if self.own.stopped {
            return;
        }
        // The event loop replaces a wildcard by the address from which the datagram is sent.
        let address = self.own.config.advertise.clone().unwrap_or_else(|| Address::of(self.own.config.bind));
        let offer = || MasterOffer { name: self.own.identity.name.clone(), address };
        let answer = match datagram {
            Datagram::Discovery { .. } => Datagram::Reply(offer()),
            // A worker that searches for this master by id expects that id in the `name` field of the answer.
            Datagram::Find { master: Some(id) } if id == self.own.identity.server_id => {
                Datagram::Found(MasterOffer { name: id.as_str().to_owned(), ..offer() })
            }
            Datagram::Find { .. } => Datagram::Found(offer()),
            Datagram::Reply(_) | Datagram::Found(_) => return,
        };
        self.outbox.outputs.push_back(Output::Datagram { to: Some(from), datagram: answer });
    }

    /// Notifies the worker state machine when a master comes alive, times out or leaves.
    pub(super) fn on_master_status(&mut self, kind: EventKind, id: Option<&ServerId>, address: &Address, now: Time) {
        let Some(worker) = &mut self.worker else { return };
        if let Some(id) = id {
            worker.set_master_id(address, id);
        }
        match kind {
            EventKind::PeerAlive => worker.master_alive(address, now),
            EventKind::PeerTimeout | EventKind::PeerLeft => worker.master_timeout(address, now),
            _ => {}
        }
    }
}

/// Converts a `COMMAND_RELEASE` that names this worker (`own`) into a command to return to its lender. Some borrowers
/// send it to the worker directly.
pub(super) fn release_as_move(body: Body, own: &ServerId) -> Body {
    if !matches!(&body, Body::Release(release) if release.workers.contains(own)) {
        return body;
    }
    let kind = MoveKind::Return;
    let order = WorkerMove {
        kind,
        target: None,
        target_id: None,
        target_name: None,
        dialect: None,
        registers: false,
        native: None,
    };
    Body::Move(Box::new(order))
}

/// Creates the worker state machine, or returns `None` if this node is not a worker.
pub(super) fn new_worker(config: &Config, identity: &Identity, seed: u64, now: Time) -> Option<Box<WorkerMachine>> {
    let Identity { server_id, name } = identity.clone();
    Some(Box::new(WorkerMachine::new(
        config.worker.clone()?,
        server_id,
        name,
        config.interval,
        config.timeout,
        seed,
        now,
    )))
}

/// The error for requests that only a master can serve. `None` on a master.
pub(super) fn not_a_master(worker: Option<&WorkerMachine>, task: &str) -> Option<ErrorAnswer> {
    let detail = match worker?.state().master {
        Some(master) => format!("this node is a worker and keeps no jobs; ask its master at {master}"),
        None => "this node is a worker and keeps no jobs; it has no master now".to_owned(),
    };
    Some(ErrorAnswer::new(task, ErrorCode::NotAMaster, detail))
}
