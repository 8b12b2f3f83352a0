//! The task TIMELINE: when the attempts at the jobs of one master ran, and on which workers.
//!
//! A viewer fetches many thousands of attempts, so each is a few numbers, and what they share is told once in an
//! answer.

use std::time::Duration;

use crate::declaration::codecs::AtMost;
use crate::declaration::declare::{Sparse, Value, declare, words};
use crate::declaration::parts::string;
use crate::declaration::schema::Schema;
use crate::encode::push_text;
use crate::{BatchName, ServiceName};

use super::job_options::Label;

words! {
    /// What has become of an attempt.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum AttemptState of "running, done, failed, recalled, lost or cancelled" {
        /// It has not ended.
        Running = "running",
        /// It has succeeded.
        Done = "done",
        /// It has failed, or has taken too long.
        Failed = "failed",
        /// It was stopped because its slot was needed, or its worker has handed it back.
        Recalled = "recalled",
        /// Its worker went down.
        Lost = "lost",
        /// It was stopped because its job was cancelled, or finished by another attempt.
        Cancelled = "cancelled",
    }
}

declare! {
    /// `TIMELINE`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimelineQuery {
        /// `RUNNING`: list the attempts that run, instead of those that have ended. Default false.
        pub running: bool = "RUNNING" as Sparse,
        /// `BATCH`: only the jobs of this batch.
        pub batch: Option<BatchName> = "BATCH" as Label,
        /// `AFTER`: the `NEXT` of the previous answer.
        pub after: Option<TimelineCursor> = "AFTER",
    }

    /// The answer to `TIMELINE`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct TimelineAnswer {
        /// `CLOCK_MS`: how long the master's steady clock has run. It relates the ages in different answers.
        pub clock: Duration = "CLOCK_MS",
        /// `NEXT`: the `AFTER` for the next page, and later for the attempts that have ended meanwhile.
        pub next: TimelineCursor = "NEXT",
        /// `MORE`: whether the next page may have attempts already.
        pub more: bool = "MORE",
        /// `SKIPPED`: attempts since `AFTER` are left out, because too many have ended. Default false.
        pub skipped: bool = "SKIPPED" as Sparse,
        /// `WORKERS`: the id of each worker, or the first eight characters if it is a uuid.
        pub workers: Vec<String> = "WORKERS",
        /// `NAMES` of these workers. A name that is not known is empty.
        pub names: Vec<String> = "NAMES",
        /// `KINDS`: what several attempts have in common.
        pub kinds: Vec<AttemptKind> = "KINDS" as AtMost<{ usize::MAX }>,
        /// `ATTEMPTS`: six numbers for each: its place in `WORKERS`, its place in `KINDS`, the end of the id of its
        /// job, the number of the attempt, the milliseconds since it ended, and those that it ran.
        pub attempts: Vec<u64> = "ATTEMPTS",
    }

    /// What several attempts have in common.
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
        pub batch: Option<BatchName> = "BATCH" as Label,
        /// `SLOTS` that an attempt takes.
        pub slots: u32 = "SLOTS",
    }
}

/// Where a list of attempts continues. Only the master that has made it knows what the numbers mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TimelineCursor(pub [u64; 4]);

impl Value for TimelineCursor {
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
