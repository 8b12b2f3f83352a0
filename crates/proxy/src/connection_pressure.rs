//! Decides when the proxy closes an idle connection to a backend, so that the backend can serve a new one.
//!
//! Some servers serve one connection at a time, or one for each of a few threads. Their operating system accepts
//! further connections, but they get no answer until another one closes. From outside, such a server looks like a slow
//! one. So the proxy closes connections only at a rate that is too low to slow down ordinary servers noticeably.

use std::time::{Duration, Instant};

/// How long new connections wait without any answer before an idle one is closed.
const CLOSE_AFTER: Duration = Duration::from_millis(25);

/// The delay used instead of `CLOSE_AFTER` if the backend has several idle connections, which shows that it can serve
/// more than one. If workers or registries also check the backend's health, an idle connection is closed this often to
/// make room for their checks, which the proxy cannot see.
const CLOSE_AFTER_LONG: Duration = Duration::from_millis(500);

/// The new connections to one backend that have not been answered yet.
#[derive(Default)]
pub(super) struct ConnectionPressure {
    waiting: usize,
    /// The start of the current wait. It is set when the first connection begins to wait, and reset when one is
    /// answered or an idle one is closed.
    since: Option<Instant>,
}

impl ConnectionPressure {
    /// Records that a new connection is waiting for a response.
    pub(super) fn enter(&mut self, now: Instant) {
        if self.waiting == 0 {
            self.since = Some(now);
        }
        self.waiting += 1;
    }

    /// A waiting connection has been answered or closed.
    pub(super) fn leave(&mut self, now: Instant) {
        self.waiting -= 1;
        self.since = Some(now);
    }

    /// Whether the caller must close one of its `idle_count` idle connections now. `has_other_checkers` is true if
    /// workers or registries also health-check the backend.
    pub(super) fn must_close_idle(&mut self, idle_count: usize, has_other_checkers: bool, now: Instant) -> bool {
        let delay = if self.waiting > 0 && idle_count == 1 { CLOSE_AFTER } else { CLOSE_AFTER_LONG };
        let must_close_idle =
            (self.waiting > 0 || has_other_checkers) && self.since.is_some_and(|it| now >= it + delay);
        if must_close_idle {
            self.since = Some(now);
        }
        must_close_idle
    }
}
