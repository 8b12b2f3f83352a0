//! What a worker holds: attempts of its owner that run or are not acknowledged yet, calls, and the one task of a
//! foreign master.
//!
//! ```text
//!             take                   finished                  acknowledged
//!   (nothing) ────> Running(run id) ──────────> Done(STATUS) ───────────────> (nothing)
//!                       │ stopped, dropped           │ stopped, dropped           ^
//!                       └────────────────────────────┴────────────────────────────┘
//! ```
//!
//! A stopped run is forgotten at once. Run ids are never reused, so its end is ignored when the executor reports it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::refusals::{NO_ROOM, SLOTS_BUSY, UNACKNOWLEDGED};
use mutirao_state_machine::unread::Unread;
use mutirao_state_machine::{LinkId, Outcome, Run, RunId};
use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::needs::Allotment;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, GIVEN_UP, JobOrder, Json, MAX_ID_BYTES, MAX_JSON_BYTES, OutputTaken, ServerId, ServiceName,
    StatusAck, Watch, WorkerStatus, abridge,
};

use super::bookings::Bookings;
use super::terms::Guest;

/// Maximum number of calls that run at a time. Calls use no slot; each is a thread or a process of the executor.
pub(super) const MAX_CALLS: usize = 256;

/// Maximum number of bytes for the list of held attempts in an ALIVE, so that it fits on a line with the services. That
/// is enough for a thousand job ids of this program.
const MAX_JOBS_BYTES: usize = 40 * 1024;

/// The size of a listed attempt without its job id: quotes, comma, slash and ten digits.
const LISTED: usize = 14;

/// The longest `DETAIL`, in characters. Even if every character is escaped, it fits on a line with the longest result.
const MAX_DETAIL: usize = 400;

/// The time limit for a foreign master's task, which names none. It is the default of a job.
const TASK_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of attempts that are remembered after another master has taken the worker. If the old master gets the
/// worker back and sends them again, they are not repeated. This is as many as one worker can hold.
const MAX_RETIRED: usize = 1024;

/// Maximum number of former masters whose results are kept.
const MAX_SHELVES: usize = 4;

/// How an attempt or a task has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Report {
    pub(super) status: WorkerStatus,
    cause: Cause,
}

impl Report {
    /// The message for the master. A foreign one gets no cause.
    pub(super) fn body(self) -> Body {
        let has_cause = !self.status.ok && self.status.attempt.is_some();
        let body = Body::WorkerStatus(Box::new(self.status));
        if matches!(self.cause, Cause::TimeUp | Cause::Outlasted) {
            // An earlier master would count the attempt for a cause that it does not know.
            return body.because(Facts { exact: Some(self.cause), ..Cause::HandedBack.into() });
        }
        if has_cause { body.because(self.cause) } else { body }
    }
}

/// An attempt or a task that the worker holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Held {
    Running(RunId),
    /// It has ended, but the result is not reported or not acknowledged.
    Done(Box<Report>),
}

/// The result of taking an order.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Taken {
    Start(Box<Run>),
    /// Send this status: the job is refused, or has already ended.
    Say(Box<Report>),
    /// The job is already running.
    Known,
    /// The job is taken, and [`Jobs::next_start`] returns it as soon as it can start.
    Booked,
}

/// What to do after a run has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Ended {
    /// Send this status on the session link, if it is open. The result is kept until it is acknowledged.
    Job(Box<Report>),
    /// Send this status on this link.
    Call(LinkId, Box<Report>),
    /// Report the foreign master's task.
    Task,
    /// Do nothing: the run was stopped.
    Nothing,
}

/// A running call, and the link for its answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Call {
    link: LinkId,
    /// `None`: it is a task of a foreign master.
    attempt: Option<Attempt>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Jobs {
    me: ServerId,
    pub(super) slots: u32,
    /// The most slots that it has ever had. Jobs go on when their slots are taken away.
    pub(super) most_slots: u32,
    held: SortedMap<Attempt, Held>,
    /// The running attempts by run.
    runs: SortedMap<RunId, Attempt>,
    /// The runs that are still delivering outputs, but have released their slots for the next job.
    delivering: SortedSet<RunId>,
    /// The runs that are guests. One that was stopped stays until it has ended.
    pub(super) guests: SortedMap<RunId, Guest>,
    /// Why runs fail whose end is on its way.
    pub(super) causes: SortedMap<RunId, Cause>,
    calls: SortedMap<RunId, Call>,
    task: Option<Held>,
    pub(super) bookings: Bookings,
    /// Output of held attempts that nobody has received yet.
    pub(super) unread: Unread,
    /// Attempts that were given up when another master took the worker, oldest first.
    retired: VecDeque<Attempt>,
    /// The results among them, by master, newest first. They are delivered when the worker is back there.
    shelved: VecDeque<(ServerId, Vec<Report>)>,
    pub(super) patience: Patience,
    /// In a lab: when each held attempt was taken.
    begun: SortedMap<Attempt, Time>,
    /// The size of `held` in an ALIVE, in bytes.
    listed: usize,
    pub(super) next_run: u64,
}

