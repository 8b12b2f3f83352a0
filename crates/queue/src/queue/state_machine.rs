//! The state machine of the queue: its inputs, and the changes of jobs that follow from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::attempts::{Loss, Reach};
use mutirao_state_machine::patience::Patience;
use mutirao_state_machine::ring_set::{RingSet, earlier};
use mutirao_state_machine::{JobNumber, LogLevel, Outbox, Outcome, QueueConfig, StateMachine};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{
    Attempt, Durability, ErrorAnswer, ErrorCode, EventKind, JobId, JobRef, JobStatus, JobTask, JobView, MAX_QUOTE,
    ServerId, ServiceName, quote,
};

use super::disk::Disk;
use super::holds::Holds;
use super::ids::Ids;
use super::job::{End, Job, State, clipped};
use super::lanes::{Lanes, MAX_LANES};
use super::moment::Moment;
use super::names::{Names, Pair};
use super::retention::Retention;
use super::starts::{Record, Starts};
use super::table::Table;
use super::{Finish, Notice};

/// Maximum number of due jobs that one tick handles. The next tick is then due at once, so other inputs need not wait
/// long.
pub(super) const TICK_BATCH: usize = 1000;

/// After this many attempts that did not count, one that is handed back does. Otherwise a job that tells its own worker
/// to stop would run for ever.
pub(super) const MAX_HANDED_BACK: u8 = 100;

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure<'a> {
    /// This worker reported it.
    Reported(&'a ServerId),
    /// It took too long, or was handed back too often.
    Overdue,
    /// Its worker is lost, but may still be running it. `is_shared`: something else may have been the cause.
    Lost { is_shared: bool },
    /// Its worker was taken away. That is not the job's fault, so the attempt does not count.
    TakenAway,
    /// It has failed, but its worker may be to blame, so it does not count.
    OfPlace,
}

/// The job queue of a master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Queue {
    pub(super) config: QueueConfig,
    pub(super) ids: Ids,
    /// The number of the next job.
    pub(super) next: JobNumber,
    pub(super) table: Table,
    pub(super) names: Names,
    pub(super) keys: BTreeMap<Arc<str>, JobNumber>,
    pub(super) lanes: Lanes,
    /// DELAYED jobs by the end of their delay, and RUNNING jobs by when they are overdue.
    pub(super) agenda: RingSet<(Moment, JobNumber)>,
    pub(super) retention: Retention,
    pub(super) disk: Disk,
    pub(super) holds: Holds,
    pub(crate) patience: Patience,
    pub(super) after: super::after::Gates,
    pub(super) batches: super::batches::Batches,
    pub(super) starts: Starts,
    pub(super) copied: super::copies::Copied,
    pub(super) shares: super::shares::Shares,
    pub(super) ends: super::ends::Ends,
    pub(super) earlier: super::spans::Earlier,
    pub(super) reviews: super::setbacks::Reviews,
    pub(super) fetching: super::takeovers::Fetching,
    pub(super) traffic: super::traffic::Reports,
    pub(super) speculation: super::speculation::Speculation,
    pub(super) out: Outbox<Notice>,
    /// How many jobs were removed since the start: those that were OK, and those that were NOK or BURIED.
    pub(super) forgotten: (u64, u64),
    /// Nobody listens to the ends of jobs, so no text is made for them.
    pub(super) mute: bool,
}

impl Queue {
    /// An empty queue. `boot`: how often this master was started. Job ids begin with the first eight characters of the
    /// master's id.
    pub fn new(config: QueueConfig, master: &ServerId, boot: u32) -> Queue {
        Queue {
            config,
            ids: Ids::new(master, boot),
            next: JobNumber::first(boot),
            table: Table::default(),
            names: Names::default(),
            keys: BTreeMap::new(),
            lanes: Lanes::default(),
            agenda: RingSet::default(),
            retention: Retention::default(),
            disk: Disk::default(),
            holds: Holds::default(),
            patience: Patience::Strict,
            after: Default::default(),
            batches: Default::default(),
            starts: Starts::default(),
            copied: Default::default(),
            shares: Default::default(),
            ends: Default::default(),
            earlier: Default::default(),
            reviews: Default::default(),
            fetching: Default::default(),
            traffic: Default::default(),
            speculation: Default::default(),
            out: Outbox::default(),
            forgotten: (0, 0),
            mute: false,
        }
    }

