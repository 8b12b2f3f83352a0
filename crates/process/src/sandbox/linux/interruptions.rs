//! Decides whether a signal has made an intercepted system call fail.
//!
//! When a signal arrives, the kernel withdraws a call that is waiting for the broker. It then restarts the call, unless
//! the signal's handler lacks `SA_RESTART`. In that case even `stat` fails with `EINTR`, which programs mistake for a
//! missing file.
//!
//! Notifications have consecutive ids, so a gap reveals a withdrawn call, but not its cause. To find the signal that
//! may have caused it, this module also tracks handlers, timers and the signals that processes send.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The longest expected time between sending a signal and detecting that it has interrupted a system call.
const MAX_SIGNAL_DELAY: Duration = Duration::from_secs(1);

/// Limits the two tables of an [`InterruptionTracker`]: the signal handlers that processes have installed, and the
/// intervals in which a signal may arrive. If one is full, the tracker may blame a signal wrongly, but misses none.
const MAX_ENTRIES: usize = 1024;

/// A pid and a signal number.
pub(super) type SignalTarget = (i32, i32);

/// An interval during which a signal may be delivered.
struct SignalWindow {
    target: SignalTarget,
    from: Instant,
    /// The end of the window, or `None` for a repeating timer.
    until: Option<Instant>,
    is_timer: bool,
}

/// The signal that may have made a call fail.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SuspectedSignal {
    pub(super) signal: i32,
    /// Whether the signal probably came from the interrupted thread's own timer: the same thread made the system calls
    /// just before and after the missing notification, and its timer expired in between.
    pub(super) is_own_timer: bool,
}

#[derive(Default)]
pub(super) struct InterruptionTracker {
    /// The id, thread and time of the last notification.
    last: Option<(u64, i32, Instant)>,
    /// Whether each known handler has `SA_RESTART`. Any other is assumed to lack it.
    handlers: HashMap<SignalTarget, bool>,
    windows: Vec<SignalWindow>,
    /// A signal that could not be tracked because `windows` was full. From then on, it is a suspect for every
    /// interrupted system call.
    overflow: Option<i32>,
}

impl InterruptionTracker {
    pub(super) fn expects_signals(&self) -> bool {
        !self.windows.is_empty() || self.overflow.is_some()
    }

    pub(super) fn restarts(&self, target: SignalTarget) -> bool {
        self.handlers.get(&target) == Some(&true)
    }

    pub(super) fn set_handler(&mut self, target: SignalTarget, restarts: bool) {
        if self.handlers.len() >= MAX_ENTRIES {
            self.handlers.retain(|known, _| self.windows.iter().any(|window| window.target == *known));
        }
        self.handlers.insert(target, restarts);
    }

    /// Records that a timer was set to expire after `delay`, or cancelled if that is `None`.
    pub(super) fn set_timer(&mut self, target: SignalTarget, delay: Option<Duration>, repeats: bool, now: Instant) {
        let is_replaced = |window: &SignalWindow| window.is_timer && window.target == target;
        self.windows.retain(|window| !is_replaced(window) || window.from <= now);
        for window in self.windows.iter_mut().filter(|window| is_replaced(window)) {
            window.until.get_or_insert(now);
        }
        if let Some(from) = delay.and_then(|delay| now.checked_add(delay)) {
            self.add(SignalWindow { target, from, until: (!repeats).then_some(from), is_timer: true }, now);
        }
    }

    /// Records that a signal is sent now or, with `repeats`, at any time from now on.
    pub(super) fn on_signal(&mut self, target: SignalTarget, repeats: bool, now: Instant) {
        self.add(SignalWindow { target, from: now, until: (!repeats).then_some(now), is_timer: false }, now);
    }

    fn add(&mut self, window: SignalWindow, now: Instant) {
        self.windows.retain(|old| old.until.is_none_or(|until| now.duration_since(until) <= MAX_SIGNAL_DELAY));
        if self.windows.len() < MAX_ENTRIES {
            self.windows.push(window);
        } else if !self.restarts(window.target) {
            self.overflow = Some(window.target.1);
        }
    }

