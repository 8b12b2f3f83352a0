//! The TIMELINE task, which reports when and on which workers a master's job attempts ran.
//!
//! A viewer fetches many thousands of attempts, so each is encoded as a few numbers, and shared attributes are sent
//! once per answer.

use std::time::Duration;

use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{FieldValue, Sparse, declare, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::{BatchName, ServiceName};

use super::job_options::NameField;

words! {
    /// The state or outcome of an attempt.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum AttemptState of "running, done, failed, recalled, lost or cancelled" {
        /// The attempt is still running.
        Running = "running",
        /// The attempt succeeded.
        Done = "done",
        /// The attempt failed or timed out.
        Failed = "failed",
        /// The attempt was preempted, or its worker handed it back.
        Recalled = "recalled",
        /// The attempt's worker died.
        Lost = "lost",
        /// The attempt was stopped because its job was cancelled, or finished by another attempt.
        Cancelled = "cancelled",
    }
}

declare! {
    /// A `TIMELINE` request.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimelineQuery {
        /// `RUNNING`: list running attempts instead of finished ones. Default false.
        pub running: bool = "RUNNING" as Sparse,
        /// `BATCH`: only the jobs of this batch.
        pub batch: Option<BatchName> = "BATCH" as NameField,
        /// `AFTER`: the `NEXT` of the previous answer.
        pub after: Option<TimelineCursor> = "AFTER",
    }

    /// The answer to `TIMELINE`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimelineAnswer {
        /// `CLOCK_MS`: the master's monotonic clock, for relating the ages in different answers.
        pub clock: Duration = "CLOCK_MS",
        /// `NEXT`: the cursor to pass as `AFTER`, to get the next page or to poll for newly finished attempts.
        pub next: TimelineCursor = "NEXT",
        /// `MORE`: whether more attempts may already be available.
        pub more: bool = "MORE",
        /// `SKIPPED`: some attempts since `AFTER` are missing, because too many have finished. Default false.
        pub skipped: bool = "SKIPPED" as Sparse,
        /// `WORKERS`: the id of each worker, or the first eight characters if it is a uuid.
        pub workers: Vec<String> = "WORKERS",
        /// `NAMES` of the workers in `WORKERS`. An unknown name is empty.
        pub names: Vec<String> = "NAMES",
        /// `KINDS`: the distinct combinations of attributes, such as state and service, that `ATTEMPTS` refers to by
        /// index.
        pub kinds: Vec<AttemptKind> = "KINDS" as AtMost<{ usize::MAX }>,
        /// `ATTEMPTS`: six numbers per attempt: its index in `WORKERS`, its index in `KINDS`, the number at the end of
        /// its job id, the attempt number, the milliseconds since it ended, and its duration in milliseconds.
        pub attempts: Vec<u64> = "ATTEMPTS",
    }

    /// The attributes shared by several attempts.
    #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub struct AttemptKind {
        /// `STATE` of the attempts.
        pub state: AttemptState = "STATE",
        /// `STEM`: the id of the job without the number at its end.
        pub stem: String = "STEM",
        /// `SERVICE` of the job.
        pub service: ServiceName = "SERVICE",
        /// `METHOD` of the job.
        pub method: ServiceName = "METHOD",
        /// `BATCH` of the job, if it has one.
        pub batch: Option<BatchName> = "BATCH" as NameField,
        /// `SLOTS` that an attempt takes.
        pub slots: u32 = "SLOTS",
    }
}

/// A pagination cursor for the list of attempts. It is opaque to all but the master that issued it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TimelineCursor(pub [u64; 4]);

impl FieldValue for TimelineCursor {
    const FORM: &'static str = "the NEXT of the previous answer";
    const SCHEMA: Schema = Schema::Text("^([0-9a-f]{1,16}_){4}$", "1_0_0_0_");

    fn read_json(json: &str) -> Option<TimelineCursor> {
        let number = |text: &str| u64::from_str_radix(text.strip_suffix('_')?, 16).ok();
        let numbers: Vec<u64> = string(json)?.split_inclusive('_').map(number).collect::<Option<_>>()?;
        numbers.try_into().ok().map(TimelineCursor)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        push_text(out, &self.0.map(|number| format!("{number:x}_")).concat());
    }
}
