//! Tracks the client requests that are waiting for a job to finish or become durable, and times them out.

use std::collections::{BTreeMap, BTreeSet};

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::paged_index::PagedIndex;
use mutirao_state_machine::ring_set::RingSet;
use mutirao_state_machine::{JobNumber, LinkId, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, JobTask, Watch};

/// A pending client request, which is answered when its job reaches a given state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Waiter {
    /// The handle for sending the answer.
    pub(super) reply: Reply,
    /// The type of the request.
    pub(super) task: JobTask,
    /// Whether the request was a RETRY. Its `task` is then KICK, because both wait in the same way.
    pub(super) is_retry: bool,
    /// Whether the request was a SUBMIT whose idempotency key matched an existing job.
    pub(super) duplicate: bool,
    /// The job state that the client waits for.
    pub(super) until: WaitUntil,
    /// Whether the client wants the job's output.
    pub(super) output: Watch,
    /// A warning about ignored request fields, to include in the answer.
    pub(super) ignored: Option<String>,
}

impl Waiter {
    /// Sets the error's task field to the type of this client's request.
    pub(super) fn refusal(&self, error: ErrorAnswer) -> ErrorAnswer {
        let task = if self.is_retry { "RETRY" } else { self.task.as_str() };
        ErrorAnswer { task: task.to_owned(), ..error }
    }
}

/// The condition that a client waits for, with its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum WaitUntil {
    /// Until the client's change to the job is durable.
    Settled(Time),
    /// Until the job has finished.
    Ended(Time),
}

/// All waiting clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Waiters {
    /// The row of each job in `rows`.
    by_job: PagedIndex,
    rows: Vec<Option<JobWaiters>>,
    /// Unused rows.
    free: Vec<u32>,
    /// The timeouts of all waits, with one entry per job and distinct deadline.
    deadlines: RingSet<(Time, JobNumber)>,
    /// An index of awaited jobs by client link, for cleaning up when a link closes.
    by_link: BTreeMap<LinkId, RingSet<JobNumber>>,
    count: usize,
    /// How many of the clients want the output of their job.
    watching: usize,
    out: Outbox<(JobNumber, Waiter)>,
}

/// The clients waiting for one job. Usually this is just its submitter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum JobWaiters {
    One(Waiter),
    Many(Vec<Waiter>),
}

impl JobWaiters {
    fn all(&self) -> &[Waiter] {
        match self {
            JobWaiters::One(waiter) => std::slice::from_ref(waiter),
            JobWaiters::Many(waiters) => waiters,
        }
    }
}

/// An iterator over the clients whose wait has ended, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct ReadyWaiters {
    one: Option<Waiter>,
    many: std::vec::IntoIter<Waiter>,
}

impl Iterator for ReadyWaiters {
    type Item = Waiter;

    fn next(&mut self) -> Option<Waiter> {
        self.one.take().or_else(|| self.many.next())
    }
}

/// The maximum number of clients that may wait at a time.
pub(super) const MAX_WAITERS: usize = 100_000;

/// The row capacity that is kept allocated while there are no waiters.
const RETAINED_ROWS: usize = 1024;

impl Waiters {
    #[inline]
    pub(super) fn add(&mut self, number: JobNumber, waiter: Waiter) {
        self.deadlines.insert((waiter.until.deadline(), number));
        self.count += 1;
        self.watching += usize::from(waiter.output.is_wanted());
        self.by_link.entry(waiter.reply.link).or_default().insert(number);
        let Some(row) = self.row(number) else { return self.insert_row(number, JobWaiters::One(waiter)) };
        match &mut self.rows[row as usize] {
            Some(JobWaiters::Many(waiters)) => waiters.push(waiter),
            one => {
                let Some(JobWaiters::One(first)) = one.take() else { return };
                *one = Some(JobWaiters::Many(vec![first, waiter]));
            }
        }
    }

    fn row(&self, number: JobNumber) -> Option<u32> {
        self.by_job.get(number.0)
    }

