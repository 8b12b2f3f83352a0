//! Desktops: workers whose terms cover the jobs of everybody but their owners.
//!
//! The worker enforces its terms. The farm tells it whose each job is, and sends it none that it would refuse.

use mutirao_wire::needs::JobNeeds;
use mutirao_wire::{Attempt, Body, Message};

use super::state_machine::Farm;
use super::worker::Worker;
use super::{Demand, Notice, WorkerKey};

impl Worker {
    /// Whether its terms keep these jobs away now.
    #[inline]
    pub(super) fn is_closed_to(&self, demand: &Demand<'_>) -> bool {
        self.stock().zip(demand.person).is_some_and(|(stock, person)| stock.not_lent.is_some() && stock.covers(person))
    }

    /// What it must know about an attempt besides the order, if anything.
    pub(super) fn announcement(&self, attempt: &Attempt) -> Option<Message> {
        let needs = self.needs_of(attempt);
        let is_guest = self.wants_mark(attempt);
        let running = self.running.get(attempt)?;
        let user = running.person.as_deref().map(str::to_owned);
        let circle = running.circle.as_deref().map(str::to_owned);
        (is_guest || needs.is_large() || user.is_some() && self.is_desktop()).then(|| {
            Message::plain(Body::JobNeeds(Box::new(JobNeeds {
                attempt: attempt.clone(),
                is_guest,
                circle,
                user,
                timeout: None,
                needs,
            })))
        })
    }

    pub(super) fn is_desktop(&self) -> bool {
        self.stock().is_some_and(|stock| stock.owners.is_some())
    }
}

impl Farm {
    /// Whether this worker must be told whose its jobs are.
    #[inline]
    pub fn is_desktop(&self, key: WorkerKey) -> bool {
        self.workers.get(&key).is_some_and(Worker::is_desktop)
    }

    /// Tells a worker whose an attempt is: with its order, or at once if that was sent.
    pub fn name_person(&mut self, key: WorkerKey, attempt: &Attempt, person: &str) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(running) = worker.running.get_mut(attempt) else { return };
        running.person = Some(person.into());
        if running.gate.is_none()
            && let Some((link, message)) = worker.link.zip(worker.announcement(attempt))
        {
            self.out.send(link, message);
        }
    }

    /// A worker may have become a desktop while its jobs ran.
    pub(super) fn ask_for_people(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get(&key).filter(|worker| worker.is_desktop()) else { return };
        for (attempt, _) in worker.running.iter().filter(|(_, running)| !running.is_guest) {
            self.out.notice(Notice::Unnamed { worker: key, attempt: attempt.clone() });
        }
    }

    /// The names of the workers that only their terms keep from these jobs, each with its reason.
    pub fn closed_to(&self, demand: &Demand<'_>) -> impl Iterator<Item = (&str, &str)> {
        let closed = self.workers.values().filter(|worker| worker.is_closed_to(demand));
        let able = closed.filter(|worker| worker.could_take(&Demand { person: None, ..*demand }));
        able.filter_map(|worker| Some((worker.name.as_str(), worker.not_lent()?)))
    }
}