    /// Sets whether nobody listens to the ends of jobs that are OK. Then their texts are not made, because that takes
    /// longer than the rest of a job's way through the queue.
    pub fn mute(&mut self, mute: bool) {
        self.mute = mute;
    }

    /// Whether the job is from before the last start of this master.
    pub fn is_restored(&self, number: JobNumber) -> bool {
        self.table.get(number).is_some_and(|job| job.restored)
    }

    /// Finds a job by id or key.
    pub fn find(&self, job: &JobRef) -> Option<JobNumber> {
        match job {
            JobRef::Id(id) => self.number(id),
            JobRef::Key(key) => self.keys.get(key.as_str()).copied(),
        }
    }

    /// The number of a job from its id. `None`: the job is not kept.
    pub fn number(&self, id: &JobId) -> Option<JobNumber> {
        self.ids.place(id).filter(|number| self.table.get(*number).is_some())
    }

    pub fn id(&self, number: JobNumber) -> JobId {
        self.ids.id(number)
    }

    /// The state of a job, which may be ahead of the disk and of the worker. Clients get [`Queue::shown`] instead.
    /// `None`: it is not kept, or not accepted yet. `long`: with service, method and age.
    #[inline]
    pub fn view(&self, number: JobNumber, now: Time, long: bool) -> Option<JobView> {
        let job = self.table.get(number)?;
        let names = long.then(|| (self.names.service(job.pair), self.names.method(job.pair)));
        let mut view = job.view(self.id(number), now, names)?;
        if view.status == JobStatus::Delayed {
            self.explain_hold(number, &mut view, now);
            view.reason = self.why_delayed(number).map(|(_, reason)| reason).or(view.reason);
        } else if let Some(reason) = &mut view.reason {
            reason.push_str(&self.traffic_of(number, now).suffix());
        }
        Some(view)
    }

    /// Like [`Queue::view`], as clients may see the job: without an attempt that its worker cannot have yet, and
    /// without an end that is not stored. The reason then says what the job waits for.
    #[inline]
    pub fn shown(&self, number: JobNumber, now: Time, long: bool) -> Option<JobView> {
        let mut view = self.view(number, now, long)?;
        let job = self.table.get(number)?;
        let shown = job.shown()?;
        if shown == view.status {
            return Some(view);
        }
        if job.is_unsent() {
            view.attempt = view.attempt.saturating_sub(1);
        } else {
            let slow = self.disk_trouble(now).map(|trouble| format!("; {trouble}")).unwrap_or_default();
            view.reason = Some(format!("its end is being written to the disk{slow}"));
        }
        Some(JobView { status: shown, result: None, worker: None, ..view })
    }

    fn why_delayed(&self, number: JobNumber) -> Option<(Cause, String)> {
        let (cause, reason) = self.why_parked(number).or_else(|| self.why_held(number))?;
        debug_assert_eq!(mutirao_wire::sentences::of_delay(&reason), cause, "earlier releases look for the words");
        Some((cause, reason))
    }

    /// The code for the reason in [`Queue::shown`].
    pub fn cause(&self, number: JobNumber) -> Cause {
        let Some(job) = self.table.get(number) else { return Cause::Other };
        match &job.state {
            State::Delayed => self.why_delayed(number).map_or(Cause::Other, |(cause, _)| cause),
            State::Running(_) if job.is_unsent() && job.order.is_unstored() => Cause::Starting,
            State::Running(_) if !job.runs_alone() => Cause::Running,
            State::Ended(end) if end.shown == end.status => job.end_cause(),
            _ => Cause::Other,
        }
    }

    /// Whether all writes about this job are done, so that its state may be reported. True if the job is not kept.
    pub fn is_settled(&self, number: JobNumber) -> bool {
        !self.is_durable() || self.table.get(number).is_none_or(Job::is_settled)
    }

