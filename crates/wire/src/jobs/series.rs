//! The words with which a master sends jobs ahead. `docs/protocol/series.md` has the rules.
//!
//! A *series* is a set of one master's similar attempts on one worker. A *successor* is an attempt that waits on the
//! worker, without a slot, until it inherits that of an attempt of its series which has succeeded.
//!
//! ```text
//!   master                               worker
//!     │ JOB a, JOIN a ─────────────────────> │ a runs
//!     │ <─────────────────────────── Joined  │
//!     │ WAIT b, JOB b, WAIT c, JOB c ──────> │ b and c wait
//!     │ <─────────────── Started b, STATUS a │ b runs
//!     │ RECALL c ──────────────────────────> │
//!     │ <──────────────────────── Returned c │
//! ```

use crate::declaration::declare::words;
use crate::{Attempt, AttemptProgress, Json};

/// The most successors that may wait on a worker, for each of its slots.
pub const MAX_DEPTH: u32 = 8;

words! {
    /// What a master asks a worker to do with an attempt.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub enum SeriesStep of "JOIN, WAIT or RECALL" {
        /// Add this running attempt to the series.
        Join = "JOIN",
        /// Keep the next job as a successor in the series.
        Wait = "WAIT",
        /// Return this successor, unless it has started.
        Recall = "RECALL",
    }
}

/// What a worker reports about an attempt and its slot, as the `RESULT` of an [`AttemptProgress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SlotReport {
    /// The attempt is in the series, and can pass its slot on.
    Joined,
    /// The successor has inherited a slot. This precedes the report that its predecessor no longer has it.
    Started,
    /// The successor has not started, and the worker has forgotten it.
    Returned,
    /// The attempt is only delivering outputs, and no longer has its slot.
    Released,
}

impl SlotReport {
    const fn text(self) -> &'static str {
        match self {
            SlotReport::Joined => r#"{"mutirao.joined":true}"#,
            SlotReport::Started => r#"{"mutirao.started":true}"#,
            SlotReport::Returned => r#"{"mutirao.returned":true}"#,
            SlotReport::Released => r#"{"mutirao.released":true}"#,
        }
    }

    /// The message with this report.
    pub fn about(self, attempt: Attempt) -> AttemptProgress {
        AttemptProgress { attempt, result: Json::trusted(self.text()) }
    }

    /// The inverse of [`SlotReport::about`]. `None` for any other message.
    pub fn of(progress: &AttemptProgress) -> Option<SlotReport> {
        let all = [SlotReport::Started, SlotReport::Released, SlotReport::Joined, SlotReport::Returned];
        all.into_iter().find(|report| progress.result.as_str() == report.text())
    }
}
