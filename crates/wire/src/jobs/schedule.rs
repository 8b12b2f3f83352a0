//! The scheduling options that a batch update can change in place, without replacing the job.

use std::time::Duration;

use super::needs::MAX_MEMORY;
use crate::declaration::codecs::{InRange, ms};
use crate::declaration::declare::{Flat, Sparse, declare};
use crate::{Attempt, JobId, MAX_ATTEMPTS, MAX_JOB_TIME, MAX_PRIORITY, ServiceName};

declare! {
    /// The options of an unfinished job that can change. They mean the same as in `SUBMIT`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct SchedulingOptions {
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY" as InRange<0, { MAX_PRIORITY as u64 }>,
        /// `TIMEOUT_MS`. `None` means the master's default.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as InRange<1, { ms(MAX_JOB_TIME) }>,
        /// `MEMORY` in bytes.
        pub memory: Option<u64> = "MEMORY" as InRange<1, MAX_MEMORY>,
        /// `ATTEMPTS`. `None` means the master's default.
        pub attempts: Option<u32> = "ATTEMPTS" as InRange<1, { MAX_ATTEMPTS as u64 }>,
        /// `LOCAL`.
        pub local: bool = "LOCAL" as Sparse,
        /// `LAB_ONLY`.
        pub lab_only: bool = "LAB_ONLY" as Sparse,
    }

    /// The scheduling options that a master lists for a job that it can reschedule. Defaults are filled in.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct SchedulingInfo {
        /// The job's current scheduling options.
        pub current: SchedulingOptions = "" as Flat,
        /// `SUBMITTED`: the original scheduling options, from which `IDENTITY` was computed. Set only if `RETRY` or
        /// `SET` has changed them.
        pub submitted: Option<SchedulingOptions> = "SUBMITTED",
        /// `DEFAULT_TIMEOUT_MS` of the master.
        pub default_timeout: Duration = "DEFAULT_TIMEOUT_MS",
    }

    /// New scheduling options for some jobs of a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Reschedule {
        /// The new scheduling options.
        pub schedule: SchedulingOptions = "" as Flat,
        /// `JOBS` to reschedule.
        pub jobs: Vec<NewIdentity> = "JOBS",
    }

    /// A job to reschedule, with its new identity.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewIdentity {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `IDENTITY`: the job's new identity.
        pub identity: ServiceName = "IDENTITY",
    }

    /// The limits of one attempt.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AttemptLimits {
        /// The attempt that the limits apply to.
        pub attempt: Attempt = "" as Flat,
        /// `TIMEOUT_MS`, from the start of the attempt.
        pub timeout: Duration = "TIMEOUT_MS" as InRange<1, { ms(MAX_JOB_TIME) }>,
        /// `MEMORY` in bytes.
        pub memory: Option<u64> = "MEMORY" as InRange<1, MAX_MEMORY>,
    }
}
