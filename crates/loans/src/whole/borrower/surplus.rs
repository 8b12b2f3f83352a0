//! Decides which guests are still needed. A guest must be able to run some waiting job. When fewer jobs than `release`
//! are pending, only guests stay that run what this master's own workers cannot.

use std::time::Duration;

use mutirao_sorted::{Order, SortedMap};
use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, ServiceName};

use super::Borrower;
use super::guests::{Stage, Visit};
use crate::whole::Loans;
use crate::whole::context::span;

impl Borrower {
    /// Whether a guest must stay, whatever the load. If its owner is TIMEOUT, it stays until its lease ends: at home it
    /// would find nobody, and return as an orphan. A guest that nobody asked for gets some work first.
    fn has_to_stay(&self, visit: &Visit, now: Time) -> bool {
        let nowhere_to_go = visit.lease.is_some() && self.silent.contains(&visit.owner.peer);
        nowhere_to_go || visit.stays.is_some_and(|stays| stays > now)
    }
}

impl Loans {
    /// How long a guest stays although no waiting job needs it. So it is not sent home between two jobs of a burst, or
    /// before the hold time of the load is over.
    fn patience(&self) -> Duration {
        self.ctx.config.match_timeout.max(self.borrower.load.hold)
    }

    /// Notes whether any waiting job needs this guest.
    pub(super) fn weigh(&mut self, worker: &ServerId, now: Time) {
        let until = now + self.patience();
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.spare = match self.borrower.load.is_for(&visit.services) {
            true => None,
            false => visit.spare.or(Some(until)),
        };
        self.borrower.settle(worker);
    }

    /// Reports that a guest has finished a job.
    pub fn done(&mut self, worker: &ServerId, now: Time) {
        let until = now + self.patience();
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        visit.done += 1;
        // Its jobs may never wait long enough to be seen, perhaps because this guest is here to run them.
        if visit.spare.is_some() {
            visit.spare = Some(until);
            self.borrower.settle(worker);
        }
    }

    /// Reports the services of a registered worker. Only matters if the worker is a guest and its services have
    /// changed.
    pub fn offers<'a>(
        &mut self,
        worker: &ServerId,
        services: impl Iterator<Item = &'a ServiceName> + Clone,
        now: Time,
    ) {
        let Some(visit) = self.borrower.guests.get_mut(worker) else { return };
        if !visit.services.iter().eq(services.clone()) {
            visit.services = services.cloned().collect();
            self.weigh(worker, now);
        }
    }

    /// Moves the deadlines of unneeded guests after a pause of the process, because no jobs could arrive meanwhile.
    pub(super) fn excuse_spare(&mut self, lost: Duration) {
        for (worker, visit) in &mut self.borrower.guests {
            visit.spare = visit.spare.map(|spare| spare + lost);
            self.borrower.agenda.set(worker, visit.due());
        }
    }

    /// Sends home those of the `due` guests that no waiting job has needed for long.
    pub(super) fn let_go_spare(&mut self, due: Vec<ServerId>, now: Time) {
        let patience = self.patience();
        let mut going = Vec::new();
        for worker in due {
            let Some(visit) = self.borrower.guests.get(&worker) else { continue };
            if visit.stage != Stage::Active || visit.spare.is_none_or(|spare| spare > now) {
                continue;
            }
            if !self.borrower.has_to_stay(visit, now) {
                going.push(worker);
            } else if let Some(visit) = self.borrower.guests.get_mut(&worker) {
                visit.spare = Some(now + patience);
                self.borrower.settle(&worker);
            }
        }
        let pending = self.borrower.load.pending;
        let why = format!("no job has needed this worker for {}: {} waiting", span(patience), counted(pending, "job"));
        self.let_go(going, &why, now);
    }

    /// When the load is below `release`, sends home the guests that are not needed any more, the oldest first.
    pub(super) fn let_go_surplus(&mut self, now: Time) {
        if !self.borrower.load.released {
            return;
        }
        let free = |visit: &Visit| visit.stage == Stage::Active && !self.borrower.has_to_stay(visit, now);
        let mut all: Vec<_> = self.borrower.guests.iter().filter(|(_, visit)| free(visit)).collect();
        all.order_by_key(|(worker, visit)| std::cmp::Reverse((visit.since, *worker)));
        // For each job that none of this master's workers can run, keep one guest that can, the newest first.
        let mut stranded: SortedMap<&ServiceName, u64> = self.borrower.load.stranded().collect();
        let mut kept = |visit: &Visit| {
            let service = visit.services.iter().find(|service| stranded.contains_key(service))?;
            let left = stranded.get_mut(service)?;
            *left -= 1;
            if *left == 0 {
                stranded.remove(service);
            }
            Some(())
        };
        all.retain(|(_, visit)| kept(visit).is_none());
        let going = all.into_iter().rev().map(|(worker, _)| worker.clone()).collect();
        let why = format!(
            "{} waiting, below release={}",
            counted(self.borrower.load.pending, "job"),
            self.borrower.load.release
        );
        self.let_go(going, &why, now);
    }
}