    #[inline]
    fn insert_row(&mut self, number: JobNumber, waiting: JobWaiters) {
        let row = self.free.pop().unwrap_or_else(|| {
            self.rows.push(None);
            u32::try_from(self.rows.len() - 1).expect("the number of waiting clients is limited")
        });
        self.rows[row as usize] = Some(waiting);
        self.by_job.insert(number.0, row);
    }

    /// Frees the row of a job that has no waiters left.
    #[inline]
    fn free_row(&mut self, number: JobNumber, row: u32) -> Option<JobWaiters> {
        self.by_job.remove(number.0);
        let waiting = self.rows[row as usize].take();
        self.free.push(row);
        if self.by_job.len() == 0 {
            self.rows.clear();
            self.free.clear();
            if self.rows.capacity() > RETAINED_ROWS {
                self.rows.shrink_to(RETAINED_ROWS);
                self.free.shrink_to(RETAINED_ROWS);
            }
        }
        waiting
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= MAX_WAITERS
    }

    /// The clients that wait for this job.
    pub(super) fn for_job(&self, number: JobNumber) -> impl Iterator<Item = &Waiter> {
        let waiting = self.row(number).and_then(|row| self.rows[row as usize].as_ref());
        waiting.map_or(&[][..], JobWaiters::all).iter()
    }

    /// Whether a client wants the output of this job.
    pub(super) fn is_watched(&self, number: JobNumber) -> bool {
        self.watching > 0 && self.for_job(number).any(|waiter| waiter.output.is_wanted())
    }

    /// The jobs that clients wait for.
    pub(super) fn jobs(&self) -> Vec<JobNumber> {
        self.by_job.iter().map(|(number, _)| JobNumber(number)).collect()
    }

    /// Removes and returns the clients of a job for which `ready` is true.
    pub(super) fn take(&mut self, number: JobNumber, ready: impl Fn(&Waiter) -> bool) -> ReadyWaiters {
        let Some(row) = self.row(number) else { return ReadyWaiters::default() };
        let Some(waiting) = &mut self.rows[row as usize] else { return ReadyWaiters::default() };
        match waiting {
            JobWaiters::One(waiter) if !ready(waiter) => ReadyWaiters::default(),
            JobWaiters::One(_) => {
                let Some(JobWaiters::One(waiter)) = self.free_row(number, row) else { return ReadyWaiters::default() };
                self.count -= 1;
                self.watching -= usize::from(waiter.output.is_wanted());
                self.deadlines.remove(&(waiter.until.deadline(), number));
                self.remove_from_link(waiter.reply.link, number);
                ReadyWaiters { one: Some(waiter), ..ReadyWaiters::default() }
            }
            JobWaiters::Many(waiters) => {
                let taken: Vec<Waiter> = waiters.extract_if(.., |waiter| ready(waiter)).collect();
                let ends: BTreeSet<Time> = waiters.iter().map(|waiter| waiter.until.deadline()).collect();
                let links: BTreeSet<LinkId> = waiters.iter().map(|waiter| waiter.reply.link).collect();
                if waiters.is_empty() {
                    self.free_row(number, row);
                }
                self.count -= taken.len();
                for waiter in &taken {
                    self.watching -= usize::from(waiter.output.is_wanted());
                    if !ends.contains(&waiter.until.deadline()) {
                        self.deadlines.remove(&(waiter.until.deadline(), number));
                    }
                    if !links.contains(&waiter.reply.link) {
                        self.remove_from_link(waiter.reply.link, number);
                    }
                }
                ReadyWaiters { one: None, many: taken.into_iter() }
            }
        }
    }

    /// A job with a client whose wait has timed out.
    fn due(&self, now: Time) -> Option<JobNumber> {
        self.deadlines.first().filter(|(at, _)| *at <= now).map(|(_, number)| *number)
    }

    /// Removes the clients on a closed link.
    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        while let Some(number) = self.by_link.get(&link).and_then(RingSet::first).copied() {
            if self.take(number, |waiter| waiter.reply.link == link).next().is_none() {
                debug_assert!(false, "a job listed at a link has a waiting client there");
                self.remove_from_link(link, number);
            }
        }
        self.by_link.remove(&link);
    }

    /// Removes a job from the per-link index, once no client on that link is waiting for it.
    fn remove_from_link(&mut self, link: LinkId, number: JobNumber) {
        // Keep an empty set until the link closes, because the client will probably wait again.
        self.by_link.get_mut(&link).map(|jobs| jobs.remove(&number));
    }
}

