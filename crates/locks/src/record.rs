//! The records that the holder of a schedule publishes for `mutirao schedule ls`: two shared values, each a JSON
//! object.
//!
//! The records are only informational. The ledger alone decides what runs, so a late, lost or wrong record never
//! changes a run. Times are in Unix seconds.

pub use mutirao_wire::shared::{RUN_PREFIX, SCHEDULE_PREFIX};
use serde::{Deserialize, Serialize};

/// The schedule of the latest holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct ScheduleRecord {
    /// The schedule, in words.
    pub schedule: String,
    /// The fencing token of the lease acquisition during which `next_run` was planned.
    pub fence: u64,
    /// When the next run is due.
    pub next_run: u64,
}

/// The latest run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct RunRecord {
    /// The time at which the run was due.
    pub tick: u64,
    /// The fencing token of the lease acquisition during which the run started.
    pub fence: Option<u64>,
    /// The name of the holder that started the run.
    pub holder: Option<String>,
    /// The start time of the run.
    pub started: Option<u64>,
    /// The duration of the run, in milliseconds.
    pub duration_ms: Option<u64>,
    /// Exit code as a shell reports it, if the command ended by itself.
    pub exit: Option<u8>,
    /// A description of how the run ended, or `None` while it is running.
    pub result: Option<String>,
}
