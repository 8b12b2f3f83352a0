//! The health of one backend, as a state machine without I/O.
//!
//! Active checks decide between up and down. Failed requests eject a backend that is up, for a time that doubles while
//! it keeps failing. A backend that comes back gets a gradually growing share of requests (*slow start*). Sessions stay
//! on an ejected backend, unless active checks are disabled.
//!
//! An *ejected* backend gets requests only if no other is up. A *session* is a client that is pinned to one backend.

use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use super::HealthChecks;

/// The number of consecutive failed requests that eject a backend. After an ejection, one is enough until a request
/// succeeds.
const FAILURES_TO_EJECT: u32 = 3;

const EJECTION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The longest time between the checks of a backend that is down or has just failed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The fraction of its weight that a backend gets at the beginning of a slow start.
const INITIAL_SHARE: f64 = 0.1;

#[derive(Clone, Copy)]
pub(super) enum HealthInput<'a> {
    CheckPassed,
    CheckFailed(&'a str),
    RequestSucceeded,
    RequestFailed(&'a str),
    /// The operator has re-added the backend, so a single passed check marks it as up.
    Readmitted,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum HealthStatus {
    Unchecked,
    Down,
    /// The backend passes its checks, but gets requests only if no other backend is up.
    Ejected,
    /// Healthy, with this share of its weight, which is below 1 during a slow start.
    Up(f64),
}

#[derive(Default)]
pub(super) struct BackendHealth {
    pub(super) checks: HealthChecks,
    /// The reason for the most recent failure.
    pub(super) reason: String,
    pub(super) ejections: u64,
    /// Whether the active checks consider the backend up. `None` while it is unchecked.
    is_up: Option<bool>,
    was_up: bool,
    /// The number of consecutive checks that contradict `is_up`.
    streak: u32,
    last_check: Option<Instant>,
    /// The number of consecutive failed requests, excluding those during an ejection.
    failures: u32,
    starts_slowly: bool,
    /// When the slow start (the gradual increase of the backend's weight) begins. If failed requests have ejected the
    /// backend, this is also when the ejection ends.
    ramp_up_at: Option<Instant>,
    /// Whether `ramp_up_at` marks the end of an ejection.
    was_ejected: bool,
}

impl BackendHealth {
    /// Set `starts_slowly` if the backend joins others that are already serving traffic.
    pub(super) fn new(checks: HealthChecks, starts_slowly: bool) -> BackendHealth {
        BackendHealth { checks, starts_slowly, ..BackendHealth::default() }
    }

    pub(super) fn handle(&mut self, input: HealthInput<'_>, now: Instant) {
        match input {
            HealthInput::CheckPassed => self.count_check(true, now),
            HealthInput::CheckFailed(cause) => {
                cause.clone_into(&mut self.reason);
                self.count_check(false, now);
            }
            HealthInput::Readmitted => (self.is_up, self.was_up, self.last_check) = (None, false, None),
            // Ignore the results of requests that finish while the backend is down, ejected or unchecked.
            _ if !matches!(self.health_status(now), HealthStatus::Up(_)) => {}
            HealthInput::RequestSucceeded => self.failures = 0,
            HealthInput::RequestFailed(cause) => {
                cause.clone_into(&mut self.reason);
                self.failures += 1;
                if let Some(repeats) = self.failures.checked_sub(FAILURES_TO_EJECT) {
                    self.ramp_up_at = Some(now + EJECTION_BACKOFF.delay(repeats));
                    self.was_ejected = true;
                    self.ejections += 1;
                }
            }
        }
    }

    fn count_check(&mut self, passed: bool, now: Instant) {
        self.last_check = Some(now);
        self.streak = if self.is_up == Some(passed) { 0 } else { self.streak + 1 };
        let needed = if passed { self.checks.rise } else { self.checks.fall };
        if self.streak >= needed || !self.was_up {
            self.is_up = Some(passed);
            self.streak = 0;
            self.failures = 0;
            self.ramp_up_at = self.starts_slowly.then_some(now);
            self.was_ejected = false;
            self.was_up |= passed;
            self.starts_slowly |= passed;
        }
    }

    pub(super) fn health_status(&self, now: Instant) -> HealthStatus {
        match (self.is_up, self.ramp_up_at) {
            (None, _) => HealthStatus::Unchecked,
            (Some(false), _) => HealthStatus::Down,
            (_, Some(at)) if now < at && self.failures >= FAILURES_TO_EJECT => HealthStatus::Ejected,
            (_, Some(at)) if now - at < self.checks.slow_start => {
                HealthStatus::Up((now - at).div_duration_f64(self.checks.slow_start).max(INITIAL_SHARE))
            }
            _ => HealthStatus::Up(1.0),
        }
    }

    /// The status for a client whose sticky session is on this backend. If active checks are enabled and pass, an
    /// ejection for failed requests is ignored, because a single broken page may have caused it.
    pub(super) fn status_for_session(&self, now: Instant) -> HealthStatus {
        let is_only_ejected = self.was_ejected && self.is_up == Some(true) && self.checks.path.is_some();
        if is_only_ejected { HealthStatus::Up(1.0) } else { self.health_status(now) }
    }

    /// Whether the backend is at full weight, and neither time nor a successful request would change its state.
    pub(super) fn is_steady(&self, now: Instant) -> bool {
        self.failures == 0 && self.health_status(now) == HealthStatus::Up(1.0)
    }

    /// The time until the next check is due.
    pub(super) fn next_check(&self, now: Instant) -> Duration {
        let is_stable = self.is_up == Some(true) && self.streak == 0 && self.failures == 0;
        let interval = if is_stable { self.checks.interval } else { self.checks.interval.min(RECHECK_INTERVAL) };
        self.last_check.map_or(Duration::ZERO, |at| interval.saturating_sub(now - at))
    }
}
