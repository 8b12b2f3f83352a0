//! A worker that ends by itself: after idleness, after a given time, or with its allocation.
//!
//! ```text
//!   open ── a job with a checkpoint must stop ──> closed ── the time for jobs is up ──> drains ──> gone
//!     └──── idle for long enough ───────────────────┴────── nothing is left ──────────────^
//! ```
//!
//! Only the master knows whether a time limit was stated, so it decides which jobs fit.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::refusals::DRAINING;
use mutirao_state_machine::{LogLevel, Outcome, Output, RunId};
use mutirao_wire::JobOrder;
use mutirao_wire::cause::Cause;
use mutirao_wire::checkpoint::time_to_stop;
use mutirao_wire::files::FileOrder;
use mutirao_wire::time::{Time, spoken};
use mutirao_wire::time_left::{TimeLeft, time_for_jobs};

use super::Notice;
use super::adjustment::HURRIED_GRACE;
use super::phases::{Place, Worker};

/// How long a closed worker stays to refuse the orders that were on their way.
const LAST_ORDERS: Duration = Duration::from_millis(300);

/// The most time that is set aside to upload a checkpoint.
const MAX_UPLOAD: Duration = Duration::from_secs(300);

/// How long Slurm may take to signal all processes of an allocation.
const SIGNAL_SPREADS: Duration = Duration::from_secs(2);

/// How long jobs may take to follow Slurm's SIGTERM. Its SIGKILL usually comes after 30 s.
const MAX_AFTER_SIGNAL: Duration = Duration::from_secs(20);

/// When a worker ends. The default is never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ends {
    /// After this time without work.
    pub when_idle: Option<Duration>,
    /// It is gone at most this long from now.
    pub after: Option<Duration>,
    /// The longest time between SIGTERM and SIGKILL that a job gets.
    pub max_stop_within: Duration,
    /// Whether a signal to stop may have reached its jobs too, and SIGKILL follows soon.
    pub is_in_allocation: bool,
}

