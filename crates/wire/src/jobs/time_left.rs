//! The fields that describe workers with a time limit, such as those in a Slurm allocation, and the attempts that those
//! limits have interrupted.

use std::time::Duration;

use crate::declaration::declare::declare;

declare! {
    /// The time that a worker has left for running jobs.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimeLeft {
        /// `LEFT_MS`: the time until the worker hands its jobs back.
        pub left: Duration = "LEFT_MS",
        /// `WHOLE_MS`: the time that was left when a master first accepted the worker.
        pub whole: Duration = "WHOLE_MS",
    }

    /// A record of the job's attempts that were interrupted because workers reached their time limits.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimeLimitLosses {
        /// `OUTLASTED`: how many attempts since the job's last checkpoint ran for at least half of their worker's
        /// lifetime and were still interrupted by its end.
        pub outlasted: u32 = "OUTLASTED",
        /// `LONGEST_MS`: the duration of the longest interrupted attempt. 0 for a job with a checkpoint.
        pub longest: Duration = "LONGEST_MS",
        /// `CHECKPOINT`: a digest of the job's latest checkpoint since it was first interrupted. Only a checkpoint with
        /// a different digest resets this record.
        pub checkpoint: Option<u32> = "CHECKPOINT",
    }
}