    /// The delivery windows of the signals that may have interrupted a system call: those that have begun, and had not
    /// ended more than `slack` before the last notification. Signals whose handlers have `SA_RESTART` are excluded.
    fn open_windows(&self, slack: Duration, now: Instant) -> impl Iterator<Item = &SignalWindow> {
        let since = self.last.map_or(now, |(.., at)| at);
        self.windows.iter().filter(move |window| {
            let has_ended = window.until.is_some_and(|until| since.duration_since(until) > slack);
            window.from <= now && !has_ended && !self.restarts(window.target)
        })
    }

    /// The signals that may interrupt this process now, and whether each one repeats.
    pub(super) fn due_for(&self, process: i32, now: Instant) -> Vec<(i32, bool)> {
        let own = self.open_windows(MAX_SIGNAL_DELAY, now).filter(|window| window.target.0 == process);
        own.map(|window| (window.target.1, window.until.is_none())).collect()
    }

    /// Returns the signal that may have interrupted a system call while it was waiting for the broker.
    pub(super) fn on_withdrawn(&self, now: Instant) -> Option<SuspectedSignal> {
        let signal = self.open_windows(MAX_SIGNAL_DELAY, now).next().map(|window| window.target.1).or(self.overflow)?;
        Some(SuspectedSignal { signal, is_own_timer: false })
    }

    /// Records a seccomp notification. A gap in the notification ids means that an earlier system call was interrupted;
    /// in that case, returns the signal that may be to blame.
    pub(super) fn on_call(&mut self, id: u64, thread: i32, now: Instant) -> Option<SuspectedSignal> {
        let suspect = match self.last {
            Some((last, before, _)) if id != last.wrapping_add(1) => {
                let is_own = |window: &&SignalWindow| {
                    window.is_timer
                        && [before, window.target.0] == [thread; 2]
                        && self.handlers.contains_key(&window.target)
                };
                let own = self.open_windows(Duration::ZERO, now).find(is_own);
                own.map(|window| SuspectedSignal { signal: window.target.1, is_own_timer: true })
                    .or_else(|| self.on_withdrawn(now))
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

    const ALARM: SignalTarget = (7, 14);

    #[test]
    fn a_gap_counts_only_while_an_interrupting_signal_is_due() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let suspect = |is_own_timer| Some(SuspectedSignal { signal: 14, is_own_timer });
        let mut state = InterruptionTracker::default();
        state.set_handler(ALARM, false);
        state.set_timer(ALARM, Some(Duration::from_secs(10)), true, at(0));
        assert_eq!(state.on_call(1, 7, at(1)), None);
        assert_eq!(state.on_call(3, 7, at(2)), None, "the timer is not due yet");
        assert_eq!(state.on_call(4, 7, at(11)), None, "no call is missing");
        assert_eq!(state.on_call(6, 7, at(12)), suspect(true));
        assert_eq!(state.on_call(8, 9, at(13)), suspect(false));
        state.set_handler(ALARM, true);
        assert_eq!(state.on_withdrawn(at(14)), None);
        state.set_handler(ALARM, false);
        state.set_timer(ALARM, None, false, at(15));
        state.on_call(9, 7, at(20));
        assert_eq!(state.on_withdrawn(at(21)), None, "the timer was cancelled");
        state.on_signal(ALARM, false, at(21));
        assert_eq!(state.on_call(11, 7, at(21)), suspect(false));
    }

    #[test]
    fn a_full_table_suspects_every_gap() {
        let now = Instant::now();
        let mut state = InterruptionTracker::default();
        (0..2000).for_each(|process| state.set_timer((process, 14), Some(Duration::from_secs(60)), false, now));
        assert!(state.on_withdrawn(now).is_some());
    }
}