impl Jobs {
    pub(super) fn new(me: ServerId, slots: u32) -> Jobs {
        Jobs {
            me,
            slots,
            most_slots: slots,
            held: SortedMap::new(),
            runs: SortedMap::new(),
            delivering: SortedSet::new(),
            guests: SortedMap::new(),
            causes: SortedMap::new(),
            calls: SortedMap::new(),
            task: None,
            bookings: Bookings::default(),
            unread: Unread::default(),
            retired: VecDeque::new(),
            shelved: VecDeque::new(),
            patience: Patience::Strict,
            begun: SortedMap::new(),
            listed: 0,
            next_run: 0,
        }
    }

    /// Takes an order that came on `link`. `closed`: why the worker takes no new jobs, if so.
    pub(super) fn take(&mut self, order: JobOrder, link: LinkId, closed: Option<(Cause, &str)>) -> Taken {
        let JobOrder { attempt, call, service, method, params, timeout, output, .. } = order;
        let needs = self.bookings.needs_of(&attempt);
        match self.held.get(&attempt).filter(|_| !call) {
            Some(Held::Running(_)) => return Taken::Known,
            Some(Held::Done(status)) => return Taken::Say(status.clone()),
            None if call && self.call_of(&attempt, link).is_some() => return Taken::Known,
            None => {}
        }
        let bytes = attempt.job_id.as_str().len() + LISTED;
        let refusal = if !call && self.retired.contains(&attempt) {
            Some(GIVEN_UP.to_owned())
        } else if let Some((_, why)) = closed {
            Some(why.to_owned())
        } else if call {
            (self.calls.len() >= MAX_CALLS).then(|| format!("{MAX_CALLS} calls run here already"))
        } else if self.computing() >= self.slots as usize {
            Some(format!("all {}{SLOTS_BUSY}", self.slots))
        } else if !self.bookings.admits(&needs, self.slots, self.computing()) {
            Some(NO_ROOM.to_owned())
        } else {
            let is_full = self.listed + bytes > MAX_JOBS_BYTES;
            let done = self.held.len() - self.runs.len();
            is_full.then(|| format!("{done}{UNACKNOWLEDGED}"))
        };
        if let Some(why) = refusal {
            let cause = closed.map_or(Cause::HandedBack, |(cause, _)| cause);
            return Taken::Say(self.refusal(Some(attempt), cause, &why));
        }
        let run = self.new_run();
        let attempt = if call {
            self.calls.insert(run, Call { link, attempt: Some(attempt) });
            None
        } else {
            self.listed += bytes;
            self.held.insert(attempt.clone(), Held::Running(run));
            self.runs.insert(run, attempt.clone());
            Some(attempt)
        };
        let run = Box::new(Run { run, service, method, params, timeout, attempt, output });
        if call { Taken::Start(run) } else { self.bookings.add(needs, run).map_or(Taken::Booked, Taken::Start) }
    }

    /// The number of attempts that take slots.
    fn computing(&self) -> usize {
        self.runs.len() - self.delivering.len()
    }

    /// Frees the resources of a run whose command has ended, unless each slot has such a run already. Returns its
    /// attempt if that is a change.
    pub(super) fn release_slots(&mut self, run: RunId) -> Option<Attempt> {
        let attempt = self.runs.get(&run)?;
        if self.delivering.len() >= self.slots as usize || !self.delivering.insert(run) {
            return None;
        }
        self.bookings.release(run);
        Some(attempt.clone())
    }

    /// A booked run for which there is room now.
    #[inline]
    pub(super) fn next_start(&mut self) -> Option<Box<Run>> {
        self.bookings.next_start(self.slots, self.computing())
    }

