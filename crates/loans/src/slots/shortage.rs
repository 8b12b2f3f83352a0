//! Tracks how long jobs have waited, which decides when this master borrows slots and when it preempts a guest.
//!
//! A ready queue's wait starts with that of its oldest job, but no earlier than the queue was first seen waiting.
//! Otherwise a job that was requeued after a failed attempt, or restored from disk, would seem to have waited since it
//! was submitted.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::ServerId;
use mutirao_wire::slots::{QualifiedMethod, SlotRequest, UserShare};
use mutirao_wire::time::Time;

use super::{ReadyQueueInfo, WaitingJobs};

/// How long a ready queue waits before slots are borrowed for it. A shorter delay would borrow for queues that drain by
/// themselves.
const BORROW_DELAY: Duration = Duration::from_millis(25);

/// The delay before borrowing for a ready queue that is shrinking quickly.
const SHRINKING_BORROW_DELAY: Duration = Duration::from_millis(75);

/// The delay before borrowing for jobs whose service has been slow. It is not zero, so that if a burst of jobs turns
/// out to be quick, the first one can finish and correct that estimate.
const SLOW_JOB_BORROW_DELAY: Duration = Duration::from_millis(5);

/// For this long after a borrowed slot was used, borrowing starts without delay, so that a series of bursts waits only
/// once.
const NO_DELAY_PERIOD: Duration = Duration::from_secs(1);

/// The minimum time between two polls of the job queue. Each ready queue adds `POLL_INTERVAL_PER_QUEUE`.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL_PER_QUEUE: Duration = Duration::from_micros(20);

/// How long jobs that must stay in the lab wait before it is worth telling their user about idle neighbours.
const PROBE_DELAY: Duration = Duration::from_secs(1);

/// The search for an idle neighbour, on behalf of a ready queue whose jobs must stay in the lab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum NeighbourProbe {
    /// It starts at this time, if jobs are still waiting then.
    Due(Time),
    Asking,
    FoundIdle,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueueBacklog {
    first_seen: Time,
    since: Time,
    count: u64,
    /// The highest `count` since the ready queue was first seen.
    peak: u64,
    is_slow: bool,
    can_run_locally: bool,
    except: Vec<ServerId>,
    user: Option<UserShare>,
    /// Whether slots should be borrowed. This stays set until the ready queue is empty.
    needs_slots: bool,
    /// `None` if the jobs may go to neighbours, or to no other master at all.
    probe: Option<NeighbourProbe>,
}

impl QueueBacklog {
    fn borrow_at(&self) -> Time {
        let shrinks = self.count * 4 <= self.peak * 3;
        let wait = match (self.is_slow, shrinks) {
            (true, _) => SLOW_JOB_BORROW_DELAY,
            (false, true) => SHRINKING_BORROW_DELAY,
            (false, false) => BORROW_DELAY,
        };
        self.since + wait
    }

