//! Remembers why a job waited, so that it can be explained after its end.
//!
//! The cause is noted for each lane, not for each job. A job that starts takes the latest cause that held while it
//! waited.

use std::time::Duration;

use mutirao_state_machine::JobNumber;
use mutirao_wire::ServiceName;
use mutirao_wire::time::{Seconds, Time};

use super::moment::Moment;
use super::names::Pair;
use super::state_machine::Queue;

/// The shortest time between two checks of one lane.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Only this many of the most urgent lanes are checked.
const CHECKED_LANES: usize = 32;
/// A shorter wait needs no explanation.
pub(super) const NO_WAIT: Duration = Duration::from_millis(100);

/// Why a job did not start at once. The numbers are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Wait {
    #[default]
    Unknown = 0,
    Busy = 1,
    NoWorker = 2,
    Unavailable = 3,
    Limit = 4,
    Delay = 5,
    Elsewhere = 6,
    After = 7,
    /// The attempt had begun earlier, and its worker has brought it back.
    Resumed = 8,
}

impl Wait {
    pub(super) const ALL: [Wait; 9] = [
        Wait::Unknown,
        Wait::Busy,
        Wait::NoWorker,
        Wait::Unavailable,
        Wait::Limit,
        Wait::Delay,
        Wait::Elsewhere,
        Wait::After,
        Wait::Resumed,
    ];
}

/// What has held up a lane.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Stall {
    next_check: Time,
    was_busy: bool,
    /// The latest cause other than busy workers, and when it ended.
    last: Option<(Wait, Option<Moment>)>,
}

impl Stall {
    /// The cause for a job that starts now, and has waited since `since`.
    #[inline]
    pub(super) fn end(&mut self, since: Moment, now: Moment) -> Wait {
        let last = self.last.as_mut().and_then(|(cause, end)| (since < *end.get_or_insert(now)).then_some(*cause));
        last.unwrap_or(if self.was_busy { Wait::Busy } else { Wait::Unknown })
    }
}

impl Queue {
    /// Notes why jobs still wait after all possible starts. `cause_of` judges the workers of a service and method.
    pub fn note_stalls(&mut self, cause_of: impl Fn(&ServiceName, &ServiceName) -> Wait, now: Time) {
        let heads = self.lanes.heads().take(CHECKED_LANES).map(|(pair, _)| pair);
        let due: Vec<Pair> = heads.filter(|pair| self.names.stall(*pair).next_check <= now).collect();
        for pair in due {
            let cause = match self.is_at_limit(self.names.queue(pair)) {
                true => Wait::Limit,
                false => cause_of(self.names.service(pair), self.names.method(pair)),
            };
            let stall = self.names.stall(pair);
            stall.next_check = now + CHECK_EVERY;
            match cause {
                Wait::Busy => stall.was_busy = true,
                cause => stall.last = Some((cause, None)),
            }
        }
    }

    /// What happened to a job before its last attempt. `None` if that began at once, or is not known.
    pub fn past(&self, number: JobNumber, now: Time) -> Option<String> {
        let job = self.table.get(number)?;
        let (begun, took) = job.last_run(Moment::at(now))?;
        let waited = begun.since(job.accepted);
        let service = self.names.service(job.pair);
        if waited < NO_WAIT && job.attempt <= 1 {
            return None;
        }
        let because = match job.wait {
            Wait::Resumed => {
                return Some(format!("its worker came back with it {} s after it was submitted", Seconds(waited)));
            }
            // Earlier attempts have taken a part of the time.
            _ if job.attempt > 1 => String::new(),
            Wait::Unknown => String::new(),
            Wait::Busy => format!(", as all workers that offer `{service}` were busy"),
            Wait::NoWorker => format!(", as no worker offered `{service}`"),
            Wait::Unavailable => format!(
                ", as the workers that offer `{service}` were down, draining, quarantined or promised to others"
            ),
            Wait::Elsewhere => format!(", as only workers at other masters offered `{service}`"),
            Wait::Limit => ", as its queue was at its limit".to_owned(),
            Wait::After => ", as it waited for other jobs".to_owned(),
            Wait::Delay => ", as its DELAY_MS said".to_owned(),
        };
        let ran = if job.running().is_none() { format!(", and ran for {} s", Seconds(took)) } else { String::new() };
        let earlier =
            job.earlier_failure().map(|why| format!("; the attempt before failed: {why}")).unwrap_or_default();
        let what = if job.attempt > 1 { "this attempt" } else { "it" };
        Some(format!("{what} started after {} s{because}{ran}{earlier}", Seconds(waited)))
    }
}