    /// Cancels a job. A job that has ended stays as it is, unless it is buried. The node answers when the job is
    /// settled.
    pub fn cancel(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        self.cancel_by(number, "somebody", now)
    }

    /// Like [`Queue::cancel`], and the reason of the job names this person.
    pub fn cancel_by(&mut self, number: JobNumber, person: &str, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.reach(number, JobTask::Cancel)?;
        let status = job.status();
        if status.is_some_and(JobStatus::is_ended) && status != Some(JobStatus::Buried) {
            return Ok(());
        }
        let attempt = job.attempt;
        let status = JobStatus::Cancelled;
        let why = Some((Cause::Other, format!("{person} cancelled it").into()));
        self.end(number, End::new(status, None, None), attempt, why, Some("it is cancelled"), now);
        Ok(())
    }

    /// Buries a job until it is kicked. Only possible for jobs that are QUEUED, DELAYED or NOK.
    pub fn bury(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.reach(number, JobTask::Bury)?;
        let attempt = job.attempt;
        let status = JobStatus::Buried;
        let (worker, result, before) = match &job.state {
            State::Queued | State::Delayed => (None, None, job.why.clone()),
            State::Ended(end) if end.status == JobStatus::Nok => {
                (end.worker.clone(), end.result.clone(), job.why.clone())
            }
            _ => return Err(wrong_state(JobTask::Bury, job, "QUEUED, DELAYED or NOK")),
        };
        let reason = match before {
            Some(before) => clipped(format!("somebody buried it; before that: {before}")),
            None => "somebody buried it".into(),
        };
        self.note_span(number, AttemptState::Failed, now);
        self.end(number, End::new(status, worker, result), attempt, Some((Cause::BuriedOnRequest, reason)), None, now);
        Ok(())
    }

    /// Queues a BURIED or NOK job again, with the rest of its attempts. If none are left, it gets another round.
    pub fn kick(&mut self, number: JobNumber, now: Time) -> Result<(), ErrorAnswer> {
        let job = self.reach(number, JobTask::Kick)?;
        if !matches!(job.status(), Some(JobStatus::Buried | JobStatus::Nok)) {
            return Err(wrong_state(JobTask::Kick, job, "BURIED or NOK"));
        }
        self.check_room_to_requeue(Some(job.pair))?;
        self.note_span(number, AttemptState::Failed, now);
        self.withdraw(number);
        self.requeue(number, now);
        Ok(())
    }

    /// `pair`: the one that the job will have, if any job has it.
    pub(super) fn check_room_to_requeue(&self, pair: Option<Pair>) -> Result<(), ErrorAnswer> {
        let full = |detail: String| Err(refusal(JobTask::Kick, ErrorCode::QueueFull, detail));
        if self.table.open() >= self.config.max_jobs {
            return full(format!(
                "the queue is full: {} jobs wait or run, as many as --max-jobs allows",
                self.config.max_jobs
            ));
        }
        if !self.lanes.has_room(pair) {
            return full(format!("the queue is full: jobs of {MAX_LANES} methods wait or run, which is the limit"));
        }
        Ok(())
    }

    /// Queues an ended job that is in no index.
    pub(super) fn requeue(&mut self, number: JobNumber, now: Time) {
        let Some(job) = self.table.get(number) else { return };
        let pair = job.pair.work().pair(Reach::Anywhere);
        self.names.places_mut(pair).expect_job(now);
        self.open_lane(pair);
        self.table.change(number, |job| {
            job.pair = pair;
            job.state = State::Queued;
            job.since = Moment::at(now);
            job.untold = false;
            job.resumable = false;
            job.why = None;
            // Copies compare states by their attempts, so this one must have more than the end that it replaces.
            if job.has_copies() {
                job.spare(job.attempt.saturating_add(1));
            }
        });
        self.admit(number);
        self.save(number, now);
    }

    /// Finds the job for an operator's request. It must be accepted.
    pub(super) fn reach(&self, number: JobNumber, task: JobTask) -> Result<&Job, ErrorAnswer> {
        let Some(job) = self.table.get(number) else {
            return Err(refusal(task, ErrorCode::NotFound, "this master has no such job"));
        };
        if job.state == State::Accepting {
            let error = refusal(task, ErrorCode::WrongState, "the job is still being accepted; try again in a moment");
            return Err(ErrorAnswer { retry: true, ..error });
        }
        Ok(job)
    }

