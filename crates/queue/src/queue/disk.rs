//! Tracks the queue's disk writes: those in flight, and those postponed until a failing disk recovers.
//!
//! Here, a *batch* is a group of writes that are sent together, not a batch of jobs.
//!
//! A slow disk does not cause jobs to be refused. They keep waiting, and their clients are told why.
//!
//! ```text
//!              a write failed                       after 1 s, then 2, 4 ... 10 s: retry a small batch of postponed writes
//!   working ─────────────────> failing ──────────────────────────────────> failing, one batch in flight
//!      ^                          ^  └─ after 1 s: try one submission ─────────^   │     │
//!      │                          └──────────────────── failed ────────────────────┘     │
//!      └────────────────────────────────────────────── written ──────────────────────────┘  then all postponed writes
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mutirao_state_machine::{JobNumber, WriteSeq};
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::{MAX_QUOTE, quote};

/// The backoff between retries. Its maximum bounds how long a recovery can go unnoticed.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// The interval at which a submission is let through to probe a failing disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The number of writes per retry. It is small because a nearly full disk may still have space for a few.
const RETRY_BATCH: usize = 64;

/// The number of postponed writes flushed at a time after the disk recovers. The limit keeps new writes from waiting
/// behind the whole backlog.
const FLUSH_BATCH: usize = 1000;

/// The disk is considered slow if its oldest pending write takes this long. A healthy disk takes milliseconds, and a
/// laptop disk that is waking up takes a few hundred.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// The purpose of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum WriteKind {
    /// Stores a new job.
    Put,
    /// Changes the state of a job.
    State,
    /// Removes a job.
    Remove,
    /// Stores a job's changed options, or a batch's counts of expired jobs.
    Rewrite,
    /// Records a running attempt with its worker, so that after a restart the job is held back for that worker. Nothing
    /// waits for this write.
    Hint,
    /// Records that a job's first attempt may have started. Only the sending of that attempt to its worker waits for
    /// this write.
    Start,
}

/// A write that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingWrite {
    seq: WriteSeq,
    pub(super) number: JobNumber,
    pub(super) kind: WriteKind,
    sent_at: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DiskFailure {
    reason: Box<str>,
    /// The ticket of the last failed write. A successful write with a higher ticket proves that the disk has recovered.
    through: WriteSeq,
    /// The number of retries so far.
    retries: u32,
    /// When to retry the postponed writes.
    retry_at: Time,
    /// When the next submission may probe the disk.
    probe_at: Time,
}

/// Tracks the queue's outstanding writes and the health of the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct WriteTracker {
    pub(super) last_seq: WriteSeq,
    /// The writes in flight, in ticket order.
    pending: VecDeque<PendingWrite>,
    /// Jobs whose state must be written again.
    states: BTreeSet<JobNumber>,
    /// Jobs whose removal must be retried.
    removes: BTreeSet<JobNumber>,
    rewrites: BTreeSet<JobNumber>,
    failing: Option<DiskFailure>,
    /// When the first slow write was sent. Set only once the slowness has been reported.
    slowdown: Option<Time>,
}

impl WriteTracker {
    /// Registers a new in-flight write, and returns its ticket.
    pub(super) fn send(&mut self, number: JobNumber, kind: WriteKind, now: Time) -> WriteSeq {
        self.last_seq.0 += 1;
        self.pending.push_back(PendingWrite { seq: self.last_seq, number, kind, sent_at: now });
        self.last_seq
    }

    /// The age of the oldest pending write, if it has reached the slow-disk threshold.
    pub(super) fn slow_for(&self, now: Time) -> Option<Duration> {
        self.pending.front().map(|oldest| now.since(oldest.sent_at)).filter(|age| *age >= SLOW_THRESHOLD)
    }

    /// When the oldest pending write will reach the slow-disk threshold.
    pub fn slow_at(&self) -> Option<Time> {
        self.pending.front().map(|oldest| oldest.sent_at + SLOW_THRESHOLD)
    }

    /// Returns true once when the disk becomes slow. A failing disk is not also reported as slow.
    pub(super) fn detect_slowdown(&mut self, now: Time) -> bool {
        let is_first = self.slowdown.is_none() && self.failing.is_none() && self.slow_for(now).is_some();
        if is_first {
            self.slowdown = self.pending.front().map(|oldest| oldest.sent_at);
        }
        is_first
    }

