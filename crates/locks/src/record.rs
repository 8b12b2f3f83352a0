//! What the holder of a schedule publishes for `node schedule ls`: two shared values, each a JSON object.
//!
//! They only inform. The ledger alone decides what runs, so a record that is late, lost or wrong never changes a run.
//! Times are seconds since 1970.

pub use mutirao_wire::shared::{RUN_PREFIX, SCHEDULE_PREFIX};
use serde::{Deserialize, Serialize};

/// The schedule of the latest holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct ScheduleRecord {
    /// The schedule, in words.
    pub schedule: String,
    /// The grant under which `next_run` is planned.
    pub fence: u64,
    /// When the next run is due.
    pub next_run: u64,
}

/// The latest run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub struct RunRecord {
    /// When it was due.
    pub tick: u64,
    /// The grant under which it ran.
    pub fence: Option<u64>,
    /// Name of the holder that ran it.
    pub holder: Option<String>,
    /// When it started.
    pub started: Option<u64>,
    /// How long it ran, in milliseconds.
    pub duration_ms: Option<u64>,
    /// Exit code as a shell reports it, if the command ended by itself.
    pub exit: Option<u8>,
    /// How it ended, in words; `None` until then.
    pub result: Option<String>,
}
