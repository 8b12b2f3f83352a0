//! A node's timekeeping: computes its next deadline, and detects process suspensions and stuck state machines.
//!
//! After a tick at `now`, no deadline may be at or before `now`, or the node would spin. That would be a bug in the
//! state machine: a debug build panics, and the simulator reports it. A release build logs it once and ticks that
//! machine with backoff, down to once a second. One feature may then stall, but the rest of the node keeps running,
//! obeys signals and does not use up a core.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Input;
use mutirao_state_machine::ring_set::earlier;
use mutirao_state_machine::{JobNumber, LogLevel, StateMachine};
use mutirao_wire::time::{Backoff, Seconds, Time};

use super::Node;

/// If an input arrives this long after the node's deadline, the process is assumed to have been suspended or starved
/// rather than merely busy. The effective threshold is capped at the heartbeat interval.
const SUSPEND_THRESHOLD: Duration = Duration::from_millis(500);

/// The backoff for a state machine that is still due after a tick. It doubles each time, up to about a second.
const STUCK_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(1024));

/// A stuck state machine is logged after this many consecutive ticks.
const LOG_AFTER_TICKS: u32 = 5;

/// The maximum number of extra ticks for work that a tick itself has made due, such as a message to the group.
const MAX_EXTRA_TICKS: usize = 8;