    /// What an instance of an app has got, as soon as the jobs have left room for it.
    pub(super) fn allot_instance(&mut self, fence: u64) -> Option<Arc<Allotment>> {
        self.bookings.allot_instance(fence, self.slots, self.computing())
    }

    /// The run of a call that came on this link.
    fn call_of(&self, attempt: &Attempt, link: LinkId) -> Option<RunId> {
        let call = self.calls.iter().find(|(_, call)| call.link == link && call.attempt.as_ref() == Some(attempt));
        call.map(|(run, _)| *run)
    }

    /// Takes the task of a foreign master, which is a run of the service `query`. It replaces any earlier task.
    pub(super) fn take_task(&mut self, user: &Json) -> Run {
        let run = self.new_run();
        self.task = Some(Held::Running(run));
        query(run, user)
    }

    /// Takes a task that a foreign master gives on another link than the session's. Its status is sent there. `None`:
    /// too many calls are running.
    pub(super) fn take_task_on(&mut self, link: LinkId, user: &Json) -> Option<Run> {
        if self.calls.len() >= MAX_CALLS {
            return None;
        }
        let run = self.new_run();
        self.calls.insert(run, Call { link, attempt: None });
        Some(query(run, user))
    }

    /// Handles the end of a run.
    pub(super) fn finished(&mut self, run: RunId, outcome: Outcome) -> Ended {
        let cause = self.causes.remove(&run).unwrap_or_default();
        self.delivering.remove(&run);
        self.bookings.end(run);
        self.guests.remove(&run);
        if let Some(attempt) = self.runs.remove(&run) {
            let status = Box::new(self.status(Some(attempt.clone()), outcome, cause));
            self.held.insert(attempt, Held::Done(status.clone()));
            return Ended::Job(status);
        }
        if let Some(Call { link, attempt }) = self.calls.remove(&run) {
            return Ended::Call(link, Box::new(self.status(attempt, outcome, cause)));
        }
        if self.task == Some(Held::Running(run)) {
            self.task = Some(Held::Done(Box::new(self.status(None, outcome, cause))));
            return Ended::Task;
        }
        Ended::Nothing
    }

    pub(super) fn is_job(&self, run: RunId) -> bool {
        self.runs.contains_key(&run)
    }

    /// The attempt of this run, if it belongs to a job or a call.
    pub(super) fn attempt_of(&self, run: RunId) -> Option<&Attempt> {
        self.runs.get(&run).or_else(|| self.calls.get(&run).and_then(|call| call.attempt.as_ref()))
    }

    /// Forgets an acknowledged result. An attempt that is still running is kept.
    pub(super) fn acknowledged(&mut self, ack: &StatusAck) {
        let Some(attempt) = &ack.attempt else { return };
        if let Some(Held::Done(_)) = self.held.get(attempt) {
            self.forget(attempt);
        }
    }

    /// Forgets output that was received. Returns the attempt's run, if it is still running.
    pub(super) fn taken(&mut self, taken: &OutputTaken) -> Option<RunId> {
        self.unread.taken(taken);
        match self.held.get(&taken.attempt) {
            Some(Held::Running(run)) => Some(*run),
            _ => None,
        }
    }

    /// Forgets a call of this link, or else an attempt. Returns the run to stop, if it is running.
    #[must_use]
    pub(super) fn stop(&mut self, attempt: &Attempt, link: LinkId) -> Option<RunId> {
        let Some(run) = self.call_of(attempt, link) else { return self.drop_attempt(attempt) };
        self.calls.remove(&run);
        Some(run)
    }

    /// Forgets an attempt. Returns the run to stop, if it is running.
    #[must_use]
    pub(super) fn drop_attempt(&mut self, attempt: &Attempt) -> Option<RunId> {
        let Held::Running(run) = self.forget(attempt)? else { return None };
        self.runs.remove(&run);
        if !self.delivering.remove(&run) {
            self.bookings.stop(run);
        }
        if !self.bookings.is_stopping(run) {
            self.bookings.end(run);
            self.guests.remove(&run);
        }
        Some(run)
    }

    /// The run of an attempt, if it runs.
    pub(super) fn run_of(&self, attempt: &Attempt) -> Option<RunId> {
        if let Held::Running(run) = self.held.get(attempt)? { Some(*run) } else { None }
    }