/// Why a worker has ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Ending {
    /// One of its [`Ends`] has come. The text says which.
    AsPlanned(String),
    /// The same, but no master has ever accepted it. The text says why.
    NeverServed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Timed {
    begun: Time,
    /// How long it takes to stop, if it has asked for such a time.
    to_stop: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Life {
    ends: Ends,
    /// When `ends` was set.
    since: Time,
    served_since: Option<Time>,
    /// Why it last gave up a master.
    pub(super) last_failure: Option<String>,
    idle_since: Option<Time>,
    has_apps: bool,
    pub(super) runs: SortedMap<RunId, Timed>,
    /// Outcomes that count only if no signal comes until their time.
    unconfirmed: Vec<(Time, RunId, Outcome)>,
    signal_expected_until: Time,
    is_signalled: bool,
    /// Why it takes no more work.
    closed_for: Option<String>,
    /// Whether the node was told to stop, or is about to be.
    is_over: bool,
}

impl Life {
    fn gone_at(&self) -> Time {
        self.ends.after.map_or(Time::FAR, |lifetime| self.since + lifetime)
    }

    /// When a job that takes this long to stop is handed back. It gets at least half of the worker's time.
    fn hands_back_at(&self, to_stop: Option<Duration>) -> Time {
        let Some(lifetime) = self.ends.after else { return Time::FAR };
        let Some(to_stop) = to_stop else { return self.since + time_for_jobs(lifetime) };
        self.since + lifetime.saturating_sub(to_stop + (lifetime / 10).min(MAX_UPLOAD)).max(lifetime / 2)
    }

    fn stops_at(&self) -> Time {
        let patience = if self.closed_for.is_some() { Some(LAST_ORDERS) } else { self.ends.when_idle };
        let idle = self.idle_since.zip(patience).map_or(Time::FAR, |(since, patience)| since + patience);
        if self.is_over { Time::FAR } else { idle.min(self.hands_back_at(None)) }
    }

    fn deadline(&self) -> Time {
        let hand_backs = self.runs.values().map(|run| self.hands_back_at(run.to_stop));
        hand_backs.chain(self.unconfirmed.iter().map(|(until, ..)| *until)).fold(self.stops_at(), Time::min)
    }

    /// What is kept about an order that has just arrived.
    pub(super) fn timed(&self, order: &JobOrder, now: Time) -> Timed {
        let to_stop = FileOrder::of(&order.service, &order.params).and_then(|(files, _)| {
            let after_term = Duration::from_millis(files.stop_within_ms?).min(self.ends.max_stop_within);
            Some(time_to_stop(after_term, files.checkpoint.is_some()))
        });
        Timed { begun: now, to_stop }
    }
}

impl Worker {
    pub(super) fn set_ends(&mut self, ends: Ends, now: Time) {
        let life = self.life.get_or_insert_default();
        life.ends = ends;
        life.since = now;
        life.served_since = None;
        if !life.is_over {
            life.closed_for = None;
        }
        // The `--stop-within` of running jobs was not kept, so they get the longest one.
        for run in self.jobs.attempts().iter().filter_map(|attempt| self.jobs.run_of(attempt)) {
            life.runs.entry(run).or_insert(Timed { begun: now, to_stop: Some(ends.max_stop_within) });
        }
    }

    /// Sets whether instances of apps keep it from being idle.
    pub fn set_has_apps(&mut self, has_apps: bool, now: Time) {
        if let Some(life) = &mut self.life {
            life.has_apps = has_apps;
            self.tick_ends(now);
        }
    }

    /// Why it has ended by itself, if it has.
    pub fn ending(&self) -> Option<Ending> {
        let life = self.life.as_ref()?;
        let why = life.closed_for.clone()?;
        if self.owner.is_some() || life.is_signalled || life.ends.after == Some(Duration::ZERO) {
            return Some(Ending::AsPlanned(why));
        }
        Some(Ending::NeverServed(life.last_failure.clone().unwrap_or_else(|| "none has answered".to_owned())))
    }

    pub(super) fn is_ending(&self) -> bool {
        self.life.as_ref().is_some_and(|life| life.closed_for.is_some())
    }

    /// What its master is told.
    pub(super) fn time_left(&self, now: Time) -> Option<TimeLeft> {
        let life = self.life.as_ref().filter(|life| life.ends.after.is_some())?;
        let end = life.hands_back_at(None);
        Some(TimeLeft { left: end.since(now), whole: end.since(life.served_since.unwrap_or(now)) })
    }

    pub(super) fn ends_deadline(&self) -> Time {
        self.life.as_ref().map_or(Time::FAR, |life| life.deadline())
    }

    /// Closes the worker if a new job would have to stop before it has begun.
    pub(super) fn close_if_too_late(&mut self, run: Timed, now: Time) {
        if self.life.as_ref().is_some_and(|life| life.hands_back_at(run.to_stop) <= now) {
            self.close_for("its time is up", now);
        }
    }

    pub(super) fn expect_signal(&mut self, now: Time) {
        let Some(life) = &mut self.life else { return };
        life.signal_expected_until = now + SIGNAL_SPREADS;
        life.unconfirmed.iter_mut().for_each(|(until, ..)| *until = now + SIGNAL_SPREADS);
    }

    /// The allocation ends now. A drain follows.
    pub(super) fn signalled(&mut self, now: Time) {
        let Some(life) = &mut self.life else { return };
        life.is_signalled = true;
        life.is_over = true;
        life.unconfirmed.iter_mut().for_each(|(until, ..)| *until = now);
        self.grace = HURRIED_GRACE;
        if now < life.signal_expected_until {
            // Many programs give up their checkpoint when they get a second SIGTERM.
            let longest = life.runs.values().filter_map(|run| run.to_stop).max().unwrap_or_default();
            self.grace = longest.clamp(HURRIED_GRACE, MAX_AFTER_SIGNAL);
        }
        self.draining = self.draining.map(|until| until.min(now + self.grace));
        self.close_for("its allocation has ended", now);
    }

    /// Returns the outcome of a run if it can be reported now. In an allocation, it may be the answer to a signal that
    /// has not reached the worker yet.
    pub(super) fn confirm(&mut self, run: RunId, outcome: Outcome, now: Time) -> Option<Outcome> {
        let Some(life) = &mut self.life else { return Some(outcome) };
        let (Some(timed), true) = (life.runs.remove(&run), life.ends.is_in_allocation) else { return Some(outcome) };
        // Timers have whole milliseconds, so the shortest jobs do not wait at all.
        let pause = Duration::from_millis((now.since(timed.begun) / 50).min(SIGNAL_SPREADS).as_millis() as u64);
        let until = if life.is_signalled { now } else { (now + pause).max(life.signal_expected_until) };
        life.unconfirmed.push((until, run, outcome));
        None
    }

    /// Does all that is due for the ends.
    pub(super) fn tick_ends(&mut self, now: Time) {
        if self.life.is_none() || self.place == Place::Gone {
            return;
        }
        self.report_confirmed(now);
        self.hand_back_in_time(now);
        let Some(life) = &mut self.life else { return };
        if self.owner.is_some() {
            life.served_since.get_or_insert(now);
        }
        life.idle_since = (self.jobs.is_idle() && !life.has_apps).then(|| life.idle_since.unwrap_or(now));
        life.is_over |= self.draining.is_some();
        self.draining = self.draining.map(|until| until.min(life.gone_at()));
        if now < life.stops_at() {
            return;
        }
        if life.closed_for.is_none() && now < life.hands_back_at(None) {
            let why = format!("it was idle for {}", spoken(life.ends.when_idle.unwrap_or_default()));
            return self.close_for(&why, now);
        }
        life.is_over = true;
        self.grace = life.gone_at().since(now).min(MAX_UPLOAD);
        self.close_for("its time is up", now);
        self.out.notice(Notice::Ends);
    }

    fn report_confirmed(&mut self, now: Time) {
        let Some(life) = &mut self.life else { return };
        let is_signalled = life.is_signalled;
        for (_, run, outcome) in Vec::from_iter(life.unconfirmed.extract_if(.., |(until, ..)| *until <= now)) {
            if is_signalled {
                self.hand_back(run, Cause::HandedBack);
            }
            self.report_end(run, outcome, now);
        }
    }

    fn hand_back_in_time(&mut self, now: Time) {
        let Some(life) = &mut self.life else { return };
        life.runs.retain(|run, _| self.jobs.is_job(*run));
        let whole = now.since(life.served_since.unwrap_or(life.since));
        let due = life.runs.iter().filter(|(_, timed)| life.hands_back_at(timed.to_stop) <= now);
        let due = Vec::from_iter(due.map(|(run, timed)| (*run, now.since(timed.begun))));
        due.iter().for_each(|(run, _)| _ = life.runs.remove(run));
        for (run, ran) in due {
            // The master must learn this before the slot is free.
            self.close_for("its time is up", now);
            self.out.output(Output::StopRun { run });
            self.hand_back(run, if ran >= whole / 2 { Cause::Outlasted } else { Cause::TimeUp });
        }
    }

    /// Tells the master that a run has no result. The caller stops it.
    pub(super) fn hand_back(&mut self, run: RunId, cause: Cause) {
        if let Some((status, link)) = self.jobs.hand_back(run, cause, DRAINING).zip(self.native_link()) {
            self.send(link, status.body());
        }
    }

    fn close_for(&mut self, why: &str, now: Time) {
        let Some(life) = self.life.as_mut().filter(|life| life.closed_for.is_none()) else { return };
        life.closed_for = Some(why.to_owned());
        life.idle_since = life.idle_since.and(Some(now));
        self.out.log(LogLevel::Info, format!("this worker ends: {why}"));
        if let Some(tie) = self.tie() {
            // If a welcome is on its way, the master is told after it.
            tie.abridged = true;
        }
        self.refresh(now);
    }
}