    /// The most urgent waiting job of each method, the most urgent first, with its service and method.
    pub fn waiting(&self) -> impl Iterator<Item = (&ServiceName, &ServiceName, JobNumber)> {
        self.lanes.heads().map(|(pair, number)| (self.names.service(pair), self.names.method(pair), number))
    }

    /// Handles a worker's claim that it runs this attempt, after a cut or a restart of this node. Returns whether the
    /// attempt may continue.
    pub fn claim(&mut self, attempt: &Attempt, worker: &ServerId, now: Time) -> bool {
        let Some(number) = self.number(&attempt.job_id) else { return false };
        if self.reinstate(number, attempt.attempt, worker, now) {
            return true;
        }
        let Some(job) = self.table.get(number) else { return false };
        match &job.state {
            State::Running(run) => run.worker == *worker && job.attempt == attempt.attempt,
            _ if self.may_lack_outputs(number, job, attempt.attempt) => {
                if !matches!(job.state, State::Ended(_)) && attempt.attempt < self.first_unused_attempt(number, job) {
                    let why = "its master was restored from a backup, which may lack its files";
                    self.out.log(LogLevel::Warn, format!("job {} starts again: {why}", attempt.job_id));
                    self.table.change(number, |job| job.why = Some(why.into()));
                }
                false
            }
            State::Queued | State::Delayed if job.may_resume(attempt.attempt) => {
                self.resume(number, attempt.attempt, worker, now);
                self.note_change(number);
                true
            }
            _ => false,
        }
    }

    /// Makes a waiting job run an attempt that has begun earlier.
    pub(super) fn resume(&mut self, number: JobNumber, nth: u32, worker: &ServerId, now: Time) {
        self.withdraw(number);
        let due = self.table.change(number, |job| {
            job.record = Record::Stored;
            job.wait = super::past::Wait::Resumed;
            let is_stored = job.doubtful;
            let due = job.run(nth, worker, Moment::at(now));
            if let Some((_, begun)) = self.holds.begun.remove(&number).filter(|(attempt, _)| *attempt == nth)
                && let State::Running(run) = &mut job.state
            {
                run.begun = begun;
                // The time of the stored state tells the next restart how old the attempt is.
                job.noted = is_stored;
            }
            due
        });
        due.map(|due| self.agenda.insert((due, number)));
        self.holds.begins(now);
    }

    /// Handles the result of an attempt. The first result of any attempt wins, even if the attempt was given up before.
    #[inline]
    pub fn finish(&mut self, attempt: &Attempt, worker: &ServerId, outcome: Outcome, now: Time) -> Finish {
        self.finish_as(attempt, worker, outcome, Cause::Other, now)
    }

