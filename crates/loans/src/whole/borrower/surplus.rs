//! Decides which borrowed workers are still needed. A worker is kept only if it can run some waiting job. With fewer
//! than `release` jobs pending, that must be a job that this master's own workers cannot run.
//!
//! `release` is the queue length below which a master stops being saturated (`--release`).

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::text::counted;
use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, ServiceName};

use super::WorkerBorrower;
use super::workers::{BorrowStage, IncomingLoan};
use crate::whole::WorkerLoans;
use crate::whole::context::format_seconds;

impl WorkerBorrower {
    /// Whether a borrowed worker must be kept regardless of the load. If its lender has timed out, the worker stays
    /// until its lease expires, because if sent home it would find no master and come back. A worker that arrived
    /// without being requested also stays briefly, so that it gets some work.
    fn must_keep(&self, borrowed: &IncomingLoan, now: Time) -> bool {
        let nowhere_to_go = borrowed.lease_end.is_some() && self.timed_out.contains(&borrowed.owner.peer);
        nowhere_to_go || borrowed.keep_until.is_some_and(|stays| stays > now)
    }
}

impl WorkerLoans {
    /// How long a borrowed worker is kept while no waiting job needs it. This avoids returning it between two jobs of a
    /// burst, or sooner than the queue could stop counting as saturated (`Saturation::hold`).
    fn idle_timeout(&self) -> Duration {
        self.ctx.config.match_timeout.max(self.borrower.load.hold)
    }

    /// Starts a borrowed worker's idle timeout if no waiting job needs it, and clears the timeout otherwise.
    pub(super) fn update_idle_deadline(&mut self, worker: &ServerId, now: Time) {
        let until = now + self.idle_timeout();
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.idle_deadline = match self.borrower.load.needs_any_of(&borrowed.services) {
            true => None,
            false => borrowed.idle_deadline.or(Some(until)),
        };
        self.borrower.update_deadline(worker);
    }

    /// Reports that a borrowed worker has finished a job.
    pub fn on_job_done(&mut self, worker: &ServerId, now: Time) {
        let until = now + self.idle_timeout();
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        borrowed.done += 1;
        // Restart the idle timeout: the worker may be running its jobs so promptly that none is ever seen waiting.
        if borrowed.idle_deadline.is_some() {
            borrowed.idle_deadline = Some(until);
            self.borrower.update_deadline(worker);
        }
    }

    /// Reports the services of a registered worker. Only matters if the worker is borrowed and its services have
    /// changed.
    pub fn set_worker_services<'a>(
        &mut self,
        worker: &ServerId,
        services: impl Iterator<Item = &'a ServiceName> + Clone,
        now: Time,
    ) {
        let Some(borrowed) = self.borrower.workers.get_mut(worker) else { return };
        if !borrowed.services.iter().eq(services.clone()) {
            borrowed.services = services.cloned().collect();
            self.update_idle_deadline(worker, now);
        }
    }

    /// Extends the idle timeouts after the process was suspended, because no jobs could arrive meanwhile.
    pub(super) fn shift_idle_deadlines(&mut self, lost: Duration) {
        for (worker, borrowed) in &mut self.borrower.workers {
            borrowed.idle_deadline = borrowed.idle_deadline.map(|deadline| deadline + lost);
            self.borrower.deadlines.set(worker, borrowed.due());
        }
    }

    /// Sends each worker in `due` back to its lender if its idle timeout has expired.
    pub(super) fn release_idle_workers(&mut self, due: Vec<ServerId>, now: Time) {
        let idle_timeout = self.idle_timeout();
        let mut to_release = Vec::new();
        for worker in due {
            let Some(borrowed) = self.borrower.workers.get(&worker) else { continue };
            if borrowed.stage != BorrowStage::Active || borrowed.idle_deadline.is_none_or(|deadline| deadline > now) {
                continue;
            }
            if !self.borrower.must_keep(borrowed, now) {
                to_release.push(worker);
            } else if let Some(borrowed) = self.borrower.workers.get_mut(&worker) {
                borrowed.idle_deadline = Some(now + idle_timeout);
                self.borrower.update_deadline(&worker);
            }
        }
        let pending = self.borrower.load.pending;
        let why = format!(
            "no job has needed this worker for {}: {} waiting",
            format_seconds(idle_timeout),
            counted(pending, "job")
        );
        self.release_workers(to_release, &why, now);
    }

    /// When fewer than `Saturation::release` jobs are pending, sends home the borrowed workers that are no longer
    /// needed, those borrowed earliest first.
    pub(super) fn release_surplus_workers(&mut self, now: Time) {
        if !self.borrower.load.released {
            return;
        }
        let free =
            |borrowed: &IncomingLoan| borrowed.stage == BorrowStage::Active && !self.borrower.must_keep(borrowed, now);
        let mut all: Vec<_> = self.borrower.workers.iter().filter(|(_, borrowed)| free(borrowed)).collect();
        all.sort_by_key(|(worker, borrowed)| std::cmp::Reverse((borrowed.since, *worker)));
        // For each job that no local worker can run, keep one borrowed worker that can run it. Prefer the most recently
        // borrowed workers.
        let mut stranded: BTreeMap<&ServiceName, u64> = self.borrower.load.unserved().collect();
        let mut kept = |borrowed: &IncomingLoan| {
            let service = borrowed.services.iter().find(|service| stranded.contains_key(service))?;
            let left = stranded.get_mut(service)?;
            *left -= 1;
            if *left == 0 {
                stranded.remove(service);
            }
            Some(())
        };
        all.retain(|(_, borrowed)| kept(borrowed).is_none());
        let to_release = all.into_iter().rev().map(|(worker, _)| worker.clone()).collect();
        let why = format!(
            "{} waiting, below release={}",
            counted(self.borrower.load.pending, "job"),
            self.borrower.load.release
        );
        self.release_workers(to_release, &why, now);
    }
}
