//! The clients that wait for jobs.

use mutirao_sorted::{Order, SortedMap, SortedSet};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::pages::Pages;
use mutirao_state_machine::ring_set::RingSet;
use mutirao_state_machine::{JobNumber, LinkId, Outbox, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{ErrorAnswer, JobTask, Watch};

/// A client that gets its answer when a job reaches a state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Waiter {
    /// Where the answer goes.
    pub(super) reply: Reply,
    /// The request that is answered.
    pub(super) task: JobTask,
    /// Whether it was a RETRY, which waits like a KICK.
    pub(super) is_retry: bool,
    /// Whether it was a SUBMIT with a known key.
    pub(super) duplicate: bool,
    /// The state that it waits for.
    pub(super) until: Until,
    /// Whether it wants the output of the job.
    pub(super) output: Watch,
    /// A note for the answer about fields that were ignored.
    pub(super) ignored: Option<String>,
}

impl Waiter {
    /// The error with the task of its request.
    pub(super) fn refusal(&self, error: ErrorAnswer) -> ErrorAnswer {
        let task = if self.is_retry { "RETRY" } else { self.task.as_str() };
        ErrorAnswer { task: task.to_owned(), ..error }
    }
}

/// What a client waits for, and until when at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Until {
    /// Its change of the job is durable.
    Settled(Time),
    /// The job has ended.
    Ended(Time),
}

/// All waiting clients.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Waiters {
    /// The row of each job in `rows`.
    by_job: Pages,
    rows: Vec<Option<Waiting>>,
    /// Unused rows.
    free: Vec<u32>,
    /// When waits time out. A job has one entry for each different time.
    agenda: RingSet<(Time, JobNumber)>,
    /// The jobs that clients on each link wait for, so that a closed link needs no search.
    by_link: SortedMap<LinkId, RingSet<JobNumber>>,
    count: usize,
    /// How many of the clients want the output of their job.
    watching: usize,
    out: Outbox<(JobNumber, Waiter)>,
}

/// The clients that wait for one job. Usually only the one that submitted it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Waiting {
    One(Waiter),
    Many(Vec<Waiter>),
}

impl Waiting {
    fn all(&self) -> &[Waiter] {
        match self {
            Waiting::One(waiter) => std::slice::from_ref(waiter),
            Waiting::Many(waiters) => waiters,
        }
    }
}

/// Clients that wait no more, in the order in which they came.
#[derive(Debug, Default)]
pub(super) struct Taken {
    one: Option<Waiter>,
    many: std::vec::IntoIter<Waiter>,
}

impl Iterator for Taken {
    type Item = Waiter;

    fn next(&mut self) -> Option<Waiter> {
        self.one.take().or_else(|| self.many.next())
    }
}

/// The most clients that may wait at a time.
pub(super) const MAX_WAITERS: usize = 100_000;

/// Rows that stay allocated when nobody waits.
const SMALL: usize = 1024;

impl Waiters {
    #[inline]
    pub(super) fn add(&mut self, number: JobNumber, waiter: Waiter) {
        self.agenda.insert((waiter.until.end(), number));
        self.count += 1;
        self.watching += usize::from(waiter.output.is_wanted());
        self.by_link.entry(waiter.reply.link).or_default().insert(number);
        let Some(row) = self.row(number) else { return self.place(number, Waiting::One(waiter)) };
        match &mut self.rows[row as usize] {
            Some(Waiting::Many(waiters)) => waiters.push(waiter),
            one => {
                let Some(Waiting::One(first)) = one.take() else { return };
                *one = Some(Waiting::Many(vec![first, waiter]));
            }
        }
    }

    fn row(&self, number: JobNumber) -> Option<u32> {
        self.by_job.get(number.0)
    }

    #[inline]
    fn place(&mut self, number: JobNumber, waiting: Waiting) {
        let row = self.free.pop().unwrap_or_else(|| {
            self.rows.push(None);
            u32::try_from(self.rows.len() - 1).expect("the number of waiting clients is limited")
        });
        self.rows[row as usize] = Some(waiting);
        self.by_job.insert(number.0, row);
    }

