//! What users can set for a batch of their own: a pause, a limit on its running jobs, a priority and a time limit.
//!
//! Masters keep the settings in a shared value, as they do the limits of queues. They apply in addition to those.

use std::time::Duration;

use crate::declaration::codecs::{InRange, ms};
use crate::declaration::declare::{FieldValue, Flat, Sparse, declare};
use crate::{MAX_JOB_TIME, MAX_PRIORITY};

/// The key prefix of the shared values `mutirao.control:BATCH`, each of which holds [`StoredControls`].
pub const CONTROL_PREFIX: &str = "mutirao.control:";

declare! {
    /// Whether, and how many, jobs of a batch may run.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Throttle {
        /// `PAUSED`: no job of the batch starts.
        pub is_paused: bool = "PAUSED" as Sparse,
        /// `MAX_RUNNING`: how many jobs of the batch a master runs at a time. 0: the user has lifted the limit.
        pub max_running: Option<u64> = "MAX_RUNNING",
    }

    /// Scheduling options that replace those with which a batch's jobs were submitted.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Overrides {
        /// `PRIORITY`.
        pub priority: Option<u32> = "PRIORITY" as InRange<0, { MAX_PRIORITY as u64 }>,
        /// `TIMEOUT_MS`, from the start of each attempt.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as InRange<1, { ms(MAX_JOB_TIME) }>,
    }

    /// The fields of `SET`. What is absent stays as it is.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct ControlChange {
        /// `PAUSED`: pause or resume the batch.
        pub is_paused: Option<bool> = "PAUSED",
        /// `MAX_RUNNING`: the new limit on running jobs, or 0 for none.
        pub max_running: Option<u64> = "MAX_RUNNING",
        /// New options for the jobs that have not succeeded.
        pub overrides: Overrides = "" as Flat,
    }

    /// The settings of a batch, as its shared value holds them.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct StoredControls {
        /// The pause and the limit, which last as long as the batch.
        pub throttle: Throttle = "" as Flat,
        /// `RANKED`: a priority was set, so the priority of the batch's jobs also counts against its user's other
        /// batches.
        pub is_ranked: bool = "RANKED" as Sparse,
        /// The options for the jobs that are still to arrive while one of `runs` is open.
        pub overrides: Overrides = "" as Flat,
        /// `RUNS`: the submissions that were open when `overrides` was set.
        pub runs: Vec<String> = "RUNS" as Sparse,
    }
}

impl Throttle {
    /// How many jobs may run at a time: 0 during a pause, and `None` if there is no limit.
    pub fn limit(self) -> Option<u64> {
        if self.is_paused { Some(0) } else { self.max_running.filter(|limit| *limit > 0) }
    }

    /// The end of a progress line, such as `, paused`. Empty if nothing holds the batch back.
    pub fn suffix(self) -> String {
        match self.limit() {
            None => String::new(),
            Some(0) => ", paused".to_owned(),
            Some(limit) => format!(", at most {limit} at a time"),
        }
    }

    /// A sentence that says what holds a batch back, and what to type to change that.
    pub fn describe(self, batch: &str) -> Option<String> {
        self.limit().map(|limit| match limit {
            0 => format!("batch `{batch}` is paused; `mutirao batch resume {batch}` lets its jobs start"),
            _ => format!(
                "batch `{batch}` is limited to {} at a time; `mutirao batch set {batch} -j COUNT` changes that",
                crate::text::counted(limit, "job")
            ),
        })
    }
}

impl StoredControls {
    /// Decodes the content of a shared value. `None` if it is invalid.
    pub fn parse(value: &[u8]) -> Option<StoredControls> {
        StoredControls::read_json(str::from_utf8(value).ok()?)
    }

    /// Encodes the settings as the content of their shared value. `None` if there is nothing to store.
    pub fn to_value(&self) -> Option<Vec<u8>> {
        (*self != StoredControls::default()).then(|| self.json_bytes())
    }
}