    fn probe_at(&self) -> Option<Time> {
        match self.probe? {
            NeighbourProbe::Due(time) => Some(time),
            NeighbourProbe::Asking | NeighbourProbe::FoundIdle => None,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ShortageTracker {
    ready_queues: BTreeMap<ReadyQueueInfo, QueueBacklog>,
    /// The earliest time of the next poll, unless one is urgent.
    not_before: Time,
    /// When the next poll is due.
    pub(super) due: Option<Time>,
    /// Whether the next poll must happen before the node goes idle.
    pub(super) is_urgent: bool,
    no_delay_until: Time,
}

impl ShortageTracker {
    /// Schedules a poll because the queue may have changed. `has_jobs` is true if any jobs are waiting.
    #[inline]
    pub(super) fn on_queue_changed(&mut self, has_jobs: bool) {
        if has_jobs || !self.ready_queues.is_empty() {
            self.due = Some(self.due.map_or(self.not_before, |due| due.min(self.not_before)));
        }
    }

    /// Records the use of a borrowed slot, which suspends the borrowing delay for a while.
    pub(super) fn on_slot_used(&mut self, now: Time) {
        self.no_delay_until = now + NO_DELAY_PERIOD;
    }

    /// Updates the tracker from the full list of ready queues with waiting jobs.
    pub(super) fn update(&mut self, all: Vec<WaitingJobs>, grace: Duration, now: Time) {
        let mut before = std::mem::take(&mut self.ready_queues);
        for WaitingJobs { ready_queue, count, since, is_slow, can_run_locally, except, user } in all {
            let new = QueueBacklog {
                first_seen: now,
                since: now,
                count,
                peak: count,
                is_slow,
                can_run_locally,
                except: Vec::new(),
                user: None,
                needs_slots: false,
                probe: (ready_queue.is_lab_only && !ready_queue.is_local)
                    .then(|| NeighbourProbe::Due(now + PROBE_DELAY)),
            };
            let mut backlog = before.remove(&ready_queue).unwrap_or(new);
            backlog.since = since.max(backlog.first_seen);
            backlog.count = count;
            backlog.is_slow = is_slow;
            backlog.can_run_locally = can_run_locally;
            backlog.except = except;
            backlog.user = user;
            backlog.peak = backlog.peak.max(count);
            backlog.needs_slots |= backlog.borrow_at() <= now || now < self.no_delay_until;
            if backlog.probe_at().is_some_and(|due| due <= now) {
                backlog.probe = Some(NeighbourProbe::Asking);
            }
            self.ready_queues.insert(ready_queue, backlog);
        }
        let borrow_times = self.ready_queues.values().filter(|it| !it.needs_slots).map(QueueBacklog::borrow_at);
        let becomes_overdue = self.ready_queues.values().map(|it| it.since + grace).filter(|due| *due > now);
        let probe_times = self.ready_queues.values().filter_map(QueueBacklog::probe_at);
        self.due = borrow_times.chain(becomes_overdue).chain(probe_times).min();
        self.not_before =
            now + POLL_INTERVAL + POLL_INTERVAL_PER_QUEUE * u32::try_from(self.ready_queues.len()).unwrap_or(u32::MAX);
        self.is_urgent = false;
    }

    /// The workers that must not get the jobs of a ready queue.
    pub(super) fn excluded_workers(&self, ready_queue: &ReadyQueueInfo) -> &[ServerId] {
        self.ready_queues.get(ready_queue).map_or(&[], |it| &it.except)
    }

    /// The user to name in the slot request `want`. Among the ready queues that it covers, prefers those that exclude
    /// the fewest workers, and then the user with the lowest fair-share load.
    pub(super) fn next_user(&self, want: &SlotRequest) -> Option<&UserShare> {
        let ready_queues = self
            .demand()
            .filter(|(ready_queue, _)| ready_queue.method == want.method && ready_queue.needs == want.needs);
        let users = ready_queues.filter_map(|(ready_queue, _)| {
            Some((self.excluded_workers(ready_queue).len(), self.ready_queues[ready_queue].user.as_ref()?))
        });
        users.min_by_key(|(excepted, user)| (*excepted, user.load())).map(|(_, user)| user)
    }

    pub(super) fn can_run_locally(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.ready_queues.get(ready_queue).is_some_and(|backlog| backlog.can_run_locally)
    }

    /// The ready queues that need borrowed slots, each with its job count.
    pub(super) fn demand(&self) -> impl Iterator<Item = (&ReadyQueueInfo, u64)> {
        self.ready_queues
            .iter()
            .filter(|(ready_queue, it)| it.needs_slots && !ready_queue.is_local)
            .map(|(ready_queue, it)| (ready_queue, it.count))
    }

    /// The ready queues for which neighbours are to be asked whether they are idle.
    pub(super) fn to_probe(&self) -> impl Iterator<Item = &ReadyQueueInfo> {
        let asking = self.ready_queues.iter().filter(|(_, it)| it.probe == Some(NeighbourProbe::Asking));
        asking.map(|(ready_queue, _)| ready_queue)
    }

    pub(super) fn has_idle_neighbour(&self, ready_queue: &ReadyQueueInfo) -> bool {
        self.ready_queues.get(ready_queue).is_some_and(|backlog| backlog.probe == Some(NeighbourProbe::FoundIdle))
    }

    /// Records that a neighbour has offered a slot for these methods, which no job has taken.
    pub(super) fn on_idle_neighbour(&mut self, methods: &[QualifiedMethod]) {
        for (ready_queue, backlog) in &mut self.ready_queues {
            if backlog.probe == Some(NeighbourProbe::Asking) && methods.contains(&ready_queue.method) {
                backlog.probe = Some(NeighbourProbe::FoundIdle);
            }
        }
    }

    /// The ready queues that have waited for at least the grace period, each with its waiting time.
    pub(super) fn overdue(&self, grace: Duration, now: Time) -> impl Iterator<Item = (&ReadyQueueInfo, Duration)> {
        let waits = self.ready_queues.iter().map(move |(ready_queue, it)| (ready_queue, now.since(it.since)));
        waits.filter(move |(_, waited)| *waited >= grace)
    }

    /// Excludes the time `lost`, during which this process was suspended, from all waiting times. Guests may have
    /// finished meanwhile, with their results still unread, so that time must not cause a preemption.
    pub(super) fn compensate_for_suspend(&mut self, lost: Duration) {
        for backlog in self.ready_queues.values_mut() {
            backlog.first_seen = backlog.since + lost;
            backlog.since = backlog.first_seen;
        }
    }
}
