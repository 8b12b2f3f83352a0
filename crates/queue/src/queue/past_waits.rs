//! Records why a job waited, so that this can still be explained after it has finished.
//!
//! The reason is recorded per job class, not per job. When a job starts, it takes the latest reason that applied while
//! it was waiting.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::time::{Time, span_text};

use super::job_classes::JobClassId;
use super::signed_time::SignedTime;
use super::state_machine::Queue;

/// The minimum interval between two checks of one ready queue.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Only this many of the most urgent ready queues are checked.
const MAX_CHECKED_CLASSES: usize = 32;
/// Waits shorter than this are not explained to the user.
pub(super) const NEGLIGIBLE_WAIT: Duration = Duration::from_millis(100);

/// Why a job did not start immediately. The discriminants are persisted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum PastWait {
    #[default]
    Unknown = 0,
    Busy = 1,
    NoWorker = 2,
    Unavailable = 3,
    Limit = 4,
    Delay = 5,
    Elsewhere = 6,
    After = 7,
    /// The attempt was already running, and was resumed when its worker reconnected.
    Resumed = 8,
}

impl PastWait {
    pub(super) const ALL: [PastWait; 9] = [
        PastWait::Unknown,
        PastWait::Busy,
        PastWait::NoWorker,
        PastWait::Unavailable,
        PastWait::Limit,
        PastWait::Delay,
        PastWait::Elsewhere,
        PastWait::After,
        PastWait::Resumed,
    ];
}

/// The reasons why a ready queue has been stalled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct StallRecord {
    next_check: Time,
    was_busy: bool,
    /// The most recent wait reason other than busy workers, and when it stopped applying (`None` while it still
    /// applies).
    last: Option<(PastWait, Option<SignedTime>)>,
}

impl StallRecord {
    /// Ends the stall, and returns the wait reason for a job that has been waiting since `since` and starts now.
    #[inline]
    pub(super) fn end(&mut self, since: SignedTime, now: SignedTime) -> PastWait {
        let last = self.last.as_mut().and_then(|(cause, end)| (since < *end.get_or_insert(now)).then_some(*cause));
        last.unwrap_or(if self.was_busy { PastWait::Busy } else { PastWait::Unknown })
    }
}

impl Queue {
    /// Records why jobs are still waiting after dispatch. `cause_of` gives the scheduler's reason for a job class.
    pub fn record_stalls(&mut self, cause_of: impl Fn(&Queue, JobClassId) -> PastWait, now: Time) {
        let heads = self.ready_queues.heads().take(MAX_CHECKED_CLASSES).map(|(class, _)| class);
        let due: Vec<JobClassId> = heads.filter(|class| self.classes.stall(*class).next_check <= now).collect();
        for class in due {
            let cause = cause_of(self, class);
            let stall = self.classes.stall(class);
            stall.next_check = now + CHECK_INTERVAL;
            match cause {
                PastWait::Busy => stall.was_busy = true,
                cause => stall.last = Some((cause, None)),
            }
        }
    }
}

impl super::QueueReport<'_> {
    /// Describes how long and why a job waited before its last attempt. `None` if that attempt started immediately or
    /// is unknown.
    pub fn describe_wait(&self, number: JobNumber, now: Time) -> Option<String> {
        let job = self.table.get(number)?;
        let (started, took) = job.last_run(SignedTime::at(now))?;
        let waited = started.since(job.accepted);
        let service = self.classes.service(job.class);
        if waited < NEGLIGIBLE_WAIT && job.attempt <= 1 {
            return None;
        }
        let because = match job.past_wait {
            PastWait::Resumed => {
                return Some(format!(
                    "its worker reconnected with the job {} after it was submitted",
                    span_text(waited)
                ));
            }
            // Give no reason, because part of the time was spent on earlier attempts.
            _ if job.attempt > 1 => String::new(),
            PastWait::Unknown => String::new(),
            PastWait::Busy => format!(", as all workers that offer `{service}` were busy"),
            PastWait::NoWorker => format!(", as no worker offered `{service}`"),
            PastWait::Unavailable => format!(
                ", as the workers that offer `{service}` were down, draining, quarantined or promised \
                 to other masters"
            ),
            PastWait::Elsewhere => format!(", as only workers at other masters offered `{service}`"),
            PastWait::Limit => ", as its queue was at its limit".to_owned(),
            PastWait::After => ", as it waited for other jobs".to_owned(),
            PastWait::Delay => ", as it was submitted with a delay".to_owned(),
        };
        let ran = if job.running().is_none() { format!(", and ran for {}", span_text(took)) } else { String::new() };
        let earlier =
            job.earlier_failure().map(|why| format!("; the previous attempt failed: {why}")).unwrap_or_default();
        let what = if job.attempt > 1 { "this attempt" } else { "it" };
        Some(format!("{what} started after {}{because}{ran}{earlier}", span_text(waited)))
    }
}