    /// Ends a running attempt with a refusal, which is kept like any result. The caller stops the run.
    pub(super) fn hand_back(&mut self, run: RunId, cause: Cause, why: &str) -> Option<Box<Report>> {
        let attempt = self.runs.get(&run)?.clone();
        self.drop_attempt(&attempt)?;
        let status = self.refusal(Some(attempt.clone()), cause, why);
        self.listed += attempt.job_id.as_str().len() + LISTED;
        self.held.insert(attempt, Held::Done(status.clone()));
        Some(status)
    }

    /// Forgets everything but calls, because another master has taken this worker. Returns the runs to stop.
    #[must_use]
    pub(super) fn abandon(&mut self) -> Vec<RunId> {
        let attempts: Vec<Attempt> = self.held.keys().cloned().collect();
        let mut runs: Vec<RunId> = attempts.iter().filter_map(|attempt| self.drop_attempt(attempt)).collect();
        self.retired.extend(attempts);
        self.retired.drain(..self.retired.len().saturating_sub(MAX_RETIRED));
        if let Some(Held::Running(run)) = self.task.take() {
            runs.push(run);
        }
        runs
    }

    /// Keeps the unacknowledged results of this master aside, before they are abandoned.
    pub(super) fn shelve(&mut self, master: &ServerId) {
        let results = self.results();
        if !results.is_empty() {
            self.shelved.push_front((master.clone(), results));
            self.shelved.truncate(MAX_SHELVES);
        }
    }

    /// Holds the shelved results again if they belong to this master. Nothing else may be held.
    pub(super) fn unshelve(&mut self, master: &ServerId) {
        let place = self.shelved.iter().position(|(owner, _)| owner == master);
        let Some((_, results)) = place.and_then(|place| self.shelved.remove(place)) else { return };
        for report in results {
            let Some(attempt) = report.status.attempt.clone() else { continue };
            self.retired.retain(|retired| *retired != attempt);
            self.listed += attempt.job_id.as_str().len() + LISTED;
            self.held.insert(attempt, Held::Done(Box::new(report)));
        }
    }

    /// The shelved attempts that fit into an ALIVE beside the held ones.
    pub(super) fn shelved_attempts(&self) -> impl Iterator<Item = Attempt> {
        let mut listed = self.listed;
        let attempts =
            self.shelved.iter().flat_map(|(_, results)| results).filter_map(|report| report.status.attempt.clone());
        attempts.take_while(move |attempt| {
            listed += attempt.job_id.as_str().len() + LISTED;
            listed <= MAX_JOBS_BYTES
        })
    }

    /// Forgets the calls of a closed link. Returns the runs to stop.
    #[must_use]
    pub(super) fn link_gone(&mut self, link: LinkId) -> Vec<RunId> {
        let runs: Vec<RunId> = self.calls.iter().filter(|(_, call)| call.link == link).map(|(run, _)| *run).collect();
        self.calls.retain(|_, call| call.link != link);
        runs
    }

    /// All held attempts, for ALIVE.
    pub(super) fn attempts(&self) -> Vec<Attempt> {
        self.held.keys().cloned().collect()
    }

    /// All results that are not acknowledged.
    pub(super) fn results(&self) -> Vec<Report> {
        let done = |held: &Held| if let Held::Done(status) = held { Some((**status).clone()) } else { None };
        self.held.values().filter_map(done).collect()
    }

    pub(super) fn task(&self) -> Option<&Held> {
        self.task.as_ref()
    }

    /// Forgets the foreign master's task if it has ended.
    pub(super) fn task_reported(&mut self) {
        if let Some(Held::Done(_)) = self.task {
            self.task = None;
        }
    }

    /// The status of work that is refused or given up, and may be tried again. A task has no `attempt`.
    pub(super) fn refusal(&self, attempt: Option<Attempt>, cause: Cause, why: &str) -> Box<Report> {
        Box::new(self.status(attempt, Outcome::Failed { detail: why.to_owned(), result: None, retry: true }, cause))
    }

    /// How many attempts, calls and tasks are running.
    pub(super) fn running(&self) -> usize {
        self.runs.len() + self.calls.len() + usize::from(matches!(self.task, Some(Held::Running(_))))
    }