    /// The same with the cause of a failure.
    #[inline]
    pub fn finish_as(
        &mut self,
        attempt: &Attempt,
        worker: &ServerId,
        outcome: Outcome,
        cause: Cause,
        now: Time,
    ) -> Finish {
        let nth = attempt.attempt;
        let Some(number) = self.ids.place(&attempt.job_id) else { return Finish::Late };
        let Some(job) = self.table.get(number) else { return Finish::Late };
        if matches!(job.state, State::Accepting | State::Ended(_)) || !job.may_have_begun(nth) {
            return Finish::Late;
        }
        if !job.is_run_by(nth, worker) && self.may_lack_outputs(number, job, nth) {
            return Finish::Late;
        }
        if job.doubtful && nth == job.attempt {
            self.resume(number, nth, worker, now);
            return self.finish_as(attempt, worker, outcome, cause, now);
        }
        if job.is_run_by(nth, worker) {
            self.measure(number, worker, &outcome, cause);
        }
        let Some(job) = self.table.get(number) else { return Finish::Late };
        // The last attempt ends the job as NOK, which keeps its output.
        let tries_again = job.options().is_some_and(|options| options.retry_on_exit) && nth < job.limit();
        let (status, result, reason) = match outcome {
            Outcome::Ok(result) => (JobStatus::Ok, Some(result), None),
            Outcome::Failed { detail, result, retry: false } if !tries_again => {
                // The other causes are about the attempt, and mean nothing to a client.
                let is_kept = matches!(
                    cause,
                    Cause::SetupFailed | Cause::Raised | Cause::NoDirectory | Cause::NoDataset | Cause::NoEnvironment
                ) && self.names.service(job.pair).as_str() == "shell";
                (JobStatus::Nok, result, Some((if is_kept { cause } else { Cause::Other }, clipped(detail))))
            }
            Outcome::Failed { detail, result, .. } => {
                let counts = match &job.state {
                    State::Running(_) => job.is_run_by(nth, worker),
                    // A restart may have forgotten that the attempt was begun.
                    _ => nth > job.attempt,
                };
                if !counts {
                    return Finish::Late;
                }
                self.keep_progress(number, result);
                self.fail(number, nth, Failure::Reported(worker), detail, now);
                return Finish::Recorded(number);
            }
        };
        let end = End::new(status, Some(worker.clone()), result);
        let unwanted = (!job.is_run_by(nth, worker)).then_some("another attempt has finished the job");
        let begun = job.attempt.max(nth);
        let pair = job.pair;
        let took = job.last_run(Moment::at(now)).map(|(_, took)| took).unwrap_or_default();
        let is_whole = !job.has_checkpoint();
        let decides = status == JobStatus::Ok && self.names.places_mut(pair).succeeded(worker, took, is_whole, now);
        if status == JobStatus::Ok && self.end_speculation(number) {
            self.names.places_mut(pair).done_by_guests += 1;
        }
        if nth < begun {
            // An earlier attempt may have got other outputs of its predecessors than the last one.
            self.set_seen(number, None, now);
        }
        self.ids.remember(number, attempt.job_id.clone());
        self.end(number, end, begun, reason, unwanted, now);
        if decides {
            self.blame_jobs(pair.work(), std::slice::from_ref(worker), now);
        }
        Finish::Recorded(number)
    }

    /// Reports that an attempt has no result. The job waits again at once, or is buried if that was its last attempt.
    /// Has no effect unless the attempt is running.
    pub fn lost(&mut self, attempt: &Attempt, loss: Loss, reason: &str, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        let runs = |job: &&Job| job.running().is_some_and(|(nth, _)| nth == attempt.attempt);
        let Some(job) = self.table.get(number).filter(runs) else { return };
        let failure = match loss {
            Loss::TimeUp { has_outlasted } => return self.cut_short(number, attempt, has_outlasted, now),
            Loss::HandedBack if job.spared >= MAX_HANDED_BACK => Failure::Overdue,
            Loss::HandedBack | Loss::TakenAway | Loss::Recalled | Loss::Vanished => Failure::TakenAway,
            Loss::Shared | Loss::Alone => Failure::Lost { is_shared: loss == Loss::Shared },
        };
        self.fail(number, attempt.attempt, failure, reason.to_owned(), now);
    }

    /// All jobs with attempts that do not count, each with their number.
    pub fn all_spared(&self) -> impl Iterator<Item = (JobId, u32)> {
        let spared = self.table.after(None, None).filter(|(_, job)| job.spared > 0);
        spared.map(|(number, job)| (self.id(number), job.spared.into()))
    }

    pub fn is_durable(&self) -> bool {
        self.config.durability != Durability::Memory
    }

    pub(super) fn kept_bytes(&self) -> u64 {
        let bytes = |status| self.table.tally(status).bytes;
        bytes(JobStatus::Ok) + bytes(JobStatus::Nok) + bytes(JobStatus::Cancelled) + bytes(JobStatus::Buried)
    }

    /// A new job is durable, so it can be started.
    pub(super) fn accept(&mut self, number: JobNumber, now: Time) {
        let accepted = self.table.change(number, |job| job.state = waits(job.since, now));
        if accepted.is_some() {
            self.admit(number);
            self.out.notice(Notice::Accepted(number));
        }
    }

