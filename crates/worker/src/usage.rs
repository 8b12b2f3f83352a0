//! Tells whether a foreign borrower still needs a worker. Many never release one, and many make a task every few
//! seconds for ever. So only steady work counts: tasks in a row, without a sign of an empty queue between them.

use std::time::Duration;

use mutirao_wire::time::Time;

use super::session::ANSWER;

/// How long a worker stays without steady work, unless its lease is longer.
const PATIENCE: Duration = Duration::from_secs(30);

/// The same at a borrower of 2026/2, which may keep a worker idle for a minute before it uses it again.
const LONG_PATIENCE: Duration = Duration::from_secs(120);

/// Work that lasts this long is steady.
const STEADY: Duration = Duration::from_secs(10);

/// A longer pause before a pushed task shows an empty queue.
const GAP: Duration = Duration::from_millis(2500);

/// The time in which the next task of a row usually comes.
const NEXT_TASK: Duration = Duration::from_secs(1);

/// The pause between attempts to leave without losing a task.
const AGAIN: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Usage {
    pub(super) patience: Duration,
    /// When the worker tries to go home.
    pub(super) due: Time,
    /// When the current row of tasks began.
    busy_since: Option<Time>,
    /// When a task last began or ended.
    last_task: Time,
}

impl Usage {
    pub(super) fn new(lease: Option<Duration>, now: Time) -> Usage {
        let patience = PATIENCE.max(lease.unwrap_or_default());
        Usage { patience, due: now + patience, busy_since: None, last_task: now }
    }

    pub(super) fn allow_long_pauses(&mut self) {
        self.due = self.due + LONG_PATIENCE.saturating_sub(self.patience);
        self.patience = self.patience.max(LONG_PATIENCE);
    }

    /// `was_ready`: the task came as soon as the worker asked. The pause before it may then be the wait for an ACK.
    pub(super) fn task_began(&mut self, was_ready: bool, now: Time) {
        let longest_pause = if was_ready { ANSWER + NEXT_TASK } else { GAP };
        if self.busy_since.is_none() || now.since(self.last_task) > longest_pause {
            self.busy_since = Some(now);
        }
        self.last_task = now;
    }

    pub(super) fn task_ended(&mut self, now: Time) {
        self.last_task = now;
        if self.busy_since.is_some_and(|since| now.since(since) >= STEADY) {
            self.due = now + self.patience;
        }
    }

    pub(super) fn found_no_task(&mut self) {
        self.busy_since = None;
    }

    pub(super) fn is_between_tasks(&self, now: Time) -> bool {
        self.busy_since.is_some() && now.since(self.last_task) < NEXT_TASK
    }

    pub(super) fn postpone(&mut self, now: Time) {
        self.due = now + AGAIN;
    }
}