    /// Frees the row of a job that nobody waits for any more.
    #[inline]
    fn vacate(&mut self, number: JobNumber, row: u32) -> Option<Waiting> {
        self.by_job.remove(number.0);
        let waiting = self.rows[row as usize].take();
        self.free.push(row);
        if self.by_job.len() == 0 {
            self.rows.clear();
            self.free.clear();
            if self.rows.capacity() > SMALL {
                self.rows.shrink_to(SMALL);
                self.free.shrink_to(SMALL);
            }
        }
        waiting
    }

    pub(super) fn is_full(&self) -> bool {
        self.count >= MAX_WAITERS
    }

    /// The clients that wait for this job.
    pub(super) fn of(&self, number: JobNumber) -> impl Iterator<Item = &Waiter> {
        let waiting = self.row(number).and_then(|row| self.rows[row as usize].as_ref());
        waiting.map_or(&[][..], Waiting::all).iter()
    }

    /// Whether a client wants the output of this job.
    pub(super) fn watch(&self, number: JobNumber) -> bool {
        self.watching > 0 && self.of(number).any(|waiter| waiter.output.is_wanted())
    }

    /// The jobs that clients wait for.
    pub(super) fn jobs(&self) -> Vec<JobNumber> {
        self.by_job.iter().map(|(number, _)| JobNumber(number)).collect()
    }

    /// Removes and returns the clients of a job for which `ready` is true.
    pub(super) fn take(&mut self, number: JobNumber, ready: impl Fn(&Waiter) -> bool) -> Taken {
        let Some(row) = self.row(number) else { return Taken::default() };
        let Some(waiting) = &mut self.rows[row as usize] else { return Taken::default() };
        match waiting {
            Waiting::One(waiter) if !ready(waiter) => Taken::default(),
            Waiting::One(_) => {
                let Some(Waiting::One(waiter)) = self.vacate(number, row) else { return Taken::default() };
                self.count -= 1;
                self.watching -= usize::from(waiter.output.is_wanted());
                self.agenda.remove(&(waiter.until.end(), number));
                self.unlist(waiter.reply.link, number);
                Taken { one: Some(waiter), ..Taken::default() }
            }
            Waiting::Many(waiters) => {
                let taken: Vec<Waiter> = waiters.extract_if(.., |waiter| ready(waiter)).collect();
                let ends: SortedSet<Time> = waiters.iter().map(|waiter| waiter.until.end()).collect();
                let links: SortedSet<LinkId> = waiters.iter().map(|waiter| waiter.reply.link).collect();
                if waiters.is_empty() {
                    self.vacate(number, row);
                }
                self.count -= taken.len();
                for waiter in &taken {
                    self.watching -= usize::from(waiter.output.is_wanted());
                    if !ends.contains(&waiter.until.end()) {
                        self.agenda.remove(&(waiter.until.end(), number));
                    }
                    if !links.contains(&waiter.reply.link) {
                        self.unlist(waiter.reply.link, number);
                    }
                }
                Taken { one: None, many: taken.into_iter() }
            }
        }
    }

    /// A job with a client whose wait has timed out.
    fn due(&self, now: Time) -> Option<JobNumber> {
        self.agenda.first().filter(|(at, _)| *at <= now).map(|(_, number)| *number)
    }

    /// Removes the clients on a closed link.
    pub(super) fn link_gone(&mut self, link: LinkId) {
        while let Some(number) = self.by_link.get(&link).and_then(RingSet::first).copied() {
            if self.take(number, |waiter| waiter.reply.link == link).next().is_none() {
                debug_assert!(false, "a job listed at a link has a waiting client there");
                self.unlist(link, number);
            }
        }
        self.by_link.remove(&link);
    }

