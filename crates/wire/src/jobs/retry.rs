//! The RETRY task, which requeues a finished job with different limits or inputs.

use std::time::Duration;

use super::job_options::NameField;
use super::needs::{MAX_MEMORY, SubmittedNeeds};
use crate::declaration::codecs::{InRange, ms};
use crate::declaration::declare::{Declared, FieldValue, Flat, Sparse, declare};
use crate::option_table::{JOB_OPTIONS, JobOption};
use crate::{JobOptions, JobRef, MAX_JOB_TIME, MAX_SLOTS, Needs, ServiceName, Submission};

declare! {
    /// The changes to make to a job before it runs again. Omitted fields keep their values.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct RetryOptions {
        /// `CANCELLED`: retry the job even if it was cancelled.
        pub cancelled: bool = "CANCELLED" as Sparse,
        /// `SLOTS`: the number of slots that the job takes on one worker, 1 to 1024.
        pub slots: Option<u32> = "SLOTS" as InRange<1, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: the memory reserved for the job, 1 to 2^53 - 1 bytes.
        pub memory: Option<u64> = "MEMORY" as InRange<1, MAX_MEMORY>,
        /// `TIMEOUT_MS`: how long one attempt may take, 1 ms to 365 days.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as InRange<1, { ms(MAX_JOB_TIME) }>,
    }

    /// `RETRY`: requeues a finished job with changes.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct RetryRequest {
        /// The job, by id or key.
        pub job: JobRef = "" as Flat,
        /// The job's new limits.
        pub options: RetryOptions = "" as Flat,
        /// `FILES`: the file set that replaces the job's current one.
        pub files: Option<ServiceName> = "FILES" as NameField,
        /// `LAB_ONLY`: no neighbour gets the job from now on.
        pub lab_only: bool = "LAB_ONLY" as Sparse,
    }

    /// The settings that `RETRY` can change, as they are after a retry. If two masters have different revisions of a
    /// job, the one that compares greater wins.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Revision {
        /// `FIRST_ATTEMPT`: attempts with lower numbers are from before the change.
        pub first_attempt: u32 = "FIRST_ATTEMPT" as InRange<1, { u32::MAX as u64 }>,
        /// `TIMEOUT_MS` of an attempt.
        pub timeout: Duration = "TIMEOUT_MS",
        /// The job's resource requirements.
        pub needs: Needs = "SLOTS" | "MEMORY" | "NEEDS" | "GPU_MEMORY" as SubmittedNeeds,
        /// `FILES`: the job's file set.
        pub files: Option<ServiceName> = "FILES" as NameField,
    }
}

impl RetryOptions {
    /// The job options that a retry can change.
    #[doc(hidden)]
    pub fn rows() -> impl Iterator<Item = &'static JobOption> {
        RetryOptions::KEYS.iter().filter_map(|key| JOB_OPTIONS.iter().find(|option| option.key == *key))
    }

    /// The changes that give a job the options of `wanted`. `None` if one of them is out of range.
    #[doc(hidden)]
    pub fn towards(wanted: &Submission) -> Option<RetryOptions> {
        RetryOptions::read_json(&wanted.json_text())
    }
}

impl RetryRequest {
    /// Returns the job's options with this request's changes applied.
    pub fn applied_to(&self, before: Option<&JobOptions>) -> JobOptions {
        let RetryRequest { job: _, options: changes, files, lab_only } = self;
        let RetryOptions { cancelled: _, slots, memory, timeout: _ } = changes;
        let mut options = before.cloned().unwrap_or_default();
        if let Some(slots) = *slots {
            options.needs = options.needs.with_slots(slots);
        }
        if let Some(memory) = *memory {
            options.needs = options.needs.with_memory(memory);
        }
        if files.is_some() {
            options.files.clone_from(files);
        }
        options.lab_only |= lab_only;
        options
    }
}
