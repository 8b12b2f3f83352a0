//! Keeps a master that is cut off from the majority of its group from starting replicated jobs, which the others may be
//! running. This applies in groups of three or more masters.
//!
//! A job's *primary* is the master that sends its replica, and its *backup* is the master that stores the replica.
//!
//! A master without contact with a majority may be partitioned off, in which case the others take over its jobs. It
//! therefore *holds* all replicated jobs, whoever their primary is: it starts none and chooses no new backups. Running
//! attempts continue.
//!
//! When contact returns after more than a brief gap, each job stays held until the other master that has it reports its
//! state or times out.

use mutirao_state_machine::JobNumber;
use mutirao_state_machine::requests::REQUEST_TIMEOUT;
use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::Replicator;
use crate::queue::Queue;

/// The state of this master's contact with the majority of its group.
#[derive(Debug, Default)]
pub(super) struct MajorityContact {
    pub(super) is_missing: bool,
    /// When this master last had contact with the majority. `None` in a group of fewer than three.
    last_contact: Option<Time>,
    /// The time at which jobs stop waiting for reports after contact has returned.
    pub(super) rejoin_deadline: Option<Time>,
}

impl Replicator {
    /// Sets whether this master has contact with a majority of its group; `None` if the group has fewer than three
    /// members. Call it before each [`Replicator::step`].
    pub fn set_majority(&mut self, has_majority: Option<bool>, queue: &mut Queue, now: Time) {
        let is_missing = has_majority == Some(false);
        let was_missing = std::mem::replace(&mut self.majority.is_missing, is_missing);
        if is_missing != was_missing {
            queue.set_cut_off(is_missing);
            self.unreviewed.extend(self.jobs.keys());
        }
        if is_missing {
            if !was_missing {
                self.majority.last_contact.get_or_insert(now);
                self.park_all(queue);
            }
            return;
        }
        // A gap as short as an election causes no takeover. The gap is checked even if no loss of contact was seen,
        // because a suspended process cannot notice one.
        let tolerated_gap = if was_missing { self.timeout / 4 } else { self.timeout / 2 };
        let before = std::mem::replace(&mut self.majority.last_contact, has_majority.map(|_| now));
        if before.is_some_and(|before| before + tolerated_gap <= now) {
            self.rejoin(queue, now);
        }
    }

    /// Makes all replicated jobs unschedulable immediately. `Replicator::review` reaches only some of them per step,
    /// and the others must not start meanwhile.
    fn park_all(&self, queue: &mut Queue) {
        self.jobs.keys().for_each(|number| queue.park(*number, None));
    }

    fn rejoin(&mut self, queue: &mut Queue, now: Time) {
        // Allow time for a `COPY` request that was sent during the partition to time out. Only one may be in flight per
        // partner, so the next cannot be sent before then.
        self.majority.rejoin_deadline = Some(now + REQUEST_TIMEOUT + self.timeout);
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

    /// Whether the job must not start, because another master may be running it without this master knowing.
    pub(super) fn is_held(&self, number: JobNumber) -> bool {
        let awaits_report = || self.jobs.get(&number).is_some_and(|job| job.awaits_report);
        self.majority.is_missing || (self.majority.rejoin_deadline.is_some() && awaits_report())
    }

    /// Records that the master `by` has reported the state of a job.
    pub(super) fn on_job_reported(&mut self, number: JobNumber, by: &ServerId, queue: &mut Queue) {
        let Some(job) = self.jobs.get_mut(&number) else { return };
        if job.primary.as_ref().or(job.backups.last()) == Some(by) && std::mem::take(&mut job.awaits_report) {
            self.review(number, queue);
        }
    }
}
