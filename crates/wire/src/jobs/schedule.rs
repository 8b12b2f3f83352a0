//! The scheduling options that an update changes in place, without replacing a job.

use std::time::Duration;

use super::needs::MAX_MEMORY;
use crate::declaration::codecs::{Within, ms};
use crate::declaration::declare::{Flat, declare};
use crate::{Attempt, JobId, MAX_ATTEMPTS, MAX_JOB_TIME, MAX_PRIORITY, ServiceName};

declare! {
    /// The options of an unfinished job that can change. They mean the same as in `SUBMIT`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Schedule {
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY" as Within<0, { MAX_PRIORITY as u64 }>,
        /// `TIMEOUT_MS`. `None` means the master's default.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as Within<1, { ms(MAX_JOB_TIME) }>,
        /// `MEMORY` in bytes.
        pub memory: Option<u64> = "MEMORY" as Within<1, MAX_MEMORY>,
        /// `ATTEMPTS`. `None` means the master's default.
        pub attempts: Option<u32> = "ATTEMPTS" as Within<1, { MAX_ATTEMPTS as u64 }>,
    }

    /// What a master lists about a job whose schedule it can change. Defaults are filled in.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Scheduled {
        /// Its current schedule.
        pub current: Schedule = "" as Flat,
        /// `SUBMITTED`: the schedule that its `IDENTITY` stands for, if `RETRY` has changed it since.
        pub submitted: Option<Schedule> = "SUBMITTED",
        /// `DEFAULT_TIMEOUT_MS` of the master.
        pub default_timeout: Duration = "DEFAULT_TIMEOUT_MS",
    }

    /// A new schedule for some jobs of a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Reschedule {
        /// The schedule.
        pub schedule: Schedule = "" as Flat,
        /// `JOBS`.
        pub jobs: Vec<NewIdentity> = "JOBS",
    }

    /// A job that is rescheduled.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NewIdentity {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `IDENTITY` from now on.
        pub identity: ServiceName = "IDENTITY",
    }

    /// The limits of one attempt.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Limits {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `TIMEOUT_MS`, from the start of the attempt.
        pub timeout: Duration = "TIMEOUT_MS" as Within<1, { ms(MAX_JOB_TIME) }>,
        /// `MEMORY` in bytes.
        pub memory: Option<u64> = "MEMORY" as Within<1, MAX_MEMORY>,
    }
}