    /// Adds a job to the index for its state.
    pub(super) fn admit(&mut self, number: JobNumber) {
        if self.after.is_in_use() {
            self.hold_at_gate(number);
        }
        if let Some(job) = self.table.get(number) {
            enter(&mut self.lanes, &mut self.agenda, &mut self.retention, number, job);
            if job.pair.reach() != Reach::Anywhere {
                self.reviews.ask_for(job.pair.work());
            }
        }
    }

    /// Removes a job from the index for its state. The caller must change its state.
    pub(super) fn withdraw(&mut self, number: JobNumber) {
        let Some(job) = self.table.get(number) else { return };
        match &job.state {
            State::Queued => self.lanes.remove(job.pair, job.priority, job.since, number),
            State::Delayed => {
                self.agenda.remove(&(job.since, number));
                self.holds.remove(number);
                self.take_from_gate(number);
                if let Some((since, _)) = self.copied.parked.remove(&number) {
                    self.table.change_writes(number, |job| job.since = since);
                }
            }
            State::Running(run) => _ = self.agenda.remove(&(run.due, number)),
            State::Ended(_) => self.retention.remove(job.shelf(), job.since, number),
            State::Accepting => {}
        }
    }

    #[inline]
    pub(super) fn open_lane(&mut self, pair: Pair) {
        self.lanes.open(pair, self.names.service(pair), self.names.method(pair));
        let places = self.names.places_mut(pair);
        places.open += 1;
        // Pauses end only in a review, and work without jobs has none.
        if places.has_failures && places.open == 1 {
            self.reviews.ask_for(pair.work());
        }
    }

    #[inline]
    pub(super) fn close_lane(&mut self, pair: Pair) {
        self.names.places_mut(pair).open -= 1;
        self.lanes.close(pair, self.names.service(pair));
    }

    /// Ends a job. `attempt`: how many attempts were begun. `why`: the reason if it is not OK. `unwanted`: why a
    /// running attempt is to be stopped; `None` if its worker knows.
    pub(super) fn end(
        &mut self,
        number: JobNumber,
        mut end: End,
        attempt: u32,
        why: Option<(Cause, Box<str>)>,
        unwanted: Option<&str>,
        now: Time,
    ) {
        self.end_speculation(number);
        self.withdraw(number);
        if let Some(reason) = unwanted
            && let Some((attempt, worker)) = self.table.get(number).and_then(Job::running)
        {
            let attempt = Attempt { job_id: self.id(number), attempt };
            let worker = worker.clone();
            self.out.notice(Notice::Unwanted { attempt, worker, reason: reason.to_owned() });
            self.note_span(number, AttemptState::Cancelled, now);
        }

        let is_durable = self.is_durable();
        let change = |job: &mut Job| {
            if is_durable {
                end.shown = job.shown().unwrap_or(JobStatus::Queued);
            }
            let was_open = !matches!(job.state, State::Ended(_));
            job.end(end, attempt, why, Moment::at(now));
            (was_open, job.pair, job.shelf())
        };
        let Some((was_open, pair, shelf)) = self.table.change(number, change) else { return };
        if was_open {
            self.close_lane(pair);
        }
        self.retention.insert(shelf, Moment::at(now), number);
        self.save(number, now);
    }

