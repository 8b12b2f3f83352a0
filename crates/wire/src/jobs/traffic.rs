//! How far running jobs are with fetching their inputs and delivering their outputs.

use crate::declaration::declare::{Sparse, Value, declare};
use crate::text::bytes_text;
use crate::{Attempt, Json, Progress};

const REPORT: &str = r#"{"mutirao.traffic":"#;

/// The `RESULT` of the [`Progress`] that says that an attempt only delivers outputs, so another job may use its slots.
pub const SLOTS_RELEASED: &str = r#"{"mutirao.released":true}"#;

declare! {
    /// The transfers in one direction.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Flow {
        /// `JOBS`: how many jobs are transferring files, or waiting for their turn.
        pub jobs: u64 = "JOBS",
        /// `BYTES` that have been transferred.
        pub bytes: u64 = "BYTES",
        /// `TOTAL_BYTES` to transfer, as far as they are known.
        pub total_bytes: u64 = "TOTAL_BYTES",
    }

    /// The current transfers of a job or a batch.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Traffic {
        /// `FETCHING`: inputs on their way to workers.
        pub fetching: Flow = "FETCHING" as Sparse,
        /// `DELIVERING`: outputs on their way to the master.
        pub delivering: Flow = "DELIVERING" as Sparse,
    }
}

impl Traffic {
    /// The message in which a worker reports this about an attempt.
    pub fn report(&self, attempt: Attempt) -> Progress {
        let mut json = Vec::new();
        self.write_json(&mut json);
        Progress { attempt, result: Json::trusted(format!("{REPORT}{}}}", String::from_utf8_lossy(&json))) }
    }

    /// Reads a [`Traffic::report`]. `None` for any other message.
    pub fn in_report(progress: &Progress) -> Option<Traffic> {
        Traffic::read_json(progress.result.as_str().strip_prefix(REPORT)?.strip_suffix('}')?)
    }

    /// The sum of both.
    pub fn plus(self, other: Traffic) -> Traffic {
        // Larger numbers would not survive JSON, and a neighbour may report anything.
        let add = |a: u64, b: u64| a.saturating_add(b).min((1 << 53) - 1);
        let sum = |a: Flow, b: Flow| Flow {
            jobs: add(a.jobs, b.jobs),
            bytes: add(a.bytes, b.bytes),
            total_bytes: add(a.total_bytes, b.total_bytes),
        };
        Traffic { fetching: sum(self.fetching, other.fetching), delivering: sum(self.delivering, other.delivering) }
    }

    /// For example `fetching 1.0 MiB of 3.0 MiB`. `None` without transfers.
    pub fn describe(&self) -> Option<String> {
        let flows = [("fetching", self.fetching), ("delivering", self.delivering)];
        let texts = flows.into_iter().filter(|(_, flow)| flow.jobs > 0).map(|(verb, flow)| match flow.total_bytes {
            0 => format!("{verb} files"),
            total => format!("{verb} {} of {}", bytes_text(flow.bytes), bytes_text(total)),
        });
        texts.reduce(|first, second| format!("{first}, {second}"))
    }

    /// The description after a semicolon, or nothing.
    pub fn suffix(&self) -> String {
        self.describe().map(|text| format!("; {text}")).unwrap_or_default()
    }
}
