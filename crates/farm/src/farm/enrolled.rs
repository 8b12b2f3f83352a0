//! Adds and removes *enrolled* workers: third-party workers that register once and stay for the lifetime of their
//! connection, as in generation 2026/2. The node handles their protocol, so the farm sends them no unsolicited
//! messages.

use std::net::IpAddr;

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{EventKind, JobOrder, ServerId, ServiceName, ServiceOffer};

use super::FarmNotice;
use super::state_machine::Farm;
use super::worker::{ThirdPartyState, WorkerKind};

/// The farm's workers by state: busy, idle, reserved for a borrower, or away. Borrowed workers count only while they
/// are connected.
#[derive(Default)]
pub struct WorkerStateCounts {
    pub busy: u64,
    pub idle: u64,
    pub reserved: u64,
    pub away: u64,
    /// How many of the busy and idle workers are borrowed.
    pub borrowed: u64,
}

impl Farm {
    /// Adds a worker, replacing any existing one with the same id. Returns false if the farm is full.
    pub fn enrol(
        &mut self,
        link: LinkId,
        host: IpAddr,
        (id, name): (ServerId, String),
        owner: Option<String>,
        service: Option<ServiceName>,
        now: Time,
    ) -> bool {
        self.on_leave(&id, now);
        let work = service.as_ref().map_or("takes no jobs".to_owned(), |it| format!("one job at a time, for {it}"));
        let detail = format!("{name} from {host}: {work}");
        let kind = WorkerKind::ThirdParty(ThirdPartyState { is_enrolled: true, ..ThirdPartyState::new(self.now) });
        let Some(key) = self.join(id.clone(), name, owner, host, kind) else { return false };
        let offer =
            service.map(|name| ServiceOffer { name, methods: vec![ServiceName::run()], idempotent: Vec::new() });
        self.set_services(key, offer.into_iter().collect());
        self.relink(key, link);
        self.update_borrowed(key);
        self.reindex(key);
        self.out.notice(FarmNotice::ThirdPartyJoined { worker: id.clone() });
        self.out.event(EventKind::WorkerJoined, Some(id), detail);
        true
    }

    pub fn is_enrolled(&self, id: &ServerId) -> bool {
        self.get(id).and_then(|worker| worker.third_party()).is_some_and(|third_party| third_party.is_enrolled)
    }

    /// Handles a request for work from the enrolled worker on this reply's link. The answer is QUERY or NO_TASK.
    pub fn on_enrolled_request(&mut self, reply: Reply, now: Time) {
        self.advance(now);
        if let Some(key) = self.key_on(reply.link) {
            self.on_work_request(key, reply, true);
        }
    }

    /// The job of the worker on this link, if its result is still wanted.
    pub fn assignment_on(&self, link: LinkId) -> Option<&JobOrder> {
        self.workers.get(&self.key_on(link)?)?.running.values().find(|it| !it.unwanted)?.assignment.as_deref()
    }

    /// Requeues the job assigned to the worker on this link. The attempt does not count.
    pub fn revoke_job(&mut self, link: LinkId, why: &str) {
        let Some(worker) = self.key_on(link).and_then(|key| self.workers.get_mut(&key)) else { return };
        for (attempt, running) in worker.running.iter_mut().filter(|(_, running)| !running.unwanted) {
            running.unwanted = true;
            worker.failed += 1;
            let reason = format!("worker {}: {why}", worker.name);
            self.out.notice(FarmNotice::preempted(attempt.clone(), worker.id.clone(), reason));
        }
        let key = worker.key;
        self.reindex(key);
    }

    /// Removes the worker on this link, and requeues its job.
    pub fn expel(&mut self, link: LinkId, why: &str, now: Time) {
        self.advance(now);
        self.revoke_job(link, why);
        if let Some(key) = self.key_on(link) {
            self.remove(key, Some(EventKind::WorkerLeft), why);
        }
    }

    pub fn state_counts(&self) -> WorkerStateCounts {
        let mut counts = WorkerStateCounts::default();
        for worker in self.workers.values() {
            if worker.native().is_some() && worker.link.is_none() {
                counts.away += u64::from(worker.owner.is_none());
            } else if worker.reserved && worker.owner.is_none() {
                counts.reserved += 1;
            } else {
                *(if worker.has_wanted_attempt() { &mut counts.busy } else { &mut counts.idle }) += 1;
                counts.borrowed += u64::from(worker.owner.is_some());
            }
        }
        counts
    }
}