    /// Handles the failure of attempt `nth`: the job is tried again, at once or after a pause, or it is buried.
    pub(super) fn fail(&mut self, number: JobNumber, nth: u32, failure: Failure<'_>, why: String, now: Time) {
        let state = match failure {
            Failure::Reported(_) | Failure::Overdue | Failure::OfPlace => AttemptState::Failed,
            Failure::Lost { .. } => AttemptState::Lost,
            Failure::TakenAway => AttemptState::Recalled,
        };
        self.note_span(number, state, now);
        let is_excused = matches!(failure, Failure::Lost { .. }) && self.excuse_loss(number);
        self.end_speculation(number);
        let Some(job) = self.table.get(number) else { return };
        let taken = matches!(failure, Failure::TakenAway | Failure::OfPlace);
        let is_repetition = job.pair.reach() == Reach::Undecided;
        let limit = job.limit();
        // Only an attempt that has run alone shows that the job is to blame.
        let is_spared = taken || is_excused || nth >= limit && failure == Failure::Lost { is_shared: true };
        let last = nth >= limit && !is_spared;
        let worker: Option<ServerId> = match (&job.state, failure) {
            (State::Running(run), _) => Some(run.worker.clone()),
            (_, Failure::Reported(worker)) => Some(worker.clone()),
            _ => None,
        };
        let lost = matches!(failure, Failure::Lost { .. });
        let pause = if lost || taken { Duration::ZERO } else { job.pause(self.config.retry_pause, nth) };
        let next = match (last, is_spared) {
            (true, _) => "it was the last".to_owned(),
            (_, true) => "it waits again with all its attempts".to_owned(),
            _ => format!("again in {} s", Seconds(pause)),
        };
        let text = format!(
            "attempt {nth} of {limit} at job {} ({}) failed on worker {}: {}; {next}",
            self.id(number),
            self.names.task(job.pair),
            worker.as_ref().map_or("unknown", ServerId::as_str),
            quote(&why, MAX_QUOTE),
        );
        self.out.log(LogLevel::Debug, text);
        if last {
            // The numbers that a restore has skipped were no attempts.
            let skipped = self.first_unused_attempt(number, job).next_multiple_of(job.attempts);
            let counted = job.counted(nth).saturating_sub(skipped).max(1);
            let attempts = if counted == 1 { "1 attempt".to_owned() } else { format!("{counted} attempts") };
            // One lost worker says nothing about the job.
            let blame = if lost && job.losses > 0 {
                "its worker went down while it ran nothing else, so the job may have killed it: "
            } else {
                ""
            };
            let reason = Some((Cause::Other, clipped(format!("{attempts} failed; the last: {blame}{why}"))));
            let end = End::new(JobStatus::Buried, worker, None);
            return self.end(number, end, nth, reason, None, now);
        }
        self.withdraw(number);
        self.table.change(number, |job| {
            job.attempt = nth;
            job.forget_start();
            if is_spared {
                job.spare(nth);
            }
            job.losses = match failure {
                Failure::Lost { .. } => job.losses.saturating_add(u8::from(!is_excused)),
                Failure::Reported(_) | Failure::OfPlace => 0,
                Failure::Overdue | Failure::TakenAway => job.losses,
            };
            job.why = Some(clipped(why));
            job.resumable = lost;
            job.state = State::Queued;
            if !lost && !taken {
                job.since = Moment::at(now).after(pause);
            }
            if !pause.is_zero() {
                job.state = State::Delayed;
            }
        });
        self.admit(number);
        if is_repetition {
            self.set_reach(number, Reach::Anywhere);
        }
        self.save(number, now);
    }

    /// Removes a job in any state from all tables, but not from the disk. `reason`: why its attempt is stopped.
    pub(super) fn take_out(&mut self, number: JobNumber, reason: &str) -> Option<Box<Job>> {
        let running = self.table.get(number).and_then(Job::running).map(|(nth, worker)| (nth, worker.clone()));
        if let Some((attempt, worker)) = running {
            let attempt = Attempt { job_id: self.id(number), attempt };
            self.out.notice(Notice::Unwanted { attempt, worker, reason: reason.to_owned() });
        }
        self.end_speculation(number);
        self.withdraw(number);
        let job = self.drop_job(number)?;
        if !matches!(job.state, State::Ended(_)) {
            self.close_lane(job.pair);
        }
        self.names.give_back(job.pair);
        self.out.notice(Notice::Settled(number));
        Some(job)
    }

    /// Removes a job from the table and the keys. It must be in no other index. The caller gives back its names.
    #[inline]
    pub(super) fn drop_job(&mut self, number: JobNumber) -> Option<Box<Job>> {
        self.tell_gates(number, true);
        let job = self.table.remove(number)?;
        self.batches.remove(number, &job);
        match job.shown() {
            Some(JobStatus::Ok) => self.forgotten.0 += 1,
            Some(JobStatus::Nok | JobStatus::Buried) => self.forgotten.1 += 1,
            _ => {}
        }
        if let Some(key) = &job.key
            && self.keys.get(key) == Some(&number)
        {
            self.keys.remove(key);
        }
        if job.has_copies() {
            self.ids.remove_alias(number);
            self.copied.changed.push(number);
        }
        for set in job.options().into_iter().flat_map(|options| options.files.iter().chain(&options.variables)) {
            self.out.notice(Notice::FilesUnused(set.clone()));
        }
        Some(job)
    }
}

