//! Makes a worker exit by itself: when idle, after a given time, or when its Slurm allocation ends.
//!
//! To *hand back* a job is to stop it and let its master requeue it.
//!
//! ```text
//!   open ── a job with a checkpoint must stop ──> closed ── no time left for jobs ────> drains ──> gone
//!     └──── idle timeout ───────────────────────────┴────── no work is left ──────────────^
//! ```
//!
//! The master decides which jobs fit in the remaining time, because only it knows whether a job's time limit was set
//! explicitly.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_conventions::time_limits::{max_stop_time, time_for_jobs};
use mutirao_state_machine::refusals::DRAINING;
use mutirao_state_machine::{LogLevel, Outcome, Output, RunId};
use mutirao_wire::JobOrder;
use mutirao_wire::cause::Cause;
use mutirao_wire::time::{Time, human_duration};
use mutirao_wire::time_left::TimeLeft;

use super::WorkerNotice;
use super::adjustment::SHORT_GRACE;
use super::phases::{AttachState, WorkerMachine};

/// How long a worker that has stopped accepting jobs waits before it exits, so that it can refuse any jobs that the
/// master had already sent.
const CLOSE_LINGER: Duration = Duration::from_millis(300);

/// The maximum time reserved for uploading a checkpoint.
const MAX_UPLOAD_TIME: Duration = Duration::from_secs(300);

/// How long Slurm may take to signal all processes of an allocation.
const SIGNAL_SPREAD: Duration = Duration::from_secs(2);

/// How long jobs get to exit after Slurm's SIGTERM. SIGKILL usually follows after 30 s.
const MAX_AFTER_SIGNAL: Duration = Duration::from_secs(20);

/// The conditions under which a worker exits by itself. By default it never does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct LifetimeLimits {
    /// Exit after this long without work.
    pub when_idle: Option<Duration>,
    /// Exit at most this long from now.
    pub after: Option<Duration>,
    /// The maximum time that a job gets between SIGTERM and SIGKILL.
    pub max_stop_within: Duration,
    /// Whether the worker runs in a Slurm allocation, where a stop signal may also reach its jobs and SIGKILL follows
    /// soon.
    pub is_in_allocation: bool,
}

