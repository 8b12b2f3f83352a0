//! Enrolled workers: foreign workers that register once and stay as long as their connection, as in generation 2026/2.
//! The node speaks with them, so the farm never sends them anything unasked.

use std::net::IpAddr;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::attempts::Loss;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, JobOrder, ServerId, ServiceName, ServiceOffer};

use super::Notice;
use super::state_machine::Farm;
use super::worker::{Foreign, Kind};

/// The workers here. Each is busy, idle, reserved for a borrower, or away. Guests count only while they are connected.
#[derive(Default)]
pub struct Attendance {
    pub busy: u64,
    pub idle: u64,
    pub reserved: u64,
    pub away: u64,
    /// How many of the busy and idle ones are borrowed.
    pub guests: u64,
}

impl Farm {
    /// Adds a worker with this id and name, in place of any other with the id. Returns false if the farm is full.
    pub fn enrol(
        &mut self,
        link: LinkId,
        host: IpAddr,
        (id, name): (ServerId, String),
        owner: Option<String>,
        service: Option<ServiceName>,
        now: Time,
    ) -> bool {
        self.left(&id, now);
        let work = service.as_ref().map_or("takes no jobs".to_owned(), |it| format!("one job at a time, for {it}"));
        let detail = format!("{name} from {host}: {work}");
        let kind = Kind::Foreign(Foreign { is_enrolled: true, ..Foreign::new(self.now) });
        let Some(key) = self.join(id.clone(), name, owner, host, kind) else { return false };
        let offer =
            service.map(|name| ServiceOffer { name, methods: vec![ServiceName::run()], idempotent: Vec::new() });
        self.offer(key, offer.into_iter().collect());
        self.relink(key, link);
        self.note_guest(key);
        self.settle(key);
        self.out.notice(Notice::ForeignJoined { worker: id.clone() });
        self.out.event(EventKind::WorkerJoined, Some(id), detail);
        true
    }

    pub fn is_enrolled(&self, id: &ServerId) -> bool {
        self.get(id).and_then(|worker| worker.foreign()).is_some_and(|foreign| foreign.is_enrolled)
    }

    /// The worker on the link of this reply asks for a job. It is answered QUERY or NO_TASK.
    pub fn enrolled_asks(&mut self, reply: Reply, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_on(reply.link) {
            self.asks(key, reply, true);
        }
    }

    /// The job of the worker on this link, if somebody waits for it.
    pub fn awaited_on(&self, link: LinkId) -> Option<&JobOrder> {
        self.workers.get(&self.key_on(link)?)?.running.values().find(|it| !it.unwanted)?.order.as_deref()
    }

    /// Queues the job of the worker on this link again, without counting the attempt.
    pub fn take_away(&mut self, link: LinkId, why: &str) {
        let Some(worker) = self.key_on(link).and_then(|key| self.workers.get_mut(&key)) else { return };
        for (attempt, running) in worker.running.iter_mut().filter(|(_, running)| !running.unwanted) {
            running.unwanted = true;
            worker.failed += 1;
            let reason = format!("worker {}: {why}", worker.name);
            self.out.notice(Notice::Lost {
                attempt: attempt.clone(),
                worker: worker.id.clone(),
                reason,
                loss: Loss::TakenAway,
            });
        }
        let key = worker.key;
        self.settle(key);
    }

    /// Removes the worker on this link, and takes its job away.
    pub fn expel(&mut self, link: LinkId, why: &str, now: Time) {
        self.advance(now);
        self.take_away(link, why);
        if let Some(key) = self.key_on(link) {
            self.remove(key, Some(EventKind::WorkerLeft), why);
        }
    }

    pub fn attendance(&self) -> Attendance {
        let mut counts = Attendance::default();
        for worker in self.workers.values() {
            if worker.native().is_some() && worker.link.is_none() {
                counts.away += u64::from(worker.owner.is_none());
            } else if worker.reserved && worker.owner.is_none() {
                counts.reserved += 1;
            } else {
                *(if worker.is_awaited() { &mut counts.busy } else { &mut counts.idle }) += 1;
                counts.guests += u64::from(worker.owner.is_some());
            }
        }
        counts
    }
}
