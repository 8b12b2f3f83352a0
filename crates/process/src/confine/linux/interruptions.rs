//! Decides whether a signal has made an intercepted system call fail.
//!
//! A call that waits for the broker is withdrawn when a signal arrives. The kernel repeats it, unless the signal has a
//! handler without `SA_RESTART`: then even `stat` fails with `EINTR`, which programs take for a missing file.
//!
//! The kernel numbers the calls, so a gap shows a withdrawn one, but not its cause. The other inputs are the handlers,
//! the timers and the signals that processes send. The output is the signal that may have been the cause.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a signal may take to arrive, and a withdrawn call to be noticed.
const DELAY: Duration = Duration::from_secs(1);

/// With more entries in a table, details are forgotten in a way that suspects more.
const MAX_ENTRIES: usize = 1024;

/// A process and the number of a signal.
pub(super) type Target = (i32, i32);

/// A time during which a signal may arrive.
struct Window {
    target: Target,
    from: Instant,
    /// `None` while a timer keeps repeating.
    until: Option<Instant>,
    is_timer: bool,
}

/// The signal that may have made a call fail.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Suspect {
    pub(super) signal: i32,
    /// Whether one thread made the calls before and after the gap, and its own timer was due between them.
    pub(super) is_own_timer: bool,
}

#[derive(Default)]
pub(super) struct Interruptions {
    /// The number, the thread and the time of the last call.
    last: Option<(u64, i32, Instant)>,
    /// Whether each known handler has `SA_RESTART`. Any other is assumed to lack it.
    handlers: HashMap<Target, bool>,
    windows: Vec<Window>,
    /// A signal whose window did not fit into the table. It stays suspected.
    overflow: Option<i32>,
}

impl Interruptions {
    pub(super) fn expects_signals(&self) -> bool {
        !self.windows.is_empty() || self.overflow.is_some()
    }

    pub(super) fn restarts(&self, target: Target) -> bool {
        self.handlers.get(&target) == Some(&true)
    }

    pub(super) fn handler(&mut self, target: Target, restarts: bool) {
        if self.handlers.len() >= MAX_ENTRIES {
            self.handlers.retain(|known, _| self.windows.iter().any(|window| window.target == *known));
        }
        self.handlers.insert(target, restarts);
    }

    /// A timer is set to expire after `delay`, or is cancelled.
    pub(super) fn timer(&mut self, target: Target, delay: Option<Duration>, repeats: bool, now: Instant) {
        let is_replaced = |window: &Window| window.is_timer && window.target == target;
        self.windows.retain(|window| !is_replaced(window) || window.from <= now);
        for window in self.windows.iter_mut().filter(|window| is_replaced(window)) {
            window.until.get_or_insert(now);
        }
        if let Some(from) = delay.and_then(|delay| now.checked_add(delay)) {
            self.add(Window { target, from, until: (!repeats).then_some(from), is_timer: true }, now);
        }
    }

    /// A signal is sent now, or with `repeats` at any time from now on.
    pub(super) fn sent(&mut self, target: Target, repeats: bool, now: Instant) {
        self.add(Window { target, from: now, until: (!repeats).then_some(now), is_timer: false }, now);
    }

    fn add(&mut self, window: Window, now: Instant) {
        self.windows.retain(|old| old.until.is_none_or(|until| now.duration_since(until) <= DELAY));
        if self.windows.len() < MAX_ENTRIES {
            self.windows.push(window);
        } else if !self.restarts(window.target) {
            self.overflow = Some(window.target.1);
        }
    }

    /// The windows of interrupting signals that were open since `slack` before the last call.
    fn open(&self, slack: Duration, now: Instant) -> impl Iterator<Item = &Window> {
        let since = self.last.map_or(now, |(.., at)| at);
        self.windows.iter().filter(move |window| {
            let is_over = window.until.is_some_and(|until| since.duration_since(until) > slack);
            window.from <= now && !is_over && !self.restarts(window.target)
        })
    }

    /// The signals that may interrupt this process now, each with whether it keeps coming.
    pub(super) fn due_for(&self, process: i32, now: Instant) -> Vec<(i32, bool)> {
        let own = self.open(DELAY, now).filter(|window| window.target.0 == process);
        own.map(|window| (window.target.1, window.until.is_none())).collect()
    }

    /// A call was withdrawn.
    pub(super) fn withdrawn(&self, now: Instant) -> Option<Suspect> {
        let signal = self.open(DELAY, now).next().map(|window| window.target.1).or(self.overflow)?;
        Some(Suspect { signal, is_own_timer: false })
    }

    /// The call with this number has arrived from this thread.
    pub(super) fn received(&mut self, id: u64, thread: i32, now: Instant) -> Option<Suspect> {
        let suspect = match self.last {
            Some((last, before, _)) if id != last.wrapping_add(1) => {
                let is_own = |window: &&Window| {
                    window.is_timer
                        && [before, window.target.0] == [thread; 2]
                        && self.handlers.contains_key(&window.target)
                };
                let own = self.open(Duration::ZERO, now).find(is_own);
                own.map(|window| Suspect { signal: window.target.1, is_own_timer: true })
                    .or_else(|| self.withdrawn(now))
            }
            _ => None,
        };
        self.last = Some((id, thread, now));
        suspect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALARM: Target = (7, 14);

    #[test]
    fn a_gap_counts_only_while_an_interrupting_signal_is_due() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let suspect = |is_own_timer| Some(Suspect { signal: 14, is_own_timer });
        let mut state = Interruptions::default();
        state.handler(ALARM, false);
        state.timer(ALARM, Some(Duration::from_secs(10)), true, at(0));
        assert_eq!(state.received(1, 7, at(1)), None);
        assert_eq!(state.received(3, 7, at(2)), None, "the timer is not due yet");
        assert_eq!(state.received(4, 7, at(11)), None, "no call is missing");
        assert_eq!(state.received(6, 7, at(12)), suspect(true));
        assert_eq!(state.received(8, 9, at(13)), suspect(false));
        state.handler(ALARM, true);
        assert_eq!(state.withdrawn(at(14)), None);
        state.handler(ALARM, false);
        state.timer(ALARM, None, false, at(15));
        state.received(9, 7, at(20));
        assert_eq!(state.withdrawn(at(21)), None, "the timer was cancelled");
        state.sent(ALARM, false, at(21));
        assert_eq!(state.received(11, 7, at(21)), suspect(false));
    }

    #[test]
    fn a_full_table_suspects_every_gap() {
        let now = Instant::now();
        let mut state = Interruptions::default();
        (0..2000).for_each(|process| state.timer((process, 14), Some(Duration::from_secs(60)), false, now));
        assert!(state.withdrawn(now).is_some());
    }
}
