//! The task RETRY, which queues an ended job again with other limits or inputs.
//!
//! It is no part of KICK, because earlier releases would ignore its fields there, and run the job as it was.

use std::time::Duration;

use super::job_options::Label;
use super::needs::{MAX_MEMORY, Stated};
use crate::declaration::codecs::{Within, ms};
use crate::declaration::declare::{Flat, Sparse, declare};
use crate::{JobOptions, JobRef, MAX_JOB_TIME, MAX_SLOTS, Needs, ServiceName};

declare! {
    /// How a job is changed before it runs again. What is not given stays as it is.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct RetryOptions {
        /// `CANCELLED`: the job may also be a cancelled one.
        pub cancelled: bool = "CANCELLED" as Sparse,
        /// `SLOTS`: how many slots of one worker it takes, 1 to 1024.
        pub slots: Option<u32> = "SLOTS" as Within<1, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: how many bytes are set aside for it, 1 to 2^53 - 1.
        pub memory: Option<u64> = "MEMORY" as Within<1, MAX_MEMORY>,
        /// `TIMEOUT_MS`: how long one attempt may take, 1 ms to 365 days.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as Within<1, { ms(MAX_JOB_TIME) }>,
    }

    /// `RETRY`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Retry {
        /// Which job.
        pub job: JobRef = "" as Flat,
        /// Its new limits.
        pub options: RetryOptions = "" as Flat,
        /// `FILES`: the set that takes the place of its set of files.
        pub files: Option<ServiceName> = "FILES" as Label,
        /// `TREE`, with `FILES`: that set has directories or executable files.
        pub tree: bool = "TREE" as Sparse,
    }

    /// All that `RETRY` can change about a job, as it is afterwards. Of two revisions, the greater one counts.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Revision {
        /// `FIRST_ATTEMPT`: attempts with lower numbers are from before the change.
        pub first_attempt: u32 = "FIRST_ATTEMPT" as Within<1, { u32::MAX as u64 }>,
        /// `TIMEOUT_MS` of an attempt.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `SLOTS`, `MEMORY` and `NEEDS`.
        pub needs: Needs = "SLOTS" | "MEMORY" | "NEEDS" as Stated,
        /// `FILES`.
        pub files: Option<ServiceName> = "FILES" as Label,
        /// `TREE`.
        pub tree: bool = "TREE" as Sparse,
    }
}

impl Retry {
    /// The options of the job after this request.
    pub fn applied_to(&self, before: Option<&JobOptions>) -> JobOptions {
        let mut options = before.cloned().unwrap_or_default();
        if let Some(slots) = self.options.slots {
            options.needs = options.needs.with_slots(slots);
        }
        if let Some(memory) = self.options.memory {
            options.needs = options.needs.with_memory(memory);
        }
        if self.files.is_some() {
            options.files.clone_from(&self.files);
            options.tree = self.tree;
        }
        options
    }
}
