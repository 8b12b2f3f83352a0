//! What the holder of a timetable publishes for `node lease ls`: two shared values, each a JSON object.
//!
//! They only inform. The ledger alone decides what runs, so a record that is late, lost or wrong never changes a run.
//! Times are seconds since 1970.

use serde::{Deserialize, Serialize};

/// Followed by the name of the lease, the key of a [`ScheduleRecord`].
pub(in crate::cli) const SCHEDULE_PREFIX: &str = "mutirao.schedule:";

/// Followed by the name of the lease, the key of a [`RunRecord`].
pub(in crate::cli) const RUN_PREFIX: &str = "mutirao.run:";

/// The schedule of the latest holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(in crate::cli) struct ScheduleRecord {
    pub(in crate::cli) schedule: String,
    /// The grant under which `next_run` is planned.
    pub(in crate::cli) fence: u64,
    pub(in crate::cli) next_run: u64,
}

/// The latest run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(in crate::cli) struct RunRecord {
    /// When it was due.
    pub(in crate::cli) tick: u64,
    pub(in crate::cli) fence: Option<u64>,
    pub(in crate::cli) holder: Option<String>,
    pub(in crate::cli) started: Option<u64>,
    pub(in crate::cli) duration_ms: Option<u64>,
    /// Exit code as a shell reports it, if the command ended by itself.
    pub(in crate::cli) exit: Option<u8>,
    /// How it ended, in words; `None` until then.
    pub(in crate::cli) result: Option<String>,
}
