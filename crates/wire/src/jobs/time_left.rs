//! Workers that end at a known time, such as those in an allocation of Slurm, and which jobs they may start.

use std::time::Duration;

use crate::command::Summary;
use crate::declaration::declare::declare;
use crate::{JobOptions, Json, MAX_JOB_TIME};

/// A job that has outlasted this many workers starts on no other that has an end.
pub const MAX_OUTLASTED: u32 = 2;

declare! {
    /// The time that a worker has for jobs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimeLeft {
        /// `LEFT_MS` until it hands them back.
        pub left: Duration = "LEFT_MS",
        /// `WHOLE_MS`: what was left when a master first accepted it.
        pub whole: Duration = "WHOLE_MS",
    }

    /// What the ends of workers have done to a job.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct CutShort {
        /// `OUTLASTED`: how many workers it has outlasted since its last checkpoint.
        pub outlasted: u32 = "OUTLASTED",
        /// `LONGEST_MS`: the longest run that it has lost. 0 for a job with a checkpoint.
        pub longest: Duration = "LONGEST_MS",
        /// `CHECKPOINT`: a digest of the last one that it has saved since. An attempt may save the same one again.
        pub checkpoint: Option<u32> = "CHECKPOINT",
    }
}

/// How much of its `lifetime` a worker has for jobs without a checkpoint. It needs the rest to stop them.
pub fn time_for_jobs(lifetime: Duration) -> Duration {
    lifetime - (lifetime / 10).min(Duration::from_secs(30))
}

/// What a job asks of a worker that has an end. The default is nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TimeNeed {
    /// The time limit that its user has stated, rounded up. 0 if there is none, or if it has a checkpoint.
    pub limit: Duration,
    /// [`CutShort::longest`].
    pub lost: Duration,
    /// How long the jobs of its batch usually take. 0 if that is unknown, or if it has a checkpoint.
    pub usual: Duration,
    /// Whether no such worker will do.
    pub is_endless: bool,
}

impl TimeNeed {
    /// `timeout`: that of the job, unless it is the default of its master.
    #[inline]
    pub fn of_job(timeout: Option<Duration>, params: &Json, options: Option<&JobOptions>) -> TimeNeed {
        let Some(mut limit) = timeout.filter(|timeout| *timeout < MAX_JOB_TIME) else { return TimeNeed::default() };
        if options.is_some_and(|options| options.checkpoint.is_some()) {
            return TimeNeed::default();
        }
        if options.is_some_and(|options| options.needs.has_name(crate::setup::NEED)) {
            limit = Summary::of(params).time_limit.unwrap_or(limit).min(limit);
        }
        // Each different need takes a lane of the queue.
        let step = match limit.as_secs() {
            0..600 => 1,
            600..172_800 => 60,
            _ => 4 * 3600,
        };
        let seconds = crate::time::micros(limit).div_ceil(1_000_000).next_multiple_of(step);
        TimeNeed { limit: Duration::from_secs(seconds), ..TimeNeed::default() }
    }

    /// The same after what has happened to the job.
    #[must_use]
    #[inline]
    pub fn after(self, cut: Option<CutShort>) -> TimeNeed {
        let CutShort { outlasted, longest, .. } = cut.unwrap_or_default();
        TimeNeed { lost: longest, is_endless: outlasted >= MAX_OUTLASTED, ..self }
    }

    /// Whether the job may start on a worker with this time. `None`: the worker has no end.
    ///
    /// After a lost run it needs clearly more time, or a new worker, which is the best that it can hope for. A new
    /// worker also ignores the usual duration, because this job may be a short one.
    #[inline]
    pub fn fits(&self, time: Option<TimeLeft>) -> bool {
        let Some(TimeLeft { left, whole }) = time else { return true };
        let is_new = whole.saturating_sub(left) <= (whole / 10).max(Duration::from_secs(2));
        !self.is_endless && self.limit <= left && (is_new || self.lost <= left / 3 * 2 && self.usual <= left)
    }
}
