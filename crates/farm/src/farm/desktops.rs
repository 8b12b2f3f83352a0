//! Tells desktop workers which user submitted each job. A *desktop* is a worker whose lending policy applies to the
//! jobs of all users except the machine's owners, so it needs to know each job's user.
//!
//! The worker enforces the policy itself, and the scheduler also avoids assigning it jobs that it would refuse.

use mutirao_wire::needs::AttemptNeeds;
use mutirao_wire::{Attempt, Body, Message, Needs};

use super::state_machine::Farm;
use super::worker::{AssignedAttempt, FarmWorker};
use super::{FarmNotice, WorkerKey};

impl FarmWorker {
    /// Builds the message that precedes an assignment, with the attempt's needs, user and guest status. `None` if the
    /// worker does not need this information.
    pub(super) fn needs_message(&self, attempt: &Attempt) -> Option<Message> {
        let announced = self.announcement(attempt, self.running.get(attempt)?, self.needs_of(attempt));
        let is_needed =
            announced.is_guest || announced.needs.is_large() || announced.user.is_some() && self.is_desktop();
        is_needed.then(|| Message::plain(Body::JobNeeds(Box::new(announced))))
    }

    pub(super) fn announcement(&self, attempt: &Attempt, assigned: &AssignedAttempt, needs: Needs) -> AttemptNeeds {
        AttemptNeeds {
            // A worker asks to be told about guests.
            is_guest: assigned.is_guest && self.resources().is_some_and(|resources| resources.terms),
            circle: assigned.circle.as_deref().map(str::to_owned),
            user: assigned.user.as_deref().map(str::to_owned),
            needs,
            gpus: assigned.gpus.units().collect(),
            ..AttemptNeeds::plain(attempt.clone())
        }
    }

    pub fn is_desktop(&self) -> bool {
        self.resources().is_some_and(|resources| resources.owners.is_some())
    }
}

impl Farm {
    /// Whether this worker must be told which user submitted each job.
    #[inline]
    pub fn is_desktop(&self, key: WorkerKey) -> bool {
        self.workers.get(&key).is_some_and(FarmWorker::is_desktop)
    }

    /// Tells a worker which user submitted an attempt: along with the assignment, or immediately if that was already
    /// sent.
    pub fn set_attempt_user(&mut self, key: WorkerKey, attempt: &Attempt, user: &str) {
        let Some(worker) = self.workers.get_mut(&key) else { return };
        let Some(running) = worker.running.get_mut(attempt) else { return };
        running.user = Some(user.into());
        if running.gate.is_none()
            && let Some((link, message)) = worker.link.zip(worker.needs_message(attempt))
        {
            self.out.send(link, message);
        }
    }

    /// Asks the node who submitted each of a desktop's attempts, because the worker may have become a desktop while
    /// they were running.
    pub(super) fn request_attempt_users(&mut self, key: WorkerKey) {
        let Some(worker) = self.workers.get(&key).filter(|worker| worker.is_desktop()) else { return };
        for (attempt, _) in worker.running.iter().filter(|(_, running)| !running.is_guest) {
            self.out.notice(FarmNotice::UserNeeded { worker: key, attempt: attempt.clone() });
        }
    }
}