/// The state for detecting suspensions and stuck state machines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TickMonitor {
    /// When the node next wakes up even if nothing else is due. Waking up late reveals that the process was suspended.
    next_wakeup: Time,
    /// The end of the last detected process suspension. Lateness before this time is not counted a second time.
    compensated_until: Time,
    /// The state machines that are being throttled, by name.
    stuck: BTreeMap<&'static str, StuckMachine>,
    /// Describes a state machine that was still due after the last tick.
    pub(super) stall: Option<String>,
    /// The value of `Queue::progress_marker` after the last tick, to detect ticks in which the queue makes no progress.
    queue_marker: Option<(Option<JobNumber>, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StuckMachine {
    /// The number of consecutive ticks after which the machine was still due.
    ticks: u32,
    /// The machine's deadlines are deferred until this time.
    until: Time,
    logged: bool,
}

impl TickMonitor {
    pub(super) fn new(next_wakeup: Time, now: Time) -> TickMonitor {
        TickMonitor { next_wakeup, compensated_until: now, ..TickMonitor::default() }
    }

    /// A state machine's deadline, deferred to the end of its backoff if it is stuck.
    fn deadline(&self, machine: &'static str, due: Option<Time>) -> Option<Time> {
        match self.stuck.get(machine) {
            None => due,
            Some(stuck) => due.map(|due| due.max(stuck.until)),
        }
    }

    /// Detects state machines that are still due after a tick at `now`. Returns a warning to log, if any.
    fn after_tick(&mut self, deadlines: &[(&'static str, Option<Time>)], now: Time) -> Option<String> {
        self.stall = None;
        let mut warning = None;
        for (machine, due) in deadlines {
            let Some(due) = due.filter(|due| *due <= now) else {
                if let Some(stuck) = self.stuck.get_mut(machine) {
                    stuck.ticks = 0;
                    stuck.until = Time::ZERO;
                }
                continue;
            };
            let new = StuckMachine { ticks: 0, until: now, logged: false };
            let stuck = self.stuck.entry(machine).or_insert(new);
            stuck.until = now + STUCK_BACKOFF.delay(stuck.ticks);
            stuck.ticks = stuck.ticks.saturating_add(1);
            let what = format!("after a tick at {now:?} the {machine} is still due, since {due:?}");
            if stuck.ticks >= LOG_AFTER_TICKS && !stuck.logged {
                stuck.logged = true;
                warning = Some(format!(
                    "bug: {what}. That component now runs at most once a second and may not work; the others are \
                     unaffected. Please report this line. A restart of this node may help"
                ));
            }
            self.stall = Some(what);
        }
        warning
    }
}

impl Node {
    /// The latest time at which [`Input::Tick`] must be passed. `None` if no timer is pending.
    pub(crate) fn deadline(&self) -> Option<Time> {
        debug_assert!(!self.has_deferred_work, "unsettled work may have a deadline");
        // The regular wake-up detects process suspensions, which could cause false peer timeouts. A node without peers
        // does not need it.
        let next_wakeup = self.registry.deadline().filter(|_| !self.own.stopped).map(|_| self.progress.next_wakeup);
        self.deadlines().iter().map(|(machine, due)| self.progress.deadline(machine, *due)).fold(next_wakeup, earlier)
    }

    /// Advances the node's time. If the last deadline was missed by a wide margin, the process was suspended, and that
    /// time must not count towards peer timeouts.
    pub(super) fn advance(&mut self, now: Time) {
        let lost = self.deadline().map_or(Duration::ZERO, |due| now.since(due.max(self.progress.compensated_until)));
        if lost > SUSPEND_THRESHOLD.min(self.own.config.interval) {
            self.progress.compensated_until = now;
            self.compensate_for_suspend(lost, now);
            let lost = Seconds(lost);
            let text = format!(
                "this process was suspended for {lost} s; this time does not count towards the timeouts of peers"
            );
            self.outbox.log(LogLevel::Info, text);
        }
        self.own.now = now;
        if self.progress.next_wakeup <= now {
            self.progress.next_wakeup = now + self.own.config.interval;
        }
    }

    /// Ticks again for any work that the tick itself has made due, and then checks that no state machine is stuck.
    pub(super) fn finish_tick(&mut self) {
        let now = self.own.now;
        let mut left = self.deadlines_after_tick();
        for _ in 0..MAX_EXTRA_TICKS {
            if !left.iter().any(|(_, due)| due.is_some_and(|due| due <= now)) {
                break;
            }
            self.process_input(Input::Tick, now);
            self.settle(now);
            left = self.deadlines_after_tick();
        }
        if self.progress.stuck.is_empty() && left.iter().all(|(_, due)| due.is_none_or(|due| due > now)) {
            return;
        }
        let warning = self.progress.after_tick(&left, now);
        debug_assert!(self.progress.stall.is_none(), "{}", self.progress.stall.as_deref().unwrap_or_default());
        if let Some(text) = warning {
            self.outbox.log(LogLevel::Warn, text);
        }
    }

    /// The deadlines to check for stuck state machines. The queue is exempt as long as it makes progress: it handles
    /// due jobs in batches, so that a node with a million jobs stays responsive.
    fn deadlines_after_tick(&mut self) -> [(&'static str, Option<Time>); Node::MACHINES] {
        let mut deadlines = self.deadlines();
        let front = self.queue.progress_marker();
        if self.progress.queue_marker.replace(front) != Some(front)
            && let Some((_, due)) = deadlines.iter_mut().find(|(machine, _)| *machine == QUEUE)
        {
            *due = None;
        }
        deadlines
    }
}

/// The name of the job queue in the list of deadlines.
const QUEUE: &str = "queue";

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Time {
        Time::ZERO + Duration::from_millis(n)
    }

    #[test]
    fn a_stuck_machine_is_logged_once_and_throttled_without_delaying_the_others() {
        let mut progress = TickMonitor::default();
        let mut now = ms(1000);
        let mut logged = 0;
        let mut ticks = 0;
        while now < ms(61_000) {
            logged +=
                usize::from(progress.after_tick(&[("worker", Some(ms(7))), ("load", Some(ms(99_999)))], now).is_some());
            assert_eq!(progress.deadline("load", Some(ms(99_999))), Some(ms(99_999)));
            let next = progress.deadline("worker", Some(ms(7))).unwrap();
            assert!(next > now, "it is not due at once again");
            now = next;
            ticks += 1;
        }
        assert_eq!(logged, 1);
        assert!((60..80).contains(&ticks), "{ticks} ticks in a minute");
        assert!(progress.stall.as_deref().unwrap().contains("the worker is still due"));
    }

    #[test]
    fn a_machine_that_recovers_is_no_longer_throttled() {
        let mut progress = TickMonitor::default();
        for _ in 0..20 {
            progress.after_tick(&[("worker", Some(ms(7)))], ms(1000));
        }
        assert!(progress.deadline("worker", Some(ms(1001))) > Some(ms(1900)));
        assert_eq!(progress.after_tick(&[("worker", Some(ms(2010)))], ms(2005)), None);
        assert_eq!((progress.deadline("worker", Some(ms(2010))), progress.stall), (Some(ms(2010)), None));
    }
}
