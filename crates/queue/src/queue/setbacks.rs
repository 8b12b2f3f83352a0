//! Decides whether a failure belongs to the job or to its worker, and where the job may run next.
//!
//! Only the job's own failures use up attempts. After any other, the job waits in a lane with another [`Reach`], so
//! that it holds up no job behind it. `places` says which workers each lane may use.
//!
//! An *undecided* job keeps the outcome of its attempt. If no other worker does better, it ends with that outcome
//! without a second start. After a restart of this master it simply runs again.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::attempts::{Filter, Loss, Reach};
use mutirao_state_machine::refusals::last_error;
use mutirao_state_machine::{JobNumber, LogLevel, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Backoff, Seconds, Time};
use mutirao_wire::timeline::AttemptState;
use mutirao_wire::{Attempt, FailingWorker, JobStatus, ServerId};

use super::Finish;
use super::job::{End, Job, State, clipped};
use super::moment::Moment;
use super::names::{Pair, WorkId};
use super::places::{Fault, Prospects, Site};
use super::state_machine::{Failure, Queue};

/// The time between two reviews, while workers pause or jobs are kept from some of them.
pub(super) const REVIEW_EVERY: Duration = Duration::from_millis(250);

/// A job stays at home once this many lenders have vanished with it.
const MAX_VANISHED: u8 = 3;

/// A job stays at home once it was recalled this often. If it cannot run there, it pauses.
const MAX_RECALLS: u8 = 2;
const RECALL_PAUSES: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(3600));

/// What has happened to a job through no clear fault of its own. It is not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Setbacks {
    /// Its last undecided failure. The result is kept as the job's progress.
    doubt: Option<Doubt>,
    /// How many of its failures on own workers were undecided.
    doubts: u32,
    vanished: u8,
    recalls: u8,
    pub(super) absences: super::absences::Absences,
    /// The attempt that was allowed to start after its files had arrived.
    pub(super) started: u32,
    pub(super) was_taken_over: bool,
    pub(super) more_room: Option<super::footprint::MoreRoom>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Doubt {
    attempt: u32,
    worker: ServerId,
    took: Duration,
    cause: Cause,
    detail: String,
    retry: bool,
}

/// When [`Queue::review`] has to run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reviews {
    /// The kinds of work that it looks at.
    works: SortedSet<WorkId>,
    pub(super) due: Option<Time>,
    pub(super) is_wanted: bool,
    pub(super) links: super::slow_links::SlowLinks,
}

impl Reviews {
    pub(super) fn ask_for(&mut self, work: WorkId) {
        self.works.insert(work);
        self.is_wanted = true;
    }
}

/// Who else could run the jobs of a lane, busy or not.
#[derive(Clone, Debug, Default)]
pub struct Others {
    /// The workers that belong to this master.
    pub own: Vec<ServerId>,
    /// Whether other masters may have any.
    pub may_borrow: bool,
}

impl Job {
    pub(super) fn setbacks(&self) -> Option<&Setbacks> {
        self.rare.as_ref()?.setbacks.as_deref()
    }

    pub(super) fn setbacks_mut(&mut self) -> &mut Setbacks {
        self.rare.get_or_insert_default().setbacks.get_or_insert_default()
    }

    fn doubt(&self) -> Option<&Doubt> {
        self.setbacks()?.doubt.as_ref()
    }
}

