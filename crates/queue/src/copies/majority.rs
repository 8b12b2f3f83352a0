//! The rule of the majority, for subtotals of three or more masters.
//!
//! A master that hears no majority may be the one that is cut off, and then the others take its jobs over. So it
//! *holds* all jobs with copies, its own and those of others: it starts none, and finds no new backup for them.
//! Attempts that run go on.
//!
//! When the majority is back after more than a moment, each job stays held until the other master that has it has
//! reported its state, or would have if it lived.

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::requests::PATIENCE;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::Copies;
use crate::queue::Queue;

/// What this master knows about its contact with the majority.
#[derive(Debug, Default)]
pub(super) struct Majority {
    pub(super) is_missing: bool,
    /// When this master last heard it. `None` in a smaller group.
    heard: Option<Time>,
    /// Until when jobs wait for reports, after the majority has come back.
    pub(super) rejoining: Option<Time>,
}

impl Copies {
    /// Sets whether this master hears a majority of its group. `None`: the group has fewer than three members. Call it
    /// before each [`Copies::step`].
    pub fn set_majority(&mut self, is_heard: Option<bool>, queue: &mut Queue, now: Time) {
        let is_missing = is_heard == Some(false);
        let was_missing = std::mem::replace(&mut self.majority.is_missing, is_missing);
        if is_missing != was_missing {
            queue.set_cut_off(is_missing);
            self.unreviewed.extend(self.jobs.keys());
        }
        if is_missing {
            if !was_missing {
                self.majority.heard.get_or_insert(now);
                self.park_all(queue);
            }
            return;
        }
        // Nobody takes a job over during an election. A process that was suspended has not noticed that it heard
        // nothing.
        let harmless = if was_missing { self.timeout / 4 } else { self.timeout / 2 };
        let before = std::mem::replace(&mut self.majority.heard, is_heard.map(|_| now));
        if before.is_some_and(|before| before + harmless <= now) {
            self.rejoin(queue, now);
        }
    }

    /// Reviews come in batches, and no job may start before its turn.
    fn park_all(&self, queue: &mut Queue) {
        self.jobs.keys().for_each(|number| queue.park(*number, None));
    }

    fn rejoin(&mut self, queue: &mut Queue, now: Time) {
        // A request that was sent into the partition must fail before the next one is sent.
        self.majority.rejoining = Some(now + PATIENCE + self.timeout);
        for job in self.jobs.values_mut() {
            job.awaits_report = job.primary.is_some() || !job.backups.is_empty() || job.is_unclaimed;
        }
        // A new session makes each partner send all its jobs again.
        for partner in self.partners.values_mut() {
            self.seq += 1;
            partner.session = self.seq;
            partner.resend();
        }
        self.park_all(queue);
        self.unreviewed.extend(self.jobs.keys());
    }

    /// Whether another master may be running this job without the knowledge of this one.
    pub(super) fn is_held(&self, number: JobNumber) -> bool {
        let awaits_report = || self.jobs.get(&number).is_some_and(|job| job.awaits_report);
        self.majority.is_missing || (self.majority.rejoining.is_some() && awaits_report())
    }

    /// This master has told the state of a job.
    pub(super) fn reported(&mut self, number: JobNumber, by: &ServerId, queue: &mut Queue) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        if job.primary.as_ref().or(job.backups.last()) == Some(by) && std::mem::take(&mut job.awaits_report) {
            self.review(number, queue);
        }
    }
}
