//! The health of one backend, as a state machine without I/O.
//!
//! Active checks decide between up and down. Failed requests eject a backend that is up, for a time that doubles while
//! it goes on failing. A backend that comes back starts slowly. An ejection moves no session, unless there are no checks.

use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use super::Checks;

/// Failed requests in a row that eject a backend. After an ejection one is enough, until a request succeeds.
const FAILURES_TO_EJECT: u32 = 3;

const EJECTIONS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The longest time between the checks of a backend that is down or has just failed.
const QUICK_INTERVAL: Duration = Duration::from_secs(1);

/// The share of its weight with which a slow start begins.
const FIRST_SHARE: f64 = 0.1;

#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    CheckPassed,
    CheckFailed(&'a str),
    RequestSucceeded,
    RequestFailed(&'a str),
    /// The operator says that the backend is back. The next passed check is enough.
    Readmitted,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Standing {
    Unchecked,
    Down,
    /// It passes its checks, but gets requests only if no other backend is up.
    Ejected,
    /// With this share of its weight, which is below 1 during a slow start.
    Up(f64),
}

#[derive(Default)]
pub(super) struct Health {
    pub(super) checks: Checks,
    /// The latest failure.
    pub(super) reason: String,
    pub(super) ejections: u64,
    /// The verdict of the checks.
    is_up: Option<bool>,
    was_up: bool,
    /// Checks in a row that contradict the verdict.
    streak: u32,
    checked: Option<Instant>,
    /// Failed requests in a row, without those during an ejection.
    failures: u32,
    starts_slowly: bool,
    /// When the slow start begins. Until then the backend is ejected, if requests have failed.
    returns: Option<Instant>,
    /// Whether `returns` is the end of an ejection.
    was_ejected: bool,
}

impl Health {
    /// `starts_slowly`: whether it joins backends that already have traffic.
    pub(super) fn new(checks: Checks, starts_slowly: bool) -> Health {
        Health { checks, starts_slowly, ..Health::default() }
    }

    pub(super) fn handle(&mut self, input: Input<'_>, now: Instant) {
        match input {
            Input::CheckPassed => self.count_check(true, now),
            Input::CheckFailed(cause) => {
                cause.clone_into(&mut self.reason);
                self.count_check(false, now);
            }
            Input::Readmitted => (self.is_up, self.was_up, self.checked) = (None, false, None),
            // Requests that were running when it was taken out say nothing new.
            _ if !matches!(self.standing(now), Standing::Up(_)) => {}
            Input::RequestSucceeded => self.failures = 0,
            Input::RequestFailed(cause) => {
                cause.clone_into(&mut self.reason);
                self.failures += 1;
                if let Some(repeats) = self.failures.checked_sub(FAILURES_TO_EJECT) {
                    self.returns = Some(now + EJECTIONS.pause(repeats));
                    self.was_ejected = true;
                    self.ejections += 1;
                }
            }
        }
    }

    fn count_check(&mut self, passed: bool, now: Instant) {
        self.checked = Some(now);
        self.streak = if self.is_up == Some(passed) { 0 } else { self.streak + 1 };
        let needed = if passed { self.checks.rise } else { self.checks.fall };
        if self.streak >= needed || !self.was_up {
            self.is_up = Some(passed);
            self.streak = 0;
            self.failures = 0;
            self.returns = self.starts_slowly.then_some(now);
            self.was_ejected = false;
            self.was_up |= passed;
            self.starts_slowly |= passed;
        }
    }

    pub(super) fn standing(&self, now: Instant) -> Standing {
        match (self.is_up, self.returns) {
            (None, _) => Standing::Unchecked,
            (Some(false), _) => Standing::Down,
            (_, Some(at)) if now < at && self.failures >= FAILURES_TO_EJECT => Standing::Ejected,
            (_, Some(at)) if now - at < self.checks.slow_start => {
                Standing::Up((now - at).div_duration_f64(self.checks.slow_start).max(FIRST_SHARE))
            }
            _ => Standing::Up(1.0),
        }
    }

    /// The standing for a client whose session is on this backend. Requests may fail because of a single page, so only
    /// the checks decide, if there are any.
    pub(super) fn standing_for_session(&self, now: Instant) -> Standing {
        let is_only_ejected = self.was_ejected && self.is_up == Some(true) && self.checks.path.is_some();
        if is_only_ejected { Standing::Up(1.0) } else { self.standing(now) }
    }

    /// Whether it is fully up, and neither time nor a successful request would change anything.
    pub(super) fn is_steady(&self, now: Instant) -> bool {
        self.failures == 0 && self.standing(now) == Standing::Up(1.0)
    }

    /// The time until the next check is due.
    pub(super) fn next_check(&self, now: Instant) -> Duration {
        let is_calm = self.is_up == Some(true) && self.streak == 0 && self.failures == 0;
        let interval = if is_calm { self.checks.interval } else { self.checks.interval.min(QUICK_INTERVAL) };
        self.checked.map_or(Duration::ZERO, |at| interval.saturating_sub(now - at))
    }
}
