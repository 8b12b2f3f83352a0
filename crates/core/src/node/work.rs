//! A node that is a worker: connects the worker's state machine with the node.

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Config, Identity, LinkId, LogLevel, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Body, Datagram, ErrorAnswer, ErrorCode, EventKind, Host, Json, MasterOffer, Message, MoveKind, RequestId,
    ServerId, StatusAck, WorkerMove,
};
use mutirao_worker::Worker;

use super::errands::ReportAs;
use super::subjects::Work;

impl Work<'_> {
    /// Handles a task that a peer sends in answer to a heartbeat. A worker takes it if the peer is its master, and
    /// reports the result on the same link. Heartbeats pause until then. A master does it as an errand.
    pub(super) fn task_after_heartbeat(&mut self, link: LinkId, user: &Json, now: Time) {
        let Some(worker) = &mut self.worker else {
            if !self.registry.gives_tasks(link) {
                self.registry.stray(link, r#"{"TASK":"QUERY"}"#, now);
                // The task was the answer itself.
                self.registry.gives_tasks(link);
            }
            return self.take_errand(link, user, ReportAs::Status);
        };
        let Some(address) = self.registry.pause(link) else { return };
        if !worker.task_after_heartbeat(link, &address, user, now) {
            self.registry.go_on(link, now);
        }
    }

    /// Handles KEEPALIVE on a link for heartbeats. It answers none, but shows that the peer may push tasks there.
    pub(super) fn keepalive_beside_heartbeats(&mut self, link: LinkId, id: Option<RequestId>) {
        let Some(row) = self.registry.row_on(link) else { return };
        if self.worker.is_some() && row.may_hear_worker() {
            let body = Body::Pong { worker: Some(self.own.identity.server_id.clone()) };
            self.comm.send(link, Message { id, body });
        }
        let address = row.address.clone();
        self.registry.saw(&address, "sends KEEPALIVE");
        self.registry.keep_connection_to(&address);
    }

    /// Handles an order to move on a link that this node has opened for its heartbeats.
    pub(super) fn order_after_heartbeat(&mut self, link: LinkId, order: WorkerMove, now: Time) {
        if let (Some(worker), Some(address)) = (&mut self.worker, self.registry.address_of(link)) {
            worker.ordered_by(address, order, now);
        }
    }

    /// Handles an order to move that arrives on an accepted link. The worker obeys if the order comes from the host of
    /// its foreign master. Others get an error, because a person may have typed the order.
    pub(super) fn called_to_go(&mut self, reply: &Reply, order: WorkerMove, now: Time) {
        let from = self.comm.links.get(reply.link).map(|link| link.remote.ip().to_canonical());
        let master = self.worker.as_ref().and_then(|worker| worker.master());
        let known = master.and_then(|(address, session)| match session.and_then(|link| self.comm.links.get(link)) {
            Some(link) => Some(link.remote.ip().to_canonical()),
            None => match address.host {
                Host::Ip(ip) => Some(ip.to_canonical()),
                Host::Name(_) => None,
            },
        });
        let is_native = order.native.is_some();
        let kind = order.kind;
        let obeyed = from.is_some() && from == known && self.worker.as_mut().is_some_and(|it| it.called(order, now));
        if obeyed {
            let ack = StatusAck { worker: Some(self.own.identity.server_id.clone()), attempt: None };
            return self.comm.reply(reply, Body::StatusAck(Box::new(ack)));
        }
        self.comm.log(
            LogLevel::Debug,
            "ignored an order to move that does not come from the foreign master of this worker".to_owned(),
        );
        if is_native {
            return self.comm.unanswered(reply);
        }
        let (task, detail) = match kind {
            MoveKind::Return => ("RETURN", "only a worker takes the order to return, and only from its master"),
            MoveKind::Redirect => (
                "REDIRECT",
                "nothing was moved: a worker takes this order only from its own master, which lends it when a peer is \
                 saturated. To move a worker yourself, restart it with another --master",
            ),
        };
        self.comm.refuse_once(reply, ErrorAnswer::new(task, ErrorCode::NotNative, detail));
    }

    /// Handles a discovery datagram.
    pub(super) fn datagram(&mut self, from: std::net::SocketAddr, datagram: Datagram, now: Time) {
        if let Some(worker) = &mut self.worker {
            return worker.datagram(from, datagram, now);
        }
        if self.own.stopped {
            return;
        }
        // The event loop replaces a wildcard by the address from which the datagram is sent.
        let address = self.own.config.advertise.clone().unwrap_or_else(|| Address::of(self.own.config.bind));
        let offer = || MasterOffer { name: self.own.identity.name.clone(), address };
        let answer = match datagram {
            Datagram::Discovery { .. } => Datagram::Reply(offer()),
            // A worker that looks for this master by id expects the id as its name.
            Datagram::Find { master: Some(id) } if id == self.own.identity.server_id => {
                Datagram::Found(MasterOffer { name: id.as_str().to_owned(), ..offer() })
            }
            Datagram::Find { .. } => Datagram::Found(offer()),
            Datagram::Reply(_) | Datagram::Found(_) => return,
        };
        self.comm.outputs.push_back(Output::Datagram { to: Some(from), datagram: answer });
    }

    /// Tells the worker if its master is alive, has timed out or has left.
    pub(super) fn master_news(&mut self, kind: EventKind, id: Option<&ServerId>, address: &Address, now: Time) {
        let Some(worker) = &mut self.worker else { return };
        if let Some(id) = id {
            worker.master_named(address, id);
        }
        match kind {
            EventKind::PeerAlive => worker.master_alive(address, now),
            EventKind::PeerTimeout | EventKind::PeerLeft => worker.master_timeout(address, now),
            _ => {}
        }
    }
}

/// Some borrowers send `COMMAND_RELEASE` to the worker `own` itself. For it, that is an order to go home.
pub(super) fn as_order(body: Body, own: &ServerId) -> Body {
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

/// The state machine of a node that is a worker.
pub(super) fn machine(config: &Config, identity: &Identity, seed: u64, now: Time) -> Option<Box<Worker>> {
    let Identity { server_id, name } = identity.clone();
    Some(Box::new(Worker::new(config.worker.clone()?, server_id, name, config.interval, config.timeout, seed, now)))
}

/// The error for requests that only a master can serve. `None` on a master.
pub(super) fn not_a_master(worker: Option<&Worker>, task: &str) -> Option<ErrorAnswer> {
    let detail = match worker?.state().master {
        Some(master) => format!("this node is a worker and keeps no jobs; ask its master at {master}"),
        None => "this node is a worker and keeps no jobs; it has no master now".to_owned(),
    };
    Some(ErrorAnswer::new(task, ErrorCode::NotAMaster, detail))
}