/// Why a worker exited by itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WorkerExitReason {
    /// One of the worker's [`LifetimeLimits`] was reached. The text says which.
    AsPlanned(String),
    /// A limit was reached before any master had accepted the worker. The text says why none did.
    NeverServed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct RunTiming {
    started_at: Time,
    /// The time that the run needs to stop, if its job set `--stop-within`.
    stop_duration: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LifetimeState {
    limits: LifetimeLimits,
    /// When `limits` was set.
    since: Time,
    served_since: Option<Time>,
    /// Why the worker last gave up on a master.
    pub(super) last_failure: Option<String>,
    idle_since: Option<Time>,
    has_apps: bool,
    pub(super) runs: BTreeMap<RunId, RunTiming>,
    /// The outcomes of finished runs, each held back until the given time in case it was caused by Slurm's stop signal,
    /// which the worker may not have received yet.
    unconfirmed: Vec<(Time, RunId, Outcome)>,
    signal_expected_until: Time,
    is_signalled: bool,
    /// Why the worker accepts no more jobs.
    close_reason: Option<String>,
    /// Whether the node was told to stop, or is about to be.
    is_stopping: bool,
}

impl LifetimeState {
    fn exit_deadline(&self) -> Time {
        self.limits.after.map_or(Time::FAR, |lifetime| self.since + lifetime)
    }

    /// When to stop and hand back a job that needs `stop_duration` to shut down. The job gets at least half of the
    /// worker's lifetime.
    fn hands_back_at(&self, stop_duration: Option<Duration>) -> Time {
        let Some(lifetime) = self.limits.after else { return Time::FAR };
        let Some(stop_duration) = stop_duration else { return self.since + time_for_jobs(lifetime) };
        self.since + lifetime.saturating_sub(stop_duration + (lifetime / 10).min(MAX_UPLOAD_TIME)).max(lifetime / 2)
    }

    fn stops_at(&self) -> Time {
        let idle_timeout = if self.close_reason.is_some() { Some(CLOSE_LINGER) } else { self.limits.when_idle };
        let idle = self.idle_since.zip(idle_timeout).map_or(Time::FAR, |(since, idle_timeout)| since + idle_timeout);
        if self.is_stopping { Time::FAR } else { idle.min(self.hands_back_at(None)) }
    }

    fn deadline(&self) -> Time {
        let hand_backs = self.runs.values().map(|run| self.hands_back_at(run.stop_duration));
        hand_backs.chain(self.unconfirmed.iter().map(|(until, ..)| *until)).fold(self.stops_at(), Time::min)
    }

    /// The timing to record for a job that has just arrived.
    pub(super) fn timing(&self, order: &JobOrder, now: Time) -> RunTiming {
        let stop_duration = order.files.as_ref().and_then(|files| {
            let after_term = files.stop_within?.min(self.limits.max_stop_within);
            Some(max_stop_time(after_term, files.checkpoint.is_some()))
        });
        RunTiming { started_at: now, stop_duration }
    }
}

impl WorkerMachine {
    pub(super) fn set_lifetime(&mut self, limits: LifetimeLimits, now: Time) {
        if let Some(resources) = &mut self.jobs.reservations.resources {
            resources.is_temporary = limits.when_idle.is_some() || limits.after.is_some() || limits.is_in_allocation;
        }
        let state = self.lifetime.get_or_insert_default();
        state.limits = limits;
        state.since = now;
        state.served_since = None;
        if !state.is_stopping {
            state.close_reason = None;
        }
        // The `--stop-within` of jobs that are already running was not recorded, so assume the maximum.
        for run in self.jobs.attempts().iter().filter_map(|attempt| self.jobs.run_of(attempt)) {
            state.runs.entry(run).or_insert(RunTiming { started_at: now, stop_duration: Some(limits.max_stop_within) });
        }
    }

    /// Sets whether the worker runs app instances, which keep it from counting as idle.
    pub fn set_has_apps(&mut self, has_apps: bool, now: Time) {
        if let Some(state) = &mut self.lifetime {
            state.has_apps = has_apps;
            self.tick_lifetime(now);
        }
    }

    /// Why the worker has exited by itself, if it has.
    pub fn exit_reason(&self) -> Option<WorkerExitReason> {
        let state = self.lifetime.as_ref()?;
        let why = state.close_reason.clone()?;
        if self.job_owner.is_some() || state.is_signalled || state.limits.after == Some(Duration::ZERO) {
            return Some(WorkerExitReason::AsPlanned(why));
        }
        Some(WorkerExitReason::NeverServed(
            state.last_failure.clone().unwrap_or_else(|| "no master answered".to_owned()),
        ))
    }

    pub(super) fn is_ending(&self) -> bool {
        self.lifetime.as_ref().is_some_and(|state| state.close_reason.is_some())
    }

    /// The worker's remaining time for jobs, as reported to its master.
    pub(super) fn time_left(&self, now: Time) -> Option<TimeLeft> {
        let state = self.lifetime.as_ref().filter(|state| state.limits.after.is_some())?;
        let end = state.hands_back_at(None);
        Some(TimeLeft { left: end.since(now), whole: end.since(state.served_since.unwrap_or(now)) })
    }

    pub(super) fn lifetime_deadline(&self) -> Time {
        self.lifetime.as_ref().map_or(Time::FAR, |state| state.deadline())
    }

    /// Stops accepting jobs if a new job's hand-back time has already passed.
    pub(super) fn close_if_too_late(&mut self, run: RunTiming, now: Time) {
        if self.lifetime.as_ref().is_some_and(|state| state.hands_back_at(run.stop_duration) <= now) {
            self.stop_accepting("its time limit was reached", now);
        }
    }

    pub(super) fn expect_signal(&mut self, now: Time) {
        let Some(state) = &mut self.lifetime else { return };
        state.signal_expected_until = now + SIGNAL_SPREAD;
        state.unconfirmed.iter_mut().for_each(|(until, ..)| *until = now + SIGNAL_SPREAD);
    }

    /// Handles the stop signal that ends the Slurm allocation. A drain follows.
    pub(super) fn on_stop_signal(&mut self, now: Time) {
        let Some(state) = &mut self.lifetime else { return };
        state.is_signalled = true;
        state.is_stopping = true;
        state.unconfirmed.iter_mut().for_each(|(until, ..)| *until = now);
        self.grace = SHORT_GRACE;
        if now < state.signal_expected_until {
            // Let the jobs exit by themselves, because many programs abort their checkpoint on a second SIGTERM.
            let longest = state.runs.values().filter_map(|run| run.stop_duration).max().unwrap_or_default();
            self.grace = longest.clamp(SHORT_GRACE, MAX_AFTER_SIGNAL);
        }
        self.draining = self.draining.map(|until| until.min(now + self.grace));
        self.stop_accepting("its allocation has ended", now);
    }

    /// Returns a run's outcome if it can be reported now. In a Slurm allocation the report is delayed, because the run
    /// may have been ended by Slurm's stop signal, which has not reached the worker yet.
    pub(super) fn confirm(&mut self, run: RunId, outcome: Outcome, now: Time) -> Option<Outcome> {
        let Some(state) = &mut self.lifetime else { return Some(outcome) };
        let (Some(timing), true) = (state.runs.remove(&run), state.limits.is_in_allocation) else {
            return Some(outcome);
        };
        // The delay is rounded down to whole milliseconds, so very short jobs are not delayed at all.
        let delay = Duration::from_millis((now.since(timing.started_at) / 50).min(SIGNAL_SPREAD).as_millis() as u64);
        let until = if state.is_signalled { now } else { (now + delay).max(state.signal_expected_until) };
        state.unconfirmed.push((until, run, outcome));
        None
    }

    /// Handles all lifetime deadlines that have passed.
    pub(super) fn tick_lifetime(&mut self, now: Time) {
        if self.lifetime.is_none() || self.attachment == AttachState::Gone {
            return;
        }
        self.report_confirmed(now);
        self.hand_back_due_runs(now);
        let Some(state) = &mut self.lifetime else { return };
        if self.job_owner.is_some() {
            state.served_since.get_or_insert(now);
        }
        state.idle_since = (self.jobs.is_idle() && !state.has_apps).then(|| state.idle_since.unwrap_or(now));
        state.is_stopping |= self.draining.is_some();
        self.draining = self.draining.map(|until| until.min(state.exit_deadline()));
        if now < state.stops_at() {
            return;
        }
        if state.close_reason.is_none() && now < state.hands_back_at(None) {
            let why = format!("it was idle for {}", human_duration(state.limits.when_idle.unwrap_or_default()));
            return self.stop_accepting(&why, now);
        }
        state.is_stopping = true;
        self.grace = state.exit_deadline().since(now).min(MAX_UPLOAD_TIME);
        self.stop_accepting("its time limit was reached", now);
        self.out.notice(WorkerNotice::LifetimeEnded);
    }

    fn report_confirmed(&mut self, now: Time) {
        let Some(state) = &mut self.lifetime else { return };
        let is_signalled = state.is_signalled;
        for (_, run, outcome) in Vec::from_iter(state.unconfirmed.extract_if(.., |(until, ..)| *until <= now)) {
            if is_signalled {
                self.hand_back(run, Cause::HandedBack);
            }
            self.report_end(run, outcome, now);
        }
    }

    fn hand_back_due_runs(&mut self, now: Time) {
        let Some(state) = &mut self.lifetime else { return };
        state.runs.retain(|run, _| self.jobs.is_job(*run));
        let whole = now.since(state.served_since.unwrap_or(state.since));
        let due = state.runs.iter().filter(|(_, timing)| state.hands_back_at(timing.stop_duration) <= now);
        let due = Vec::from_iter(due.map(|(run, timing)| (*run, now.since(timing.started_at))));
        due.iter().for_each(|(run, _)| _ = state.runs.remove(run));
        for (run, ran) in due {
            // The master must know that the worker accepts no more jobs before the slot becomes free.
            self.stop_accepting("its time limit was reached", now);
            self.out.output(Output::StopRun { run });
            self.hand_back(run, if ran >= whole / 2 { Cause::Outlasted } else { Cause::TimeUp });
        }
    }

    /// Hands a run's job back to the master without a result. The caller must stop the run.
    pub(super) fn hand_back(&mut self, run: RunId, cause: Cause) {
        if let Some((status, link)) = self.jobs.hand_back(run, cause, DRAINING).zip(self.native_link()) {
            self.send(link, status.body());
        }
    }

    fn stop_accepting(&mut self, why: &str, now: Time) {
        let Some(state) = self.lifetime.as_mut().filter(|state| state.close_reason.is_none()) else { return };
        state.close_reason = Some(why.to_owned());
        state.idle_since = state.idle_since.and(Some(now));
        self.out.log(LogLevel::Info, format!("this worker is exiting: {why}"));
        self.announce_change(now);
    }
}
