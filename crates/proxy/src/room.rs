//! Decides when the proxy closes an unused connection to a backend, to make room for a new one.
//!
//! Some servers serve one connection at a time, or one for each of a few threads. The system accepts further
//! connections, but they get no answer until another one closes. From outside, such a server looks like a slow one. So
//! the proxy closes connections only at a pace that costs other servers nothing noticeable.

use std::time::{Duration, Instant};

/// How long new connections wait without any answer before room is made.
const PATIENCE: Duration = Duration::from_millis(25);

/// The same for a server that is seen to serve several connections. Room is also made this often for the checks of
/// workers and registries, of which the proxy learns nothing.
const LONG_PATIENCE: Duration = Duration::from_millis(500);

/// The new connections to one backend that have not been answered yet.
#[derive(Default)]
pub(super) struct Room {
    waiting: usize,
    /// When the first began to wait, one was answered, or room was made.
    since: Option<Instant>,
}

impl Room {
    /// A new connection begins to wait.
    pub(super) fn enter(&mut self, now: Instant) {
        if self.waiting == 0 {
            self.since = Some(now);
        }
        self.waiting += 1;
    }

    /// It has been answered or closed.
    pub(super) fn leave(&mut self, now: Instant) {
        self.waiting -= 1;
        self.since = Some(now);
    }

    /// Whether the caller must close one of its `unused` connections now. `has_others`: others check the backend too.
    pub(super) fn is_needed(&mut self, unused: usize, has_others: bool, now: Instant) -> bool {
        let patience = if self.waiting > 0 && unused == 1 { PATIENCE } else { LONG_PATIENCE };
        let is_needed = (self.waiting > 0 || has_others) && self.since.is_some_and(|it| now >= it + patience);
        if is_needed {
            self.since = Some(now);
        }
        is_needed
    }
}