impl Queue {
    /// Which workers may get the jobs of a pair. `None`: all.
    #[inline]
    pub fn filter_of(&self, pair: Pair) -> Option<Filter<'_>> {
        let places = self.names.places(pair);
        let is_selective = places.has_failures || !places.deliveries.withheld_from.is_empty();
        is_selective.then(|| Filter { admission: places, reach: pair.reach() })
    }

    /// Reports that a job has just been started on this worker.
    #[inline]
    pub fn placed(&mut self, pair: Pair, worker: &ServerId, is_borrowed: impl FnOnce() -> bool) {
        if pair.reach() == Reach::Undecided {
            self.names.places_mut(pair).repeats(worker, is_borrowed());
        }
    }

    /// Like [`Queue::finish`] for an attempt that has failed, which may be the fault of its worker.
    pub fn failed(
        &mut self,
        attempt: &Attempt,
        site: &Site<'_>,
        outcome: Outcome,
        cause: Cause,
        others: &Others,
        now: Time,
    ) -> Finish {
        if self.replace_attempt(attempt, now) {
            return Finish::Late;
        }
        let nth = attempt.attempt;
        let found = self.number(&attempt.job_id).and_then(|number| Some((number, self.table.get(number)?)));
        let (Some((number, job)), Outcome::Failed { detail, result, retry }) = (found, &outcome) else {
            return self.finish_as(attempt, site.worker, outcome, cause, now);
        };
        if !job.is_run_by(nth, site.worker) {
            // A worker repeats its report if the acknowledgement is lost.
            let is_repeated = job.doubt().is_some_and(|doubt| nth <= doubt.attempt);
            return if is_repeated { Finish::Late } else { self.finish_as(attempt, site.worker, outcome, cause, now) };
        }
        let pair = job.pair;
        let is_borrowed = site.owner.is_some();
        let is_command = self.names.service(pair).as_str() == "shell";
        // A batch finds the workers that have its directory by comparing them, which takes further attempts.
        let seeks_directory = cause == Cause::NoDirectory && (self.names.places(pair).is_loose || job.attempts == 1);
        if is_command && (seeks_directory || matches!(cause, Cause::NoDataset | Cause::NoEnvironment)) {
            let lacking = self.names.places_mut(pair).unseen.note(&job.params(), site.worker, now);
            if !self.may_work_elsewhere(pair, site, others, Fault::Dataset, &|worker| lacking.contains(worker)) {
                return self.finish_as(attempt, site.worker, outcome, cause, now);
            }
            self.unfit(attempt, site, cause, detail, now);
            return Finish::Recorded(number);
        }
        if is_command {
            if cause == Cause::SetupFailed && self.setup_may_work_elsewhere(pair, site, others) {
                self.unfit(attempt, site, cause, &last_error(detail, result.as_ref()), now);
                return Finish::Recorded(number);
            }
            if matches!(cause, Cause::SetupFailed | Cause::Raised) {
                return self.finish_as(attempt, site.worker, outcome, cause, now);
            }
        }
        let places = self.names.places(pair);
        let is_compared = places.is_batch || places.is_loose && is_borrowed && !*retry && !others.own.is_empty();
        let took = job.last_run(Moment::at(now)).map(|(_, took)| took).unwrap_or_default();
        let may_be_the_worker = match (is_command, *retry) {
            // A full worker is not a broken one.
            _ if cause == Cause::OutOfMemory => false,
            _ if is_compared && is_borrowed => true,
            // Its time is over.
            (_, true) if took >= job.timeout() => false,
            (true, false) => is_compared,
            (_, retry) => retry,
        };
        let has_others = others.may_borrow || others.own.iter().any(|other| other != site.worker);
        let doubts = job.setbacks().map_or(0, |it| it.doubts);
        let may_repeat = job.attempts > 1 && (is_borrowed || doubts + 1 < job.attempts);
        let failed_before_on = job.doubt().filter(|it| it.attempt + 1 == nth).map(|it| it.worker.clone());
        if may_be_the_worker && has_others {
            let error = last_error(detail, result.as_ref());
            self.note_failure(pair, site, (Fault::Unclear, &error), took, now);
            let places = self.names.places_mut(pair);
            if places.proof(site.worker).is_some() {
                failed_before_on.iter().for_each(|worker| places.acquit(worker));
            } else if is_compared && may_repeat {
                places.doubt(site.worker);
                let worker = site.worker.clone();
                let doubt = Doubt { attempt: nth, worker, took, cause, detail: detail.clone(), retry: *retry };
                self.table.change(number, |job| {
                    job.rare.get_or_insert_default().progress = result.clone().map(|result| (nth, result));
                    job.setbacks_mut().doubt = Some(doubt);
                    job.setbacks_mut().doubts += u32::from(!is_borrowed);
                });
                self.fail(number, nth, Failure::OfPlace, format!("on worker {}: {error}", site.label()), now);
                self.set_reach(number, Reach::Undecided);
                return Finish::Recorded(number);
            }
        }
        // Only a run at home shows whether the confinement was the cause.
        if is_borrowed && may_repeat && is_command && cause == Cause::Confined && self.has_home(pair, others) {
            let error = last_error(detail, result.as_ref());
            self.fail(number, nth, Failure::OfPlace, format!("on worker {}: {error}", site.label()), now);
            self.set_reach(number, Reach::Home);
            return Finish::Recorded(number);
        }
        let finish = self.finish_as(attempt, site.worker, outcome, cause, now);
        if is_borrowed {
            self.keep_last_attempt_at_home(number, others);
        }
        finish
    }

    /// Discards a guest's success that the sandbox may have changed, and queues the job for its own lab. The attempt does
    /// not count. `None`: the job cannot be rerun, and nothing has changed.
    pub fn rerun_at_home(
        &mut self,
        attempt: &Attempt,
        site: &Site<'_>,
        why: &str,
        others: &Others,
        now: Time,
    ) -> Option<Finish> {
        let number = self.number(&attempt.job_id)?;
        let job = self.table.get(number)?;
        let pair = job.pair;
        if job.attempts <= 1 || self.names.service(pair).as_str() != "shell" || !self.has_home(pair, others) {
            return None;
        }
        if !job.is_run_by(attempt.attempt, site.worker) || self.replace_attempt(attempt, now) {
            return Some(Finish::Late);
        }
        let error = last_error(why, None);
        self.note_failure(pair, site, (Fault::Unclear, &error), self.age_of(attempt, now), now);
        self.fail(number, attempt.attempt, Failure::OfPlace, format!("on worker {}: {error}", site.label()), now);
        self.set_reach(number, Reach::Home);
        Some(Finish::Recorded(number))
    }

    /// Whether a job whose setup has failed on a worker should wait for another one. If not, it ends with that failure.
    fn setup_may_work_elsewhere(&self, pair: Pair, site: &Site<'_>, others: &Others) -> bool {
        let places = self.names.places(pair);
        let has_failed = |worker: &ServerId| places.trouble(worker).is_some_and(|it| it.fault == Fault::Setup);
        self.may_work_elsewhere(pair, site, others, Fault::Setup, &has_failed)
    }

    /// Whether there may be a worker on which a job would not have this fault.
    fn may_work_elsewhere(
        &self,
        pair: Pair,
        site: &Site<'_>,
        others: &Others,
        fault: Fault,
        has_failed: &dyn Fn(&ServerId) -> bool,
    ) -> bool {
        let places = self.names.places(pair);
        let is_hope = |worker: &ServerId| worker != site.worker && !has_failed(worker);
        let runs_elsewhere = || {
            let running = self.table.after(None, Some(JobStatus::Running));
            let mut same = running.filter(|(_, job)| job.pair.work() == pair.work());
            same.any(|(_, job)| matches!(&job.state, State::Running(run) if is_hope(&run.worker)))
        };
        // The first pause of a worker gives the lenders time to offer others.
        let is_early = places.trouble(site.worker).is_none_or(|it| it.fault != fault || it.paused_until.is_some());
        others.own.iter().any(is_hope)
            || others.may_borrow && (is_early || places.proved().any(is_hope) || runs_elsewhere())
    }

    /// Reports that a worker could not start an attempt for want of something. The attempt does not count.
    pub fn unfit(&mut self, attempt: &Attempt, site: &Site<'_>, cause: Cause, detail: &str, now: Time) {
        if self.replace_attempt(attempt, now) {
            return;
        }
        let Some(number) = self.number(&attempt.job_id) else { return };
        let Some(job) = self.table.get(number).filter(|job| job.is_run_by(attempt.attempt, site.worker)) else {
            return;
        };
        let fault = match cause {
            Cause::DiskFull => Fault::Full,
            Cause::SetupFailed => Fault::Setup,
            Cause::NoDirectory | Cause::NoDataset | Cause::NoEnvironment => Fault::Dataset,
            _ => Fault::Unfit,
        };
        let error = last_error(detail, None);
        self.note_failure(job.pair, site, (fault, &error), Duration::ZERO, now);
        let why = format!("{} handed it back, which does not count: {error}", site.label());
        self.fail(number, attempt.attempt, Failure::TakenAway, why, now);
        self.set_reach(number, Reach::Unstarted);
    }

    fn note_failure(&mut self, pair: Pair, site: &Site<'_>, failure: (Fault, &str), took: Duration, now: Time) {
        let reach = pair.reach();
        self.reviews.ask_for(pair.work());
        if self.names.places_mut(pair).failed(site, failure, reach, took, now) {
            let text =
                format!("{} gets no more jobs of {} for now: {}", site.label(), self.names.describe(pair), failure.1);
            self.out.log_limited(LogLevel::Info, "workers that are avoided", format!("worker {text}"));
            self.out.decision(site.worker, text);
        }
    }

    /// Like [`Queue::lost`] for an attempt on a borrowed slot. A job that is lost there again and again stays at home.
    pub fn lost_away(&mut self, attempt: &Attempt, loss: Loss, reason: &str, others: &Others, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        if self.running_at(number).is_none_or(|(nth, _)| nth != attempt.attempt) {
            return;
        }
        if matches!(loss, Loss::Vanished | Loss::Shared | Loss::Alone) {
            self.note_absent(number, now);
        }
        if self.replace_guest(number, now) {
            return;
        }
        let has_vanished = loss == Loss::Vanished && !self.excuse_loss(number);
        let Some(job) = self.table.get(number) else { return };
        let has_home = self.has_home(job.pair, others);
        // Such an attempt has done nothing yet, so it has lost no work and harmed no machine.
        let has_begun = !self.is_fetching(number);
        let loses_work = has_begun && !job.has_checkpoint();
        let mut count = |counter: fn(&mut Setbacks) -> &mut u8| {
            let counted = self.table.change(number, |job| {
                let counter = counter(job.setbacks_mut());
                *counter = counter.saturating_add(1);
                *counter
            });
            counted.unwrap_or(0)
        };
        let vanished = if has_vanished && has_begun { count(|it| &mut it.vanished) } else { 0 };
        let recalls = if loss == Loss::Recalled && loses_work { count(|it| &mut it.recalls) } else { 0 };
        if vanished >= MAX_VANISHED && !has_home {
            self.note_span(number, AttemptState::Lost, now);
            let why = format!(
                "{vanished} lenders have vanished while they ran it, and no worker of this master can run it; the last \
                 time: {reason}"
            );
            let end = End::new(JobStatus::Buried, None, None);
            return self.end(number, end, attempt.attempt, Some((Cause::Other, clipped(why))), None, now);
        }
        self.lost(attempt, loss, reason, now);
        if has_home && (vanished >= MAX_VANISHED || recalls >= MAX_RECALLS) {
            self.set_reach(number, Reach::Home);
        } else if let Some(earlier) = recalls.checked_sub(MAX_RECALLS) {
            self.withdraw(number);
            self.table.change(number, |job| {
                job.state = State::Delayed;
                job.since = Moment::at(now).after(RECALL_PAUSES.pause(earlier.into()));
                job.why = Some(clipped(format!("it was recalled {recalls} times, and has no --checkpoint: {reason}")));
            });
            self.admit(number);
        } else if matches!(loss, Loss::Shared | Loss::Alone) && self.table.get(number).is_some_and(|job| job.losses > 0)
        {
            self.keep_last_attempt_at_home(number, others);
        }
    }

    /// Counts a move of a starved job that cannot run at home. Returns false once it has to stay, because all lenders
    /// may be busy.
    pub fn may_try_another_lender(&mut self, number: JobNumber) -> bool {
        let count = |job: &mut Job| {
            let recalls = &mut job.setbacks_mut().recalls;
            let may_move = *recalls < MAX_RECALLS;
            *recalls += u8::from(may_move);
            may_move
        };
        self.table.change(number, count).unwrap_or(false)
    }

    fn has_home(&self, pair: Pair, others: &Others) -> bool {
        let places = self.names.places(pair);
        others.own.iter().any(|worker| places.trouble(worker).is_none_or(|it| !it.is_avoided))
    }

    /// Helpers must not use up all attempts of a job that would succeed at home.
    fn keep_last_attempt_at_home(&mut self, number: JobNumber, others: &Others) {
        let is_last = |job: &Job| job.attempt.saturating_add(1) >= job.limit() && self.has_home(job.pair, others);
        if self.table.get(number).is_some_and(is_last) {
            self.set_reach(number, Reach::Home);
        }
    }

    /// Moves a job that waits to the lane with this reach. Any other job stays as it is.
    pub(super) fn set_reach(&mut self, number: JobNumber, reach: Reach) {
        let Some(job) = self.table.get(number).filter(|job| matches!(job.state, State::Queued | State::Delayed)) else {
            return;
        };
        let old = job.pair;
        if old.reach() == reach {
            return;
        }
        let place = (job.state == State::Queued).then_some((job.priority, job.since));
        let new = old.work().pair(reach);
        self.open_lane(new);
        if let Some((priority, since)) = place {
            self.lanes.remove(old, priority, since, number);
            self.lanes.insert(new, priority, since, number);
        }
        self.table.change(number, |job| job.pair = new);
        self.close_lane(old);
        self.reviews.ask_for(new.work());
    }

    /// Whether the node must call [`Queue::review`] once it has started all jobs that it can.
    #[inline]
    pub fn wants_review(&self) -> bool {
        self.reviews.is_wanted
    }

    /// Ends pauses, and decides the failures that no other worker will. Afterwards more jobs may be able to start.
    pub fn review(&mut self, others_of: &dyn Fn(&Queue, Pair) -> Others, now: Time) {
        let works = std::mem::take(&mut self.reviews.works);
        let mut running: SortedMap<WorkId, SortedMap<ServerId, Duration>> = SortedMap::new();
        for (number, job) in self.table.after(None, Some(JobStatus::Running)) {
            let work = job.pair.work();
            if let State::Running(run) = &job.state
                && works.contains(&work)
            {
                let age = if self.is_fetching(number) { Duration::ZERO } else { Moment::at(now).since(run.begun) };
                let oldest = running.entry(work).or_default().entry(run.worker.clone()).or_default();
                *oldest = age.max(*oldest);
            }
        }
        for work in works {
            if self.review_work(work, &running.remove(&work).unwrap_or_default(), others_of, now) {
                self.reviews.works.insert(work);
            }
        }
        self.reviews.is_wanted = false;
        self.reviews.due = (!self.reviews.works.is_empty()).then_some(now + REVIEW_EVERY);
    }

    /// Returns whether this work has to be reviewed again.
    fn review_work(
        &mut self,
        work: WorkId,
        running: &SortedMap<ServerId, Duration>,
        others_of: &dyn Fn(&Queue, Pair) -> Others,
        now: Time,
    ) -> bool {
        if !self.names.is_open(work) {
            return false;
        }
        let pair = work.pair(Reach::Anywhere);
        let others = others_of(self, pair);
        // A copy from another master, or an operator, may have changed a job since its failure.
        let mut has_undecided = false;
        while !has_undecided && let [first] = self.waiting_with(work, Reach::Undecided, 1)[..] {
            let doubt = self.table.get(first).and_then(|job| job.doubt().filter(|it| it.attempt == job.attempt));
            match doubt.map(|it| it.worker.clone()).filter(|worker| self.names.places(pair).trouble(worker).is_some()) {
                Some(worker) => {
                    self.names.places_mut(pair).doubt(&worker);
                    has_undecided = true;
                }
                None => self.set_reach(first, Reach::Anywhere),
            }
        }
        let places = self.names.places_mut(pair);
        let is_pending = places.end_pauses(now);
        let prospects = Prospects { running, own: &others.own, may_borrow: others.may_borrow, has_undecided };
        let excused = places.review(&prospects, now);
        if !self.has_home(pair, &others) {
            for number in self.waiting_with(work, Reach::Home, usize::MAX) {
                self.set_reach(number, Reach::Anywhere);
            }
        }
        self.blame_jobs(work, &excused, now);
        is_pending || !self.waiting_with(work, Reach::Home, 1).is_empty()
    }

    fn waiting_with(&self, work: WorkId, reach: Reach, most: usize) -> Vec<JobNumber> {
        self.lanes.firsts(work.pair(reach), most)
    }

    /// Lets the undecided failures on these workers count as those of their jobs.
    pub(super) fn blame_jobs(&mut self, work: WorkId, workers: &[ServerId], now: Time) {
        for number in self.waiting_with(work, Reach::Undecided, if workers.is_empty() { 0 } else { usize::MAX }) {
            let taken = self.table.change(number, |job| {
                let doubt = job.doubt().filter(|it| it.attempt == job.attempt && workers.contains(&it.worker))?.clone();
                // So the attempt counts again when it is resumed.
                job.doubtful = true;
                job.why = None;
                Some((doubt, job.rare.as_mut()?.progress.take().map(|(_, result)| result)))
            });
            let Some((Doubt { attempt, worker, took, cause, detail, retry }, result)) = taken.flatten() else {
                continue;
            };
            self.resume(number, attempt, &worker, now);
            self.table.change_writes(number, |job| {
                if let State::Running(run) = &mut job.state {
                    run.begun = Moment::at(now).before(took);
                }
            });
            let attempt = Attempt { job_id: self.id(number), attempt };
            self.finish_as(&attempt, &worker, Outcome::Failed { detail, result, retry }, cause, now);
        }
    }

    /// Lets a worker try all work again.
    pub fn resume_worker(&mut self, worker: &ServerId) {
        for pair in Vec::from_iter(self.names.with_failures()) {
            if self.names.places_mut(pair).resume(worker) {
                self.reviews.ask_for(pair.work());
            }
        }
    }

    /// The workers on which some work fails that may succeed elsewhere, once for each kind of work.
    pub fn failing_workers(&self, now: Time) -> impl Iterator<Item = FailingWorker> {
        self.names.with_failures().flat_map(move |pair| self.failing_for(pair, now))
    }

    /// The same for the work of one pair.
    pub fn failing_for(&self, pair: Pair, now: Time) -> impl Iterator<Item = FailingWorker> {
        let places = self.names.places(pair);
        places.broken(now).map(move |(worker, trouble)| {
            let verb = if trouble.fault == Fault::Unclear { "failed" } else { "could not start" };
            let jobs = if trouble.streak == 1 { "1 job".to_owned() } else { format!("{} jobs", trouble.streak) };
            let work = self.names.describe(pair);
            let rest = trouble.paused_until.filter(|until| places.open > 0 && *until > now);
            let pause = rest.map(|until| format!(", and gets no more such jobs for {} s", Seconds(until.since(now))));
            let pause = pause.unwrap_or_default();
            let reason = format!("worker {} {verb} {jobs} of {work}{pause}: {}", trouble.label, trouble.error);
            FailingWorker { worker: worker.clone(), name: trouble.name.clone(), reason }
        })
    }

    /// Why another worker like these would be of no use to the jobs of a pair. A failure that may be the jobs' own
    /// counts only if a present worker can decide that, because they would otherwise wait for ever.
    pub fn why_futile(&self, pair: Pair, workers: &[ServerId], has_worker: impl FnOnce() -> bool) -> Option<String> {
        let places = self.names.places(pair);
        let trouble = places.common_trouble(workers)?;
        let applies = places.is_batch || pair.reach() == Reach::Unstarted;
        (applies && (trouble.fault != Fault::Unclear || has_worker()))
            .then(|| format!("the jobs of {} fail there: {}", self.names.describe(pair), trouble.error))
    }

    /// Whether jobs wait or run for whose files some worker has no room.
    pub fn has_full_worker(&self, now: Time) -> bool {
        let mut open = self.names.with_failures().map(|pair| self.names.places(pair)).filter(|places| places.open > 0);
        open.any(|places| places.broken(now).any(|(_, trouble)| trouble.fault == Fault::Full))
    }
}
