//! The progress of running jobs in fetching their inputs and delivering their outputs.

use crate::declaration::declare::{FieldValue, Sparse, declare};
use crate::text::bytes_text;
use crate::{Attempt, AttemptProgress, Json};

const REPORT_PREFIX: &str = r#"{"mutirao.traffic":"#;

declare! {
    /// The totals for file transfers in one direction.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TransferTotals {
        /// `JOBS`: the number of jobs that are transferring files, or queued to do so.
        pub jobs: u64 = "JOBS",
        /// `BYTES` that have been transferred.
        pub bytes: u64 = "BYTES",
        /// `TOTAL_BYTES` to transfer, as far as they are known.
        pub total_bytes: u64 = "TOTAL_BYTES",
    }

    /// The current transfers of a job or a batch.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TransferProgress {
        /// `FETCHING`: inputs being sent to workers.
        pub fetching: TransferTotals = "FETCHING" as Sparse,
        /// `DELIVERING`: outputs being sent to the master.
        pub delivering: TransferTotals = "DELIVERING" as Sparse,
    }
}

impl TransferProgress {
    /// Builds the message in which a worker reports this progress for an attempt.
    pub fn report(&self, attempt: Attempt) -> AttemptProgress {
        AttemptProgress { attempt, result: Json::trusted(format!("{REPORT_PREFIX}{}}}", self.json_text())) }
    }

    /// Reads a [`TransferProgress::report`]. `None` for any other message.
    pub fn from_report(progress: &AttemptProgress) -> Option<TransferProgress> {
        TransferProgress::read_json(progress.result.as_str().strip_prefix(REPORT_PREFIX)?.strip_suffix('}')?)
    }

    pub fn plus(self, other: TransferProgress) -> TransferProgress {
        // Clamp to the largest integer that JSON represents exactly, since a neighbour may report any value.
        let add = |a: u64, b: u64| a.saturating_add(b).min((1 << 53) - 1);
        let sum = |a: TransferTotals, b: TransferTotals| TransferTotals {
            jobs: add(a.jobs, b.jobs),
            bytes: add(a.bytes, b.bytes),
            total_bytes: add(a.total_bytes, b.total_bytes),
        };
        TransferProgress {
            fetching: sum(self.fetching, other.fetching),
            delivering: sum(self.delivering, other.delivering),
        }
    }

    /// Describes the transfers, for example `fetching 1.0 MiB of 3.0 MiB`. `None` if there are none.
    pub fn describe(&self) -> Option<String> {
        let flows = [("fetching", self.fetching), ("delivering", self.delivering)];
        let texts = flows.into_iter().filter(|(_, flow)| flow.jobs > 0).map(|(verb, flow)| match flow.total_bytes {
            0 => format!("{verb} files"),
            total => format!("{verb} {} of {}", bytes_text(flow.bytes), bytes_text(total)),
        });
        texts.reduce(|first, second| format!("{first}, {second}"))
    }

    /// The description preceded by a semicolon, or an empty string without transfers.
    pub fn suffix(&self) -> String {
        self.describe().map(|text| format!("; {text}")).unwrap_or_default()
    }
}