/// The state of an accepted job.
pub(super) fn waits(since: Moment, now: Time) -> State {
    if since > Moment::at(now) { State::Delayed } else { State::Queued }
}

/// Adds a job to the index for its state.
#[inline]
pub(super) fn enter(
    lanes: &mut Lanes,
    agenda: &mut RingSet<(Moment, JobNumber)>,
    retention: &mut Retention,
    number: JobNumber,
    job: &Job,
) {
    match &job.state {
        State::Queued => lanes.insert(job.pair, job.priority, job.since, number),
        State::Delayed => _ = agenda.insert((job.since, number)),
        State::Ended(_) => retention.insert(job.shelf(), job.since, number),
        State::Accepting | State::Running(_) => {}
    }
}

pub(super) fn refusal(task: JobTask, code: ErrorCode, detail: impl Into<String>) -> ErrorAnswer {
    ErrorAnswer::new(task.as_str(), code, detail)
}

pub(super) fn unstored(reason: &str) -> String {
    format!("the disk refuses to write: {}; nothing was accepted", quote(reason, MAX_QUOTE))
}

pub(super) fn wrong_state(task: JobTask, job: &Job, expected: &str) -> ErrorAnswer {
    let status = job.status().map_or("being accepted", JobStatus::as_str);
    refusal(task, ErrorCode::WrongState, format!("the job is {status}; expected {expected}"))
}

impl StateMachine for Queue {
    type Notice = Notice;
    const RUNS_WHILE_STOPPING: bool = true;

    fn deadline(&self) -> Option<Time> {
        let agenda = self.agenda.first().map(|(due, _)| due.time());
        let retention = self.retention.deadline(&self.config, self.kept_bytes());
        let disk = earlier(self.disk.deadline(), self.notes_due());
        earlier(earlier(agenda, retention), earlier(disk, earlier(self.reviews.due, self.speculation.due)))
    }

    fn tick(&mut self, now: Time) {
        for _ in 0..TICK_BATCH {
            let Some((due, number)) = self.agenda.first().copied().filter(|(due, _)| *due <= Moment::at(now)) else {
                break;
            };
            if self.replace_guest(number, now) {
                continue;
            }
            let Some(job) = self.table.get(number) else { break };
            let nth = job.attempt;
            let timeout = job.timeout();
            match &job.state {
                State::Running(_) if self.fetches_away(number) => self.take_back(number, now),
                State::Running(run) => {
                    let reason = format!("no answer within {} s (--job-timeout)", Seconds(timeout));
                    let attempt = Attempt { job_id: self.id(number), attempt: nth };
                    let worker = run.worker.clone();
                    self.out.notice(Notice::Unwanted { attempt, worker, reason: reason.clone() });
                    self.fail(number, nth, Failure::Overdue, reason, now);
                }
                _ if self.holds.has(number) => {
                    self.release(number, None, now);
                }
                _ => {
                    self.agenda.remove(&(due, number));
                    self.table.change(number, |job| job.state = State::Queued);
                    self.admit(number);
                }
            }
        }
        self.reviews.is_wanted |= self.reviews.due.take_if(|due| *due <= now).is_some();
        self.speculation.due.take_if(|due| *due <= now);
        self.forget_old(now);
        self.flush(now);
        self.note_runs(now);
        if self.disk.becomes_slow(now)
            && let Some(detail) = self.disk_trouble(now)
        {
            self.out.event(EventKind::StoreSlow, None, detail);
        }
    }

    fn excuse(&mut self, lost: Duration, _now: Time) {
        self.disk.excuse(lost);
    }

    fn check_invariants(&self) {
        self.check_tables();
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}