    /// Whether nothing is running and every result is acknowledged.
    pub(super) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.calls.is_empty() && self.task.is_none()
    }

    /// Notes when an attempt was taken, unless it was refused.
    pub(super) fn note_start(&mut self, attempt: Attempt, now: Time) {
        if self.held.contains_key(&attempt) {
            self.begun.entry(attempt).or_insert(now);
        }
    }

    /// Whether any attempt should still wait for a master that was lost at `lost_at`.
    pub(super) fn are_worth_waiting(&self, lost_at: Time, now: Time) -> bool {
        self.begun.iter().any(|(attempt, begun)| {
            let wait = match self.held.get(attempt) {
                Some(Held::Running(_)) => self.patience.before_stopping(lost_at.since(*begun)),
                _ => self.patience.before_repeating(lost_at.since(*begun)),
            };
            now < lost_at + wait
        })
    }

    pub(super) fn holds_attempts(&self) -> bool {
        !self.held.is_empty()
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_invariants(&self) {
        assert!(self.delivering.iter().all(|run| self.runs.contains_key(run)));
        assert!(self.computing() <= self.most_slots as usize, "more attempts are running than there are slots");
        assert!(self.calls.len() <= MAX_CALLS);
        let running = self.held.values().filter(|held| matches!(held, Held::Running(_))).count();
        assert_eq!(running, self.runs.len());
        for (run, attempt) in &self.runs {
            assert_eq!(self.held.get(attempt), Some(&Held::Running(*run)));
        }
        let task = if let Some(Held::Running(run)) = &self.task { Some(run) } else { None };
        let mut live = self.runs.keys().chain(self.calls.keys()).chain(task);
        assert!(live.all(|run| run.0 < self.next_run * 2 && run.0 % 2 == 0), "runs of a worker are even");
        let listed: usize = self.held.keys().map(|attempt| attempt.job_id.as_str().len() + LISTED).sum();
        assert_eq!(listed, self.listed);
        assert!(self.unread.attempts().all(|attempt| self.held.contains_key(attempt)));
        assert!(self.retired.len() <= MAX_RETIRED);
        assert!(self.held.keys().all(|attempt| !self.retired.contains(attempt)));
        assert!(listed <= MAX_JOBS_BYTES + MAX_ID_BYTES);
    }

    fn forget(&mut self, attempt: &Attempt) -> Option<Held> {
        let held = self.held.remove(attempt)?;
        self.unread.forget(attempt);
        self.begun.remove(attempt);
        self.listed -= attempt.job_id.as_str().len() + LISTED;
        Some(held)
    }

    fn new_run(&mut self) -> RunId {
        let run = RunId(self.next_run * 2);
        self.next_run += 1;
        run
    }

    /// The status for an outcome. A result that is too long becomes a failure without a retry, because a retry would
    /// fail, too.
    fn status(&self, attempt: Option<Attempt>, outcome: Outcome, cause: Cause) -> Report {
        let too_long = |json: &Json| json.as_str().len() > MAX_JSON_BYTES;
        let (ok, result, detail, retry) = match outcome {
            Outcome::Ok(result) if too_long(&result) => {
                let bytes = result.as_str().len();
                (false, None, Some(format!("the result has {bytes} bytes; expected at most {MAX_JSON_BYTES}")), false)
            }
            Outcome::Ok(result) => (true, Some(result), None, false),
            Outcome::Failed { detail, result, retry } => {
                let detail = if detail.chars().count() > MAX_DETAIL { abridge(&detail, MAX_DETAIL) } else { detail };
                (false, result.filter(|json| !too_long(json)), Some(detail), retry)
            }
        };
        Report { status: WorkerStatus { worker: Some(self.me.clone()), attempt, ok, result, detail, retry }, cause }
    }
}

