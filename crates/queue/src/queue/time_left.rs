//! Jobs whose workers have ended while they ran. Such attempts do not count, but the job then asks for more time, and in
//! the end for a worker without an end. Each [`TimeNeed`] has its own lane, so no job holds up one that needs less.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, spoken};
use mutirao_wire::time_left::{CutShort, TimeNeed};
use mutirao_wire::{Attempt, JobStatus, Json, StoredOptions};

use super::job::{End, Job, State};
use super::names::Pair;
use super::setbacks::Others;
use super::state_machine::{Failure, Queue};

/// What the user of a job is told when no worker with an end will start it.
pub const AFTER_OUTLASTING: &str = "it has outlasted two allocations, and is not started in a third. Let it save its \
    progress in a --checkpoint, split it, or submit it again when workers have more time";

/// How many successes the usual duration is taken from.
const RECENT: usize = 5;

/// How long the last successful jobs of one kind of work took, in whole seconds. Nothing is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Durations {
    recent: Vec<u64>,
    /// Their median, so that one outlier leaves no worker idle.
    usual: Duration,
}

impl Durations {
    #[inline]
    pub(super) fn add(&mut self, took: Duration) {
        if took.as_secs() == 0 && self.recent.is_empty() {
            return;
        }
        self.recent.insert(0, took.as_secs());
        self.recent.truncate(RECENT);
        let mut sorted = self.recent.clone();
        sorted.sort_unstable();
        let median = sorted[sorted.len() / 2];
        // The extra second makes up for the rounding. Jobs below a second lose too little to be held back.
        self.usual = Duration::from_secs(if median == 0 { 0 } else { median + 1 });
    }
}

impl Job {
    fn cut_short(&self) -> Option<CutShort> {
        self.rare.as_ref()?.stored.cut_short
    }
}

impl Queue {
    /// How much time the jobs of a pair that is in use need.
    #[inline]
    pub fn time_of(&self, pair: Pair) -> TimeNeed {
        let places = self.names.places(pair);
        let usual = if places.is_batch { places.durations.usual } else { Duration::ZERO };
        TimeNeed { usual, ..self.names.time(pair) }
    }

    /// The same for one job of that pair. With a checkpoint it can use any rest of time.
    #[inline]
    pub fn time_of_job(&self, pair: Pair, number: JobNumber) -> TimeNeed {
        let need = self.time_of(pair);
        let is_resumable = !need.usual.is_zero() && self.table.get(number).is_some_and(Job::has_checkpoint);
        if is_resumable { self.names.time(pair) } else { need }
    }

    #[inline]
    pub(super) fn time_need(&self, timeout: Duration, params: &Json, stored: Option<&StoredOptions>) -> TimeNeed {
        let is_stated = timeout != self.config.job_timeout || stored.is_some_and(|stored| stored.is_limit_stated);
        TimeNeed::of_job(is_stated.then_some(timeout), params, stored.map(|stored| &stored.options))
            .after(stored.and_then(|stored| stored.cut_short))
    }

    /// Queues a running job again, because the time of its worker is up.
    pub(super) fn cut_short(&mut self, number: JobNumber, attempt: &Attempt, has_outlasted: bool, now: Time) {
        let ran = Duration::from_secs(self.age_of(attempt, now).as_secs());
        let why = format!("the time of its worker was up after {}, which does not count", spoken(ran));
        self.fail(number, attempt.attempt, Failure::TakenAway, why, now);
        let Some(job) = self.table.get(number) else { return };
        let mut cut = job.cut_short().unwrap_or_default();
        cut.outlasted = cut.outlasted.saturating_add(has_outlasted.into());
        if !job.has_checkpoint() {
            cut.longest = cut.longest.max(ran);
        }
        self.set_cuts(number, Some(cut), now);
    }

    /// A job that saves new checkpoints may outlast any number of workers.
    pub(super) fn note_checkpoint(&mut self, number: JobNumber, digest: u32, now: Time) {
        if self.table.get(number).and_then(Job::cut_short).is_some_and(|cut| cut.checkpoint != Some(digest)) {
            self.set_cuts(number, Some(CutShort { checkpoint: Some(digest), ..CutShort::default() }), now);
        }
    }

    /// Buries the job of this attempt if it needs a worker without an end, and there is none to wait for.
    pub fn bury_if_too_long(&mut self, attempt: &Attempt, others: &Others, now: Time) {
        let Some(number) = self.number(&attempt.job_id) else { return };
        // A last checkpoint may still be on its way.
        let is_too_long =
            |job: &Job| !job.has_checkpoint() && job.state == State::Queued && self.time_of(job.pair).is_endless;
        if self.table.get(number).is_some_and(is_too_long) && others.own.is_empty() && !others.may_borrow {
            // Whoever retries it may have got longer allocations.
            self.set_cuts(number, None, now);
            let why = Some((Cause::Outlasted, AFTER_OUTLASTING.into()));
            self.end(number, End::new(JobStatus::Buried, None, None), attempt.attempt, why, None, now);
        }
    }

    /// Stores this about a job. One that waits moves to the lane for its new need, and keeps its urgency.
    fn set_cuts(&mut self, number: JobNumber, cut: Option<CutShort>, now: Time) {
        self.table.change(number, |job| job.rare.get_or_insert_default().stored.cut_short = cut);
        self.rewrite(number, now);
        let Some(job) = self.table.get(number).filter(|job| job.state == State::Queued) else { return };
        let old = job.pair;
        let options = job.options().cloned();
        let (service, method) = self.method_of(old);
        let needs = self.needs_of(old).clone();
        let time = self.names.time(old).after(cut);
        let new =
            self.take_pair(service.clone(), method.clone(), options.as_ref(), needs, time).work().pair(old.reach());
        self.withdraw(number);
        self.open_lane(new);
        self.table.change(number, |job| job.pair = new);
        self.close_lane(old);
        self.names.give_back(old);
        self.admit(number);
    }
}