    /// If a disk that was reported as slow has caught up, clears that state and returns how long it lasted.
    pub(super) fn detect_slowdown_end(&mut self, now: Time) -> Option<Duration> {
        let since = self
            .slowdown
            .take_if(|_| self.pending.front().is_none_or(|oldest| now < oldest.sent_at + SLOW_THRESHOLD))?;
        Some(now.since(since))
    }

    /// Shifts the send times after the process was suspended, because no write could complete in the meantime.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        let sent = self.pending.iter_mut().map(|write| &mut write.sent_at);
        sent.chain(&mut self.slowdown).for_each(|sent| *sent = *sent + lost);
    }

    /// Postpones a write until the disk works again.
    pub(super) fn postpone(&mut self, number: JobNumber, kind: WriteKind) {
        match kind {
            WriteKind::State => self.states.insert(number),
            WriteKind::Remove => self.removes.insert(number),
            WriteKind::Rewrite => self.rewrites.insert(number),
            WriteKind::Put => unreachable!("a job whose Put failed is refused"),
            WriteKind::Hint | WriteKind::Start => unreachable!("such a write is not repeated as it was"),
        };
    }

    /// Describes the disk's failure or slowness in one sentence. `None` if it is healthy.
    pub fn problem(&self, now: Time) -> Option<String> {
        if let Some(reason) = self.failure() {
            return Some(format!("cannot write to the disk: {}", quote(reason, MAX_QUOTE)));
        }
        let age = self.slow_for(now)?;
        Some(format!("the disk is slow: a write has been pending for {} s", Seconds(age)))
    }

    /// Whether any disk write is in flight.
    pub fn is_writing(&self) -> bool {
        self.in_flight() > 0
    }

    /// The ticket of the newest write.
    pub fn last_write(&self) -> WriteSeq {
        self.last_seq
    }

    /// Whether writes to the disk are failing.
    pub fn is_failing(&self) -> bool {
        self.failure().is_some()
    }

    /// Why the disk is failing, or `None` if it is healthy.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failing.as_ref().map(|failing| &*failing.reason)
    }

    /// Whether a submission may be written now. A failing disk is probed with one per second, if no other write is in
    /// flight.
    pub(super) fn try_admit(&mut self, now: Time) -> bool {
        let idle = self.pending.is_empty();
        match &mut self.failing {
            None => true,
            Some(failing) if idle && now >= failing.probe_at => {
                failing.probe_at = now + PROBE_INTERVAL;
                true
            }
            Some(_) => false,
        }
    }

    /// Pops the next pending write with a ticket up to `through`. Call it until it returns `None`.
    pub(super) fn pop_completed(&mut self, through: WriteSeq) -> Option<PendingWrite> {
        if self.pending.front()?.seq > through {
            return None;
        }
        self.pending.pop_front()
    }

    /// Records that all writes up to this ticket have succeeded. Returns whether this ends a disk failure.
    pub(super) fn detect_recovery(&mut self, through: WriteSeq) -> bool {
        self.failing.take_if(|failing| through > failing.through).is_some()
    }

    /// Records that a range of writes has failed. Returns the affected writes, and whether this is the first failure.
    pub(super) fn on_failure(
        &mut self,
        from: WriteSeq,
        through: WriteSeq,
        reason: &str,
        now: Time,
    ) -> (Vec<PendingWrite>, bool) {
        let begin = self.pending.partition_point(|write| write.seq < from);
        let end = self.pending.partition_point(|write| write.seq <= through).max(begin);
        let failed: Vec<_> = self.pending.drain(begin..end).collect();
        let Some(last) = failed.last() else {
            return (failed, false);
        };
        // A failing disk is not also reported as slow.
        self.slowdown = None;
        let (retries, is_first) = self.failing.as_ref().map_or((0, true), |failing| (failing.retries, false));
        self.failing = Some(DiskFailure {
            reason: reason.into(),
            through: last.seq.max(self.failing.as_ref().map_or(WriteSeq(0), |failing| failing.through)),
            retries,
            retry_at: now + RETRY_BACKOFF.delay(retries),
            probe_at: now + PROBE_INTERVAL,
        });
        (failed, is_first)
    }

    /// Takes up to one batch of postponed writes that may be retried now.
    pub(super) fn take_due(&mut self, now: Time) -> Vec<(JobNumber, WriteKind)> {
        let idle = self.pending.is_empty();
        let limit = match &mut self.failing {
            None => FLUSH_BATCH,
            Some(failing) if idle && now >= failing.retry_at => {
                failing.retries = failing.retries.saturating_add(1);
                failing.retry_at = now + RETRY_BACKOFF.delay(failing.retries);
                RETRY_BATCH
            }
            Some(_) => return Vec::new(),
        };
        let states = self.states.iter().map(|number| (*number, WriteKind::State));
        let removes = self.removes.iter().map(|number| (*number, WriteKind::Remove));
        let rewrites = self.rewrites.iter().map(|number| (*number, WriteKind::Rewrite));
        let due: Vec<_> = rewrites.chain(states).chain(removes).take(limit).collect();
        for (number, kind) in &due {
            match kind {
                WriteKind::State => self.states.remove(number),
                WriteKind::Rewrite => self.rewrites.remove(number),
                _ => self.removes.remove(number),
            };
        }
        due
    }

    /// The next time at which [`WriteTracker::take_due`] or [`WriteTracker::detect_slowdown`] must be called.
    pub(super) fn deadline(&self) -> Option<Time> {
        if !self.pending.is_empty() {
            return self.slow_at().filter(|_| self.slowdown.is_none() && self.failing.is_none());
        }
        self.failing.as_ref().filter(|_| self.postponed() > 0).map(|failing| failing.retry_at)
    }

    /// The number of postponed writes.
    pub(super) fn postponed(&self) -> usize {
        self.states.len() + self.removes.len() + self.rewrites.len()
    }

    /// Whether all writes up to this ticket have completed, and none is postponed.
    pub fn has_written(&self, seq: WriteSeq) -> bool {
        self.pending.front().is_none_or(|oldest| oldest.seq > seq) && self.postponed() == 0
    }

    pub(super) fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Whether a write of this job's state is postponed.
    pub(super) fn is_state_postponed(&self, number: JobNumber) -> bool {
        self.states.contains(&number)
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert!(self.pending.back().is_none_or(|write| write.seq <= self.last_seq));
        let live = self.failing.is_some() || self.postponed() == 0 || !self.pending.is_empty();
        assert!(self.slowdown.is_none() || self.failing.is_none(), "the disk is either slow or failing");
        assert!(live, "a working disk has postponed writes only behind those on their way");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(n: u64) -> Time {
        Time::ZERO + Duration::from_secs(n)
    }

    #[test]
    fn retries_use_small_batches_and_back_off_to_ten_seconds() {
        let mut disk = WriteTracker::default();
        for n in 0..200 {
            disk.send(JobNumber(n), WriteKind::State, second(0));
        }
        let (failed, is_first) = disk.on_failure(WriteSeq(1), WriteSeq(200), "full", second(0));
        assert!(is_first);
        for write in failed.iter() {
            disk.postpone(write.number, write.kind);
        }
        let mut now = second(0);
        let mut waits = Vec::new();
        for _ in 0..6 {
            let due = disk.deadline().unwrap();
            waits.push(due.since(now).as_secs());
            now = due;
            let batch = disk.take_due(now);
            assert_eq!(batch.len(), RETRY_BATCH);
            let seqs: Vec<_> = batch.iter().map(|(number, kind)| disk.send(*number, *kind, second(0))).collect();
            assert_eq!(disk.deadline(), None, "wait for the batch that is on its way");
            let (failed, is_first) = disk.on_failure(seqs[0], *seqs.last().unwrap(), "full", now);
            assert!(!is_first, "it has been failing before");
            for write in failed.iter() {
                disk.postpone(write.number, write.kind);
            }
        }
        assert_eq!(waits, [1, 2, 4, 8, 10, 10]);
        let batch = disk.take_due(disk.deadline().unwrap());
        for (number, kind) in batch.iter() {
            disk.send(*number, *kind, second(0));
        }
        while disk.pop_completed(disk.last_seq).is_some() {}
        assert!(disk.detect_recovery(disk.last_seq));
        assert_eq!(disk.take_due(now).len(), 200 - RETRY_BATCH, "the disk works again, so write the rest at once");
    }

    #[test]
    fn a_write_sent_before_the_failure_does_not_prove_recovery() {
        let mut disk = WriteTracker::default();
        (0..4).for_each(|n| {
            disk.send(JobNumber(n), WriteKind::Put, second(0));
        });
        assert_eq!(disk.on_failure(WriteSeq(3), WriteSeq(3), "io", second(0)).0.len(), 1);
        assert_eq!(disk.pop_completed(WriteSeq(2)).map(|write| write.number), Some(JobNumber(0)));
        assert!(!disk.detect_recovery(WriteSeq(2)));
        assert!(disk.failure().is_some());
        assert!(disk.detect_recovery(WriteSeq(4)));
    }

    #[test]
    fn a_failing_disk_gets_one_submission_a_second() {
        let mut disk = WriteTracker::default();
        disk.send(JobNumber(1), WriteKind::Put, second(0));
        disk.on_failure(WriteSeq(1), WriteSeq(1), "io", second(0));
        assert!(!disk.try_admit(second(0)));
        assert!(disk.try_admit(second(1)));
        assert!(!disk.try_admit(second(1)));
        disk.send(JobNumber(2), WriteKind::Put, second(0));
        assert!(!disk.try_admit(second(9)), "wait for the submission that is on its way");
    }

    #[test]
    fn a_failure_without_pending_writes_is_ignored() {
        let mut disk = WriteTracker::default();
        disk.send(JobNumber(1), WriteKind::Put, second(0));
        assert_eq!(disk.on_failure(WriteSeq(7), WriteSeq(3), "io", second(0)), (vec![], false));
        assert_eq!(disk.failure(), None);
    }

    #[test]
    fn a_disk_is_slow_once_its_oldest_write_has_been_pending_for_a_second() {
        let mut disk = WriteTracker::default();
        let ms = |ms| Time::ZERO + Duration::from_millis(ms);
        disk.send(JobNumber(1), WriteKind::Put, ms(0));
        disk.send(JobNumber(2), WriteKind::Put, ms(900));
        disk.send(JobNumber(3), WriteKind::Put, ms(2000));
        assert_eq!((disk.deadline(), disk.detect_slowdown(ms(999))), (Some(ms(1000)), false));
        assert!(disk.detect_slowdown(ms(1000)));
        assert_eq!((disk.detect_slowdown(ms(1500)), disk.deadline()), (false, None), "told once");
        assert!(disk.pop_completed(WriteSeq(1)).is_some());
        assert_eq!(disk.detect_slowdown_end(ms(2300)), None, "the next write is still slow");
        assert_eq!(disk.slow_for(ms(2300)), Some(Duration::from_millis(1400)));
        assert!(disk.pop_completed(WriteSeq(2)).is_some());
        assert_eq!(disk.detect_slowdown_end(ms(2300)), Some(Duration::from_millis(2300)));
        assert_eq!((disk.detect_slowdown_end(ms(2400)), disk.deadline()), (None, Some(ms(3000))), "the next episode");
    }

    #[test]
    fn a_slow_disk_that_fails_is_reported_only_as_failing() {
        let mut disk = WriteTracker::default();
        disk.send(JobNumber(1), WriteKind::Put, second(0));
        disk.send(JobNumber(2), WriteKind::Put, second(0));
        assert!(disk.detect_slowdown(second(1)));
        assert!(disk.on_failure(WriteSeq(1), WriteSeq(1), "io", second(2)).1);
        assert_eq!((disk.detect_slowdown(second(3)), disk.deadline()), (false, None));
        assert!(disk.pop_completed(WriteSeq(2)).is_some() && disk.detect_recovery(WriteSeq(2)));
        assert_eq!(disk.detect_slowdown_end(second(4)), None);
    }

    #[test]
    fn time_spent_suspended_does_not_make_a_disk_slow() {
        let mut disk = WriteTracker::default();
        disk.send(JobNumber(1), WriteKind::Put, second(0));
        disk.compensate_for_suspend(Duration::from_secs(60));
        assert_eq!((disk.detect_slowdown(second(60)), disk.deadline()), (false, Some(second(61))));
        assert!(disk.detect_slowdown(second(61)) && disk.slow_for(second(62)) == Some(Duration::from_secs(2)));
    }
}