    /// Notes that no client on this link waits for this job any more.
    fn unlist(&mut self, link: LinkId, number: JobNumber) {
        // The empty set stays until the link is gone, because its client will probably wait again.
        self.by_link.get_mut(&link).map(|jobs| jobs.remove(&number));
    }
}

impl StateMachine for Waiters {
    /// The wait of this client has timed out.
    type Notice = (JobNumber, Waiter);
    const RUNS_WHILE_STOPPING: bool = true;

    fn tick(&mut self, now: Time) {
        while let Some(number) = self.due(now) {
            self.take(number, |waiter| waiter.until.end() <= now).for_each(|waiter| self.out.notice((number, waiter)));
        }
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }

    /// When the next wait times out.
    fn deadline(&self) -> Option<Time> {
        self.agenda.first().map(|(at, _)| *at)
    }

    fn check_invariants(&self) {
        if self.count <= 1000 {
            assert_eq!(self.by_job.len() + self.free.len(), self.rows.len(), "each row is taken or free");
            let all = || {
                let numbers = self.by_job.iter().map(|(number, _)| JobNumber(number));
                numbers.flat_map(|number| self.of(number).map(move |one| (number, one)))
            };
            assert_eq!(self.count, all().count());
            assert_eq!(self.watching, all().filter(|(_, waiter)| waiter.output.is_wanted()).count());
            let mut waits: Vec<_> = all().map(|(number, waiter)| (waiter.reply.link, number)).collect();
            waits.order();
            waits.dedup();
            let listed = self.by_link.iter().flat_map(|(link, jobs)| jobs.iter().map(|number| (*link, *number)));
            let mut listed: Vec<_> = listed.collect();
            listed.order();
            assert_eq!(waits, listed, "each wait is listed at its link");
            for (at, number) in self.agenda.iter() {
                assert!(self.of(*number).any(|waiter| waiter.until.end() == *at), "each timeout belongs to a client");
            }
        }
    }
}

impl Until {
    fn end(self) -> Time {
        let (Until::Settled(at) | Until::Ended(at)) = self;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(link: u64, until: Until) -> Waiter {
        let reply = Reply { link: LinkId(link), id: None, turn: None };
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
    fn waits_end_by_the_job_by_the_time_and_by_the_link() {
        let mut waiters = Waiters::default();
        let job = JobNumber(1);
        let end = Time::from_micros(5);
        waiters.add(job, waiter(2, Until::Ended(end)));
        waiters.add(job, waiter(4, Until::Ended(end)));
        waiters.add(job, waiter(6, Until::Settled(Time::from_micros(3))));
        assert_eq!((waiters.due(Time::from_micros(2)), waiters.due(Time::from_micros(3))), (None, Some(job)));
        assert_eq!(waiters.take(job, |waiter| matches!(waiter.until, Until::Settled(_))).count(), 1);
        waiters.link_gone(LinkId(2));
        waiters.check_invariants();
        assert_eq!(
            (waiters.deadline(), waiters.due(Time::from_micros(4)), waiters.due(end)),
            (Some(end), None, Some(job))
        );
        assert_eq!(waiters.take(job, |_| true).count(), 1);
        assert_eq!((waiters.deadline(), waiters.count), (None, 0));
    }

    #[test]
    fn a_hundred_thousand_who_wait_are_all_answered_or_leave_and_nothing_of_them_stays() {
        let mut waiters = Waiters::default();
        let end = Time::from_micros(5);
        for link in 0..MAX_WAITERS as u64 {
            waiters.add(JobNumber(1), waiter(link, Until::Ended(end)));
        }
        assert!(waiters.is_full());
        assert_eq!(waiters.take(JobNumber(1), |_| true).count(), MAX_WAITERS);
        for link in 0..MAX_WAITERS as u64 {
            waiters.add(JobNumber(link), waiter(link, Until::Ended(end)));
        }
        (0..MAX_WAITERS as u64).for_each(|link| waiters.link_gone(LinkId(link)));
        assert_eq!(waiters, Waiters::default());
    }
}
