//! Tracks the queue's writes: those on their way to the disk, and those that must wait until a failing disk works
//! again.
//!
//! A slow disk refuses nothing. Jobs that wait for it keep waiting, and their clients are told why.
//!
//! ```text
//!              a write failed                       after 1 s, then 2, 4 ... 10 s: retry a small batch of postponed writes
//!   working ─────────────────> failing ──────────────────────────────────> failing, one batch on its way
//!      ^                          ^  └─ after 1 s: try one submission ─────────^   │     │
//!      │                          └──────────────────── failed ────────────────────┘     │
//!      └────────────────────────────────────────────── written ──────────────────────────┘  then all postponed writes
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::{JobNumber, Ticket};
use mutirao_wire::time::{Backoff, Time};

/// The pauses between retries. A disk that works again is noticed within the longest.
const PAUSES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));

/// Time between two submissions that are tried while the disk is failing.
const PROBE_EVERY: Duration = Duration::from_secs(1);

/// How many writes are retried at once. If the disk is full, a few may fit where many do not.
const RETRY_BATCH: usize = 64;

/// How many postponed writes are sent at once after the disk has recovered, so that new ones need not wait for all of
/// them.
const FLUSH_BATCH: usize = 1000;

/// The disk counts as slow if its oldest write takes longer than this. A healthy disk takes milliseconds. One that
/// wakes up in a laptop takes some hundred milliseconds.
const SLOW_DISK: Duration = Duration::from_secs(1);

/// The subject of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    /// Accepts a job.
    Put,
    /// Changes the state of a job.
    State,
    /// Removes a job.
    Remove,
    /// Stores changed options of a job, or the counts of the expired jobs of a batch.
    Rewrite,
    /// Notes a running attempt. This helps after a restart, but nobody waits for it.
    Note,
    /// Says that the first attempt may have begun. Only its order waits for it.
    Start,
}

/// A write whose result is not known yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Flight {
    ticket: Ticket,
    pub(super) number: JobNumber,
    pub(super) kind: Kind,
    sent: Time,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Failing {
    reason: Box<str>,
    /// The last ticket that failed. A later success proves that the disk works again.
    through: Ticket,
    /// How often postponed writes were tried again.
    retries: u32,
    /// When postponed writes are tried again.
    retry: Time,
    /// When the next submission may be tried.
    probe: Time,
}

/// The state of the disk and of the queue's writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    pub(super) last: Ticket,
    /// Writes on their way to the disk, in the order of their tickets.
    flights: VecDeque<Flight>,
    /// Jobs whose state must be written again.
    states: SortedSet<JobNumber>,
    /// Jobs that must be removed again.
    removes: SortedSet<JobNumber>,
    rewrites: SortedSet<JobNumber>,
    failing: Option<Failing>,
    /// When the write was sent that showed that the disk is slow. Only set after this was reported.
    slow: Option<Time>,
}

impl Disk {
    /// Records that a write is sent, and returns its ticket.
    pub(super) fn send(&mut self, number: JobNumber, kind: Kind, now: Time) -> Ticket {
        self.last.0 += 1;
        self.flights.push_back(Flight { ticket: self.last, number, kind, sent: now });
        self.last
    }

    /// How long the oldest write has taken so far, if that is too long.
    pub(super) fn slow_for(&self, now: Time) -> Option<Duration> {
        self.flights.front().map(|oldest| now.since(oldest.sent)).filter(|age| *age >= SLOW_DISK)
    }

    /// When the oldest write will count as too slow.
    pub(super) fn slow_at(&self) -> Option<Time> {
        self.flights.front().map(|oldest| oldest.sent + SLOW_DISK)
    }

    /// Whether the disk has become slow and this was not reported yet. A failing disk does not count, because that is
    /// reported instead.
    pub(super) fn becomes_slow(&mut self, now: Time) -> bool {
        let begins = self.slow.is_none() && self.failing.is_none() && self.slow_for(now).is_some();
        if begins {
            self.slow = self.flights.front().map(|oldest| oldest.sent);
        }
        begins
    }

    /// Whether a disk that was reported as slow is fast again. Returns how long it was slow.
    pub(super) fn catches_up(&mut self, now: Time) -> Option<Duration> {
        let since = self.slow.take_if(|_| self.flights.front().is_none_or(|oldest| now < oldest.sent + SLOW_DISK))?;
        Some(now.since(since))
    }

    /// Moves the times after a pause of the process, because the disk could not answer meanwhile.
    pub(super) fn excuse(&mut self, lost: Duration) {
        let sent = self.flights.iter_mut().map(|flight| &mut flight.sent);
        sent.chain(&mut self.slow).for_each(|sent| *sent = *sent + lost);
    }

    /// Postpones a write until the disk works again.
    pub(super) fn postpone(&mut self, number: JobNumber, kind: Kind) {
        match kind {
            Kind::State => self.states.insert(number),
            Kind::Remove => self.removes.insert(number),
            Kind::Rewrite => self.rewrites.insert(number),
            Kind::Put => unreachable!("a job whose Put failed is refused"),
            Kind::Note | Kind::Start => unreachable!("such a write is not repeated as it was"),
        };
    }

