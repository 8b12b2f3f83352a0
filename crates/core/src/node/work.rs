//! A node that is a worker: connects the worker's state machine with the node.

use mutirao_farm::course::Purpose;
use mutirao_farm::worker::{Notice, Worker};
use mutirao_machine::links::Reply;
use mutirao_machine::{Config, Identity, LinkId, LogLevel, Output};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, Body, Datagram, EventKind, Host, Json, MasterOffer, RequestId, StatusAck, WorkerMove};

use super::Node;

impl Node {
    /// Handles a message on a link of this worker to its master.
    pub(super) fn master_says(&mut self, link: LinkId, id: Option<RequestId>, body: Body, now: Time) {
        if let Body::WorkerWelcome(welcome) = &body {
            self.welcomed(link, welcome);
        }
        let Some(body) = self.unless_for_keeper(link, id.as_ref(), body, now) else { return };
        if let Some(worker) = &mut self.worker {
            worker.message(link, id, body, now);
        }
    }

    /// Handles a task that a peer sends in answer to a heartbeat. A worker takes it if the peer is its master, and
    /// reports the result on the same link. Heartbeats pause until then. Tasks of others are only logged.
    pub(super) fn task_after_heartbeat(&mut self, link: LinkId, user: &Json, now: Time) {
        let Some(worker) = &mut self.worker else {
            if !self.registry.gives_tasks(link) {
                self.registry.stray(link, r#"{"TASK":"QUERY"}"#, now);
            }
            return;
        };
        let Some(address) = self.registry.pause(link) else { return };
        if !worker.task_after_heartbeat(link, &address, user) {
            self.registry.go_on(link, now);
        }
    }

    /// Handles an order to move that arrives on an accepted link. The worker obeys if the order comes from the host of
    /// its foreign master. Others get no answer.
    pub(super) fn called_to_go(&mut self, reply: &Reply, order: WorkerMove, now: Time) {
        let from = self.links.get(reply.link).map(|link| link.remote.ip().to_canonical());
        let master = self.worker.as_ref().and_then(|worker| worker.master());
        let known = master.and_then(|(address, session)| match session.and_then(|link| self.links.get(link)) {
            Some(link) => Some(link.remote.ip().to_canonical()),
            None => match address.host {
                Host::Ip(ip) => Some(ip.to_canonical()),
                Host::Name(_) => None,
            },
        });
        let obeyed = from.is_some() && from == known && self.worker.as_mut().is_some_and(|it| it.called(order, now));
        if obeyed {
            let ack = StatusAck { worker: Some(self.identity.server_id.clone()), attempt: None };
            return self.reply(reply, Body::StatusAck(Box::new(ack)));
        }
        self.log(
            LogLevel::Debug,
            "ignored an order to move that does not come from the foreign master of this worker".to_owned(),
        );
        self.unanswered(reply);
    }

    /// Whether this link is a connection of this worker to its master.
    pub(super) fn is_session(&self, link: LinkId) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.is_session(link))
    }

    /// Handles a discovery datagram.
    pub(super) fn datagram(&mut self, from: std::net::SocketAddr, datagram: Datagram, now: Time) {
        if let Some(worker) = &mut self.worker {
            return worker.datagram(from, datagram, now);
        }
        if self.stopped {
            return;
        }
        // The event loop replaces a wildcard by the address from which the datagram is sent.
        let address = self.config.advertise.clone().unwrap_or_else(|| Address::of(self.config.bind));
        let offer = || MasterOffer { name: self.identity.name.clone(), address };
        let answer = match datagram {
            Datagram::Discovery { .. } => Datagram::Reply(offer()),
            // A worker that looks for this master by id expects the id as its name.
            Datagram::Find { master: Some(id) } if id == self.identity.server_id => {
                Datagram::Found(MasterOffer { name: id.as_str().to_owned(), ..offer() })
            }
            Datagram::Find { .. } => Datagram::Found(offer()),
            Datagram::Reply(_) | Datagram::Found(_) => return,
        };
        self.outputs.push_back(Output::Datagram { to: Some(from), datagram: answer });
    }

    /// Tells the worker if its master is alive, has timed out or has left.
    pub(super) fn master_news(&mut self, kind: EventKind, address: &Address, now: Time) {
        let Some(worker) = &mut self.worker else { return };
        match kind {
            EventKind::PeerAlive => worker.master_alive(address, now),
            EventKind::PeerTimeout | EventKind::PeerLeft => worker.master_timeout(address, now),
            _ => {}
        }
    }

    pub(super) fn on_worker(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Start(run) => self.run_for_master(run, now),
            Notice::Watch(address) => self.registry.watch(&address, now),
            Notice::Unwatch(address) => self.registry.unwatch(&address),
            Notice::Stands(standing) => self.course.edit().standing = standing,
            Notice::Deliver(to, result) => self.course.ask(to, *result, Purpose::Tell, now),
            Notice::Drained => self.stop_now(),
            Notice::TaskReported(link) => self.registry.go_on(link, now),
        }
    }
}

/// The state machine of a node that is a worker.
pub(super) fn machine(config: &Config, identity: &Identity, seed: u64, now: Time) -> Option<Box<Worker>> {
    let Identity { server_id, name } = identity.clone();
    Some(Box::new(Worker::new(config.worker.clone()?, server_id, name, config.interval, config.timeout, seed, now)))
}
