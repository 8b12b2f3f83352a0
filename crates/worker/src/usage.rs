//! Estimates whether a third-party borrower still needs a worker. Many such borrowers never release workers, and many
//! generate a task every few seconds forever. Only *steady work* therefore counts: consecutive tasks with no sign of an
//! empty queue between them.

use std::time::Duration;

use mutirao_wire::time::Time;

use super::session::ANSWER_TIMEOUT;

/// How long a worker stays without steady work, unless its lease is longer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The idle timeout at a borrower of generation 2026/2, which may leave a worker idle for a minute before using it
/// again.
const COURSE_IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The minimum duration of a series of tasks that counts as steady work.
const MIN_STEADY_WORK: Duration = Duration::from_secs(10);

/// A longer gap before a pushed task means that the borrower's queue was empty.
const MAX_TASK_GAP: Duration = Duration::from_millis(2500);

/// The time within which the next task of a series usually arrives.
const USUAL_TASK_GAP: Duration = Duration::from_secs(1);

/// The delay before trying to leave again, when leaving now might lose a task.
const LEAVE_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct BorrowerUsage {
    pub(super) idle_timeout: Duration,
    /// When the worker tries to go home.
    pub(super) due: Time,
    /// When the current series of tasks began.
    busy_since: Option<Time>,
    /// When a task last began or ended.
    last_task: Time,
}

impl BorrowerUsage {
    pub(super) fn new(lease: Option<Duration>, now: Time) -> BorrowerUsage {
        let idle_timeout = IDLE_TIMEOUT.max(lease.unwrap_or_default());
        BorrowerUsage { idle_timeout, due: now + idle_timeout, busy_since: None, last_task: now }
    }

    pub(super) fn allow_long_pauses(&mut self) {
        self.due = self.due + COURSE_IDLE_TIMEOUT.saturating_sub(self.idle_timeout);
        self.idle_timeout = self.idle_timeout.max(COURSE_IDLE_TIMEOUT);
    }

    /// Records the start of a task. `was_ready` is true if the task arrived as soon as the worker asked for one. A
    /// longer gap since the previous task is then tolerated, because the worker may have spent it waiting for an ACK.
    pub(super) fn task_began(&mut self, was_ready: bool, now: Time) {
        let longest_pause = if was_ready { ANSWER_TIMEOUT + USUAL_TASK_GAP } else { MAX_TASK_GAP };
        if self.busy_since.is_none() || now.since(self.last_task) > longest_pause {
            self.busy_since = Some(now);
        }
        self.last_task = now;
    }

    pub(super) fn task_ended(&mut self, now: Time) {
        self.last_task = now;
        if self.busy_since.is_some_and(|since| now.since(since) >= MIN_STEADY_WORK) {
            self.due = now + self.idle_timeout;
        }
    }

    pub(super) fn found_no_task(&mut self) {
        self.busy_since = None;
    }

    pub(super) fn is_between_tasks(&self, now: Time) -> bool {
        self.busy_since.is_some() && now.since(self.last_task) < USUAL_TASK_GAP
    }

    pub(super) fn postpone(&mut self, now: Time) {
        self.due = now + LEAVE_RETRY_DELAY;
    }
}