impl StateMachine for Waiters {
    /// A waiter that has timed out, with its job.
    type Notice = (JobNumber, Waiter);
    const RUNS_WHILE_STOPPING: bool = true;

    fn tick(&mut self, now: Time) {
        while let Some(number) = self.due(now) {
            self.take(number, |waiter| waiter.until.deadline() <= now)
                .for_each(|waiter| self.out.notice((number, waiter)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }

    /// When the next wait times out.
    fn deadline(&self) -> Option<Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    fn check_invariants(&self) {
        if self.count <= 1000 {
            assert_eq!(self.by_job.len() + self.free.len(), self.rows.len(), "each row is taken or free");
            let all = || {
                let numbers = self.by_job.iter().map(|(number, _)| JobNumber(number));
                numbers.flat_map(|number| self.for_job(number).map(move |one| (number, one)))
            };
            assert_eq!(self.count, all().count());
            assert_eq!(self.watching, all().filter(|(_, waiter)| waiter.output.is_wanted()).count());
            let mut waits: Vec<_> = all().map(|(number, waiter)| (waiter.reply.link, number)).collect();
            waits.sort();
            waits.dedup();
            let listed = self.by_link.iter().flat_map(|(link, jobs)| jobs.iter().map(|number| (*link, *number)));
            let mut listed: Vec<_> = listed.collect();
            listed.sort();
            assert_eq!(waits, listed, "each wait is listed at its link");
            for (at, number) in self.deadlines.iter() {
                assert!(
                    self.for_job(*number).any(|waiter| waiter.until.deadline() == *at),
                    "each timeout belongs to a client"
                );
            }
        }
    }
}

impl WaitUntil {
    fn deadline(self) -> Time {
        let (WaitUntil::Settled(at) | WaitUntil::Ended(at)) = self;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(link: u64, until: WaitUntil) -> Waiter {
        let reply = Reply { link: LinkId(link), id: None, seq: None };
        Waiter {
            reply,
            task: JobTask::Result,
            is_retry: false,
            duplicate: false,
            until,
            output: Watch::No,
            ignored: None,
        }
    }

    #[test]
    fn a_wait_ends_on_completion_timeout_or_disconnection() {
        let mut waiters = Waiters::default();
        let job = JobNumber(1);
        let end = Time::from_micros(5);
        waiters.add(job, waiter(2, WaitUntil::Ended(end)));
        waiters.add(job, waiter(4, WaitUntil::Ended(end)));
        waiters.add(job, waiter(6, WaitUntil::Settled(Time::from_micros(3))));
        assert_eq!((waiters.due(Time::from_micros(2)), waiters.due(Time::from_micros(3))), (None, Some(job)));
        assert_eq!(waiters.take(job, |waiter| matches!(waiter.until, WaitUntil::Settled(_))).count(), 1);
        waiters.on_link_closed(LinkId(2));
        waiters.check_invariants();
        assert_eq!(
            (waiters.deadline(), waiters.due(Time::from_micros(4)), waiters.due(end)),
            (Some(end), None, Some(job))
        );
        assert_eq!(waiters.take(job, |_| true).count(), 1);
        assert_eq!((waiters.deadline(), waiters.count), (None, 0));
    }

    #[test]
    fn a_hundred_thousand_waiters_are_answered_or_leave_without_leaking_state() {
        let mut waiters = Waiters::default();
        let end = Time::from_micros(5);
        for link in 0..MAX_WAITERS as u64 {
            waiters.add(JobNumber(1), waiter(link, WaitUntil::Ended(end)));
        }
        assert!(waiters.is_full());
        assert_eq!(waiters.take(JobNumber(1), |_| true).count(), MAX_WAITERS);
        for link in 0..MAX_WAITERS as u64 {
            waiters.add(JobNumber(link), waiter(link, WaitUntil::Ended(end)));
        }
        (0..MAX_WAITERS as u64).for_each(|link| waiters.on_link_closed(LinkId(link)));
        assert_eq!(waiters, Waiters::default());
    }
}