    /// Why the disk is failing. `None`: it works.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failing.as_ref().map(|failing| &*failing.reason)
    }

    /// Whether a submission may be written now. A failing disk gets one a second, if nothing else is on its way.
    pub(super) fn admits(&mut self, now: Time) -> bool {
        let idle = self.flights.is_empty();
        match &mut self.failing {
            None => true,
            Some(failing) if idle && now >= failing.probe => {
                failing.probe = now + PROBE_EVERY;
                true
            }
            Some(_) => false,
        }
    }

    /// The next write that has become durable, given that all writes up to this ticket are done. Call until it returns
    /// `None`.
    pub(super) fn landed(&mut self, through: Ticket) -> Option<Flight> {
        if self.flights.front()?.ticket > through {
            return None;
        }
        self.flights.pop_front()
    }

    /// Notes that the disk has finished all writes up to this ticket. Returns whether it has recovered by that.
    pub(super) fn recovers(&mut self, through: Ticket) -> bool {
        self.failing.take_if(|failing| through > failing.through).is_some()
    }

    /// Notes that these writes have failed. Returns those that were on their way, and whether this is the first
    /// failure.
    pub(super) fn failed(&mut self, from: Ticket, through: Ticket, reason: &str, now: Time) -> (Vec<Flight>, bool) {
        let begin = self.flights.partition_point(|flight| flight.ticket < from);
        let end = self.flights.partition_point(|flight| flight.ticket <= through).max(begin);
        let failed: Vec<_> = self.flights.drain(begin..end).collect();
        let Some(last) = failed.last() else {
            return (failed, false);
        };
        // The failure is reported instead of the slowness.
        self.slow = None;
        let (retries, begins) = self.failing.as_ref().map_or((0, true), |failing| (failing.retries, false));
        self.failing = Some(Failing {
            reason: reason.into(),
            through: last.ticket.max(self.failing.as_ref().map_or(Ticket(0), |failing| failing.through)),
            retries,
            retry: now + PAUSES.pause(retries),
            probe: now + PROBE_EVERY,
        });
        (failed, begins)
    }

    /// The postponed writes that may be sent now, at most one batch.
    pub(super) fn due(&mut self, now: Time) -> Vec<(JobNumber, Kind)> {
        let idle = self.flights.is_empty();
        let most = match &mut self.failing {
            None => FLUSH_BATCH,
            Some(failing) if idle && now >= failing.retry => {
                failing.retries = failing.retries.saturating_add(1);
                failing.retry = now + PAUSES.pause(failing.retries);
                RETRY_BATCH
            }
            Some(_) => return Vec::new(),
        };
        let states = self.states.iter().map(|number| (*number, Kind::State));
        let removes = self.removes.iter().map(|number| (*number, Kind::Remove));
        let rewrites = self.rewrites.iter().map(|number| (*number, Kind::Rewrite));
        let due: Vec<_> = rewrites.chain(states).chain(removes).take(most).collect();
        for (number, kind) in &due {
            match kind {
                Kind::State => self.states.remove(number),
                Kind::Rewrite => self.rewrites.remove(number),
                _ => self.removes.remove(number),
            };
        }
        due
    }

    /// When [`Disk::due`] or [`Disk::becomes_slow`] will have a result, if nothing else happens.
    pub(super) fn deadline(&self) -> Option<Time> {
        if !self.flights.is_empty() {
            return self.slow_at().filter(|_| self.slow.is_none() && self.failing.is_none());
        }
        self.failing.as_ref().filter(|_| self.postponed() > 0).map(|failing| failing.retry)
    }

    /// The number of postponed writes.
    pub(super) fn postponed(&self) -> usize {
        self.states.len() + self.removes.len() + self.rewrites.len()
    }

    /// Whether no write up to this ticket is on its way or postponed.
    pub(super) fn has_written(&self, ticket: Ticket) -> bool {
        self.flights.front().is_none_or(|oldest| oldest.ticket > ticket) && self.postponed() == 0
    }

    /// The number of writes on their way.
    pub(super) fn in_flight(&self) -> usize {
        self.flights.len()
    }

    /// Whether the state of this job is postponed.
    pub(super) fn is_state_postponed(&self, number: JobNumber) -> bool {
        self.states.contains(&number)
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert!(self.flights.back().is_none_or(|flight| flight.ticket <= self.last));
        let live = self.failing.is_some() || self.postponed() == 0 || !self.flights.is_empty();
        assert!(self.slow.is_none() || self.failing.is_none(), "the disk is either slow or failing");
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
    fn retries_are_small_and_ever_rarer_up_to_ten_seconds() {
        let mut disk = Disk::default();
        for n in 0..200 {
            disk.send(JobNumber(n), Kind::State, second(0));
        }
        let (failed, begins) = disk.failed(Ticket(1), Ticket(200), "full", second(0));
        assert!(begins);
        for flight in failed.iter() {
            disk.postpone(flight.number, flight.kind);
        }
        let mut now = second(0);
        let mut waits = Vec::new();
        for _ in 0..6 {
            let due = disk.deadline().unwrap();
            waits.push(due.since(now).as_secs());
            now = due;
            let batch = disk.due(now);
            assert_eq!(batch.len(), RETRY_BATCH);
            let tickets: Vec<_> = batch.iter().map(|(number, kind)| disk.send(*number, *kind, second(0))).collect();
            assert_eq!(disk.deadline(), None, "wait for the batch that is on its way");
            let (failed, begins) = disk.failed(tickets[0], *tickets.last().unwrap(), "full", now);
            assert!(!begins, "it has been failing before");
            for flight in failed.iter() {
                disk.postpone(flight.number, flight.kind);
            }
        }
        assert_eq!(waits, [1, 2, 4, 8, 10, 10]);
        let batch = disk.due(disk.deadline().unwrap());
        for (number, kind) in batch.iter() {
            disk.send(*number, *kind, second(0));
        }
        while disk.landed(disk.last).is_some() {}
        assert!(disk.recovers(disk.last));
        assert_eq!(disk.due(now).len(), 200 - RETRY_BATCH, "the disk works again, so write the rest at once");
    }

    #[test]
    fn what_was_sent_before_the_failure_proves_no_health() {
        let mut disk = Disk::default();
        (0..4).for_each(|n| {
            disk.send(JobNumber(n), Kind::Put, second(0));
        });
        assert_eq!(disk.failed(Ticket(3), Ticket(3), "io", second(0)).0.len(), 1);
        assert_eq!(disk.landed(Ticket(2)).map(|flight| flight.number), Some(JobNumber(0)));
        assert!(!disk.recovers(Ticket(2)));
        assert!(disk.failure().is_some());
        assert!(disk.recovers(Ticket(4)));
    }

    #[test]
    fn an_ill_disk_gets_one_submission_a_second() {
        let mut disk = Disk::default();
        disk.send(JobNumber(1), Kind::Put, second(0));
        disk.failed(Ticket(1), Ticket(1), "io", second(0));
        assert!(!disk.admits(second(0)));
        assert!(disk.admits(second(1)));
        assert!(!disk.admits(second(1)));
        disk.send(JobNumber(2), Kind::Put, second(0));
        assert!(!disk.admits(second(9)), "wait for the submission that is on its way");
    }

    #[test]
    fn failures_of_nothing_in_flight_are_no_illness() {
        let mut disk = Disk::default();
        disk.send(JobNumber(1), Kind::Put, second(0));
        assert_eq!(disk.failed(Ticket(7), Ticket(3), "io", second(0)), (vec![], false));
        assert_eq!(disk.failure(), None);
    }

    #[test]
    fn a_disk_is_slow_while_its_oldest_write_is_under_way_for_a_second() {
        let mut disk = Disk::default();
        let ms = |ms| Time::ZERO + Duration::from_millis(ms);
        disk.send(JobNumber(1), Kind::Put, ms(0));
        disk.send(JobNumber(2), Kind::Put, ms(900));
        disk.send(JobNumber(3), Kind::Put, ms(2000));
        assert_eq!((disk.deadline(), disk.becomes_slow(ms(999))), (Some(ms(1000)), false));
        assert!(disk.becomes_slow(ms(1000)));
        assert_eq!((disk.becomes_slow(ms(1500)), disk.deadline()), (false, None), "told once");
        assert!(disk.landed(Ticket(1)).is_some());
        assert_eq!(disk.catches_up(ms(2300)), None, "the next write is still slow");
        assert_eq!(disk.slow_for(ms(2300)), Some(Duration::from_millis(1400)));
        assert!(disk.landed(Ticket(2)).is_some());
        assert_eq!(disk.catches_up(ms(2300)), Some(Duration::from_millis(2300)));
        assert_eq!((disk.catches_up(ms(2400)), disk.deadline()), (None, Some(ms(3000))), "the next episode");
    }

    #[test]
    fn of_a_slow_disk_that_refuses_only_that_is_told() {
        let mut disk = Disk::default();
        disk.send(JobNumber(1), Kind::Put, second(0));
        disk.send(JobNumber(2), Kind::Put, second(0));
        assert!(disk.becomes_slow(second(1)));
        assert!(disk.failed(Ticket(1), Ticket(1), "io", second(2)).1);
        assert_eq!((disk.becomes_slow(second(3)), disk.deadline()), (false, None));
        assert!(disk.landed(Ticket(2)).is_some() && disk.recovers(Ticket(2)));
        assert_eq!(disk.catches_up(second(4)), None);
    }

    #[test]
    fn a_disk_is_not_slow_while_nobody_listens_to_it() {
        let mut disk = Disk::default();
        disk.send(JobNumber(1), Kind::Put, second(0));
        disk.excuse(Duration::from_secs(60));
        assert_eq!((disk.becomes_slow(second(60)), disk.deadline()), (false, Some(second(61))));
        assert!(disk.becomes_slow(second(61)) && disk.slow_for(second(62)) == Some(Duration::from_secs(2)));
    }
}