fn query(run: RunId, user: &Json) -> Run {
    Run {
        run,
        service: ServiceName::new("query").expect("a name of letters"),
        method: ServiceName::run(),
        params: Json::trusted(format!("{{\"USER\":{user}}}")),
        timeout: TASK_TIMEOUT,
        attempt: None,
        output: Watch::No,
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobId;
    use proptest::prelude::*;

    use super::*;

    const LINK: LinkId = LinkId(3);

    fn attempt(job: u32, attempt: u32) -> Attempt {
        Attempt { job_id: JobId::new(format!("3fa9c1d2-1-{job}")).unwrap(), attempt }
    }

    fn order(attempt: Attempt, call: bool) -> JobOrder {
        let service = ServiceName::new("sleep").unwrap();
        let method = ServiceName::run();
        let params = Json::null();
        let timeout = Duration::from_secs(1);
        JobOrder { attempt, call, service, method, params, timeout, output: Watch::No }
    }

    fn jobs(slots: u32) -> Jobs {
        Jobs::new(ServerId::new("W").unwrap(), slots)
    }

    fn run_of(taken: Taken) -> RunId {
        let Taken::Start(run) = taken else { panic!("{taken:?}") };
        run.run
    }

    #[test]
    fn an_attempt_that_is_held_is_not_started_again() {
        let mut jobs = jobs(2);
        let run = run_of(jobs.take(order(attempt(1, 1), false), LINK, None));
        assert_eq!(jobs.take(order(attempt(1, 1), false), LINK, None), Taken::Known);
        let Ended::Job(report) = jobs.finished(run, Outcome::Ok(Json::null())) else { panic!() };
        assert!(report.status.ok);
        assert_eq!(jobs.take(order(attempt(1, 1), false), LINK, None), Taken::Say(report));
        jobs.acknowledged(&StatusAck { worker: None, attempt: Some(attempt(1, 1)) });
        assert!(jobs.is_idle());
        jobs.check_invariants();
    }

    #[test]
    fn more_than_the_slots_is_refused_and_a_call_takes_none() {
        let mut jobs = jobs(1);
        run_of(jobs.take(order(attempt(1, 1), false), LINK, None));
        let Taken::Say(report) = jobs.take(order(attempt(2, 1), false), LINK, None) else { panic!() };
        assert!(!report.status.ok && report.status.retry && report.status.attempt == Some(attempt(2, 1)), "{report:?}");
        for n in 0..MAX_CALLS as u32 {
            run_of(jobs.take(order(attempt(n, 1), true), LINK, None));
        }
        assert!(
            matches!(jobs.take(order(attempt(9999, 1), true), LINK, None), Taken::Say(report) if report.status.retry)
        );
        assert_eq!(jobs.link_gone(LinkId(7)), []);
        assert_eq!(jobs.link_gone(LINK).len(), MAX_CALLS);
        assert_eq!(jobs.running(), 1, "the attempt outlives the link");
        jobs.check_invariants();
    }

    #[test]
    fn a_stopped_run_keeps_its_gpu_until_it_has_ended_and_too_much_is_refused() {
        let named = |text| mutirao_wire::Needs::default().with_named([text]).unwrap();
        let mut jobs = jobs(4);
        jobs.bookings.stock.get_or_insert_default().named.add("gpu=2").unwrap();
        let take = |jobs: &mut Jobs, job| {
            let needs = mutirao_wire::needs::JobNeeds {
                attempt: attempt(job, 1),
                is_guest: false,
                circle: None,
                user: None,
                timeout: None,
                needs: named("gpu"),
            };
            jobs.bookings.announced = Some(Box::new(needs));
            jobs.take(order(attempt(job, 1), false), LINK, None)
        };
        let next_gpu = |jobs: &mut Jobs| {
            let run = jobs.next_start()?.run;
            Some(jobs.bookings.allotment(run)?.units[0].1.clone())
        };
        for job in 0..2 {
            assert_eq!(take(&mut jobs, job), Taken::Booked);
            assert_eq!(next_gpu(&mut jobs), Some(vec![job]));
        }
        assert!(
            matches!(take(&mut jobs, 2), Taken::Say(report) if mutirao_wire::sentences::of_status(&report.status).is_refusal())
        );
        let stopped = jobs.stop(&attempt(1, 1), LINK).unwrap();
        assert_eq!(take(&mut jobs, 3), Taken::Booked);
        assert_eq!(next_gpu(&mut jobs), None);
        jobs.finished(stopped, Outcome::Ok(Json::null()));
        assert_eq!(next_gpu(&mut jobs), Some(vec![1]));
        jobs.check_invariants();
    }

    #[test]
    fn each_slot_takes_one_job_beside_one_delivery() {
        let mut jobs = jobs(1);
        let first = run_of(jobs.take(order(attempt(1, 1), false), LINK, None));
        assert_eq!([jobs.release_slots(first), jobs.release_slots(first)], [Some(attempt(1, 1)), None]);
        let second = run_of(jobs.take(order(attempt(2, 1), false), LINK, None));
        assert_eq!(jobs.release_slots(second), None);
        assert!(matches!(jobs.finished(first, Outcome::Ok(Json::null())), Ended::Job(_)));
        assert!(matches!(jobs.take(order(attempt(3, 1), false), LINK, None), Taken::Say(_)));
        assert_eq!(jobs.release_slots(second), Some(attempt(2, 1)));
        assert_eq!(jobs.stop(&attempt(2, 1), LINK), Some(second));
        jobs.check_invariants();
    }

    #[test]
    fn an_ack_of_what_runs_forgets_nothing() {
        let mut jobs = jobs(1);
        run_of(jobs.take(order(attempt(1, 1), false), LINK, None));
        jobs.acknowledged(&StatusAck { worker: None, attempt: Some(attempt(1, 1)) });
        jobs.acknowledged(&StatusAck::default());
        assert_eq!(jobs.attempts(), [attempt(1, 1)]);
    }

    #[test]
    fn unacknowledged_results_end_somewhere() {
        let mut jobs = jobs(2);
        let mut taken = 0;
        for n in 0..100_000 {
            match jobs.take(order(attempt(n, 1), false), LINK, None) {
                Taken::Start(run) => jobs.finished(run.run, Outcome::Ok(Json::null())),
                Taken::Say(report) if report.status.retry => break,
                other => panic!("{other:?}"),
            };
            taken += 1;
        }
        assert!((1000..3000).contains(&taken), "{taken}");
        jobs.check_invariants();
    }

    #[test]
    fn what_fits_no_line_is_a_failure_that_would_come_again() {
        let mut jobs = jobs(1);
        let run = run_of(jobs.take(order(attempt(1, 1), false), LINK, None));
        let long = Json::string(&"x".repeat(MAX_JSON_BYTES));
        let Ended::Job(report) = jobs.finished(run, Outcome::Ok(long)) else { panic!() };
        assert!(!report.status.ok && !report.status.retry && report.status.result.is_none());
        assert!(report.status.detail.unwrap().contains("61442 bytes"));
    }

    #[derive(Clone, Debug)]
    enum Op {
        Take(u32, bool),
        Finish(usize),
        Ack(u32),
        Stop(u32),
        Gone,
        Abandon,
    }

    fn op() -> impl Strategy<Value = Op> {
        prop_oneof![
            4 => (0..6u32, any::<bool>()).prop_map(|(n, call)| Op::Take(n, call)),
            4 => (0..8usize).prop_map(Op::Finish),
            2 => (0..6u32).prop_map(Op::Ack),
            2 => (0..6u32).prop_map(Op::Stop),
            1 => Just(Op::Gone),
            1 => Just(Op::Abandon),
        ]
    }

    proptest! {
        #[test]
        fn every_run_that_is_started_ends_once_and_the_tables_agree(ops in prop::collection::vec(op(), 0..200)) {
            let mut jobs = jobs(3);
            let mut live: Vec<(RunId, bool)> = Vec::new();
            for op in ops {
                let stopped = match op {
                    Op::Take(n, call) => {
                        if let Taken::Start(run) = jobs.take(order(attempt(n, 1), call), LINK, None) {
                            live.push((run.run, false));
                        }
                        Vec::new()
                    }
                    Op::Finish(nth) if nth < live.len() => {
                        let (run, stopped) = live.remove(nth);
                        let ended = jobs.finished(run, Outcome::Ok(Json::null()));
                        prop_assert_eq!(ended == Ended::Nothing, stopped, "only what was stopped is swallowed");
                        prop_assert_eq!(jobs.finished(run, Outcome::Ok(Json::null())), Ended::Nothing);
                        Vec::new()
                    }
                    Op::Finish(_) => Vec::new(),
                    Op::Ack(n) => {
                        jobs.acknowledged(&StatusAck { worker: None, attempt: Some(attempt(n, 1)) });
                        Vec::new()
                    }
                    Op::Stop(n) => jobs.stop(&attempt(n, 1), LINK).into_iter().collect(),
                    Op::Gone => jobs.link_gone(LINK),
                    Op::Abandon => jobs.abandon(),
                };
                for run in stopped {
                    let entry = live.iter_mut().find(|(one, _)| *one == run);
                    prop_assert_eq!(entry.map(|entry| std::mem::replace(&mut entry.1, true)), Some(false));
                }
                prop_assert_eq!(jobs.running(), live.iter().filter(|(_, stopped)| !stopped).count());
                jobs.check_invariants();
            }
        }
    }
}
