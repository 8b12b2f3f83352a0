//! The fields of `SUBMIT` that most jobs do without: batch, queue, retries of commands, copies, files, where it may
//! run, and its owner.
//!
//! A line that has none of them is a [`Body::Submit`], and any other a [`Body::SubmitWith`].

use std::time::Duration;

use super::after::{After, Predecessors};
use crate::declaration::codecs::{Id, Passed, Within};
use crate::declaration::declare::{Flat, Sparse, Value, codec, declare};
use crate::declaration::schema::Schema;
use crate::{Address, BatchName, Body, JobId, Json, MAX_JSON_BYTES, QueueName, ServerId, ServiceName, Submit};

/// The queue of jobs that name neither a queue nor a batch.
pub const DEFAULT_QUEUE: &str = "default";

declare! {
    /// How a job is grouped, repeated and stored.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct JobOptions {
        /// `BATCH`: the name of a set of jobs that are followed, retried and collected together.
        pub batch: Option<BatchName> = "BATCH" as Label,
        /// `BATCH_OWNER`: whose batch that is, if not the submitter's. The master of a lab sets it.
        #[doc(hidden)]
        pub batch_owner: Option<String> = "BATCH_OWNER" as Id,
        /// `QUEUE` that shares the workers with other queues. Default: the `BATCH`, or else `default`.
        pub queue: Option<QueueName> = "QUEUE" as Label,
        /// `RETRY_ON_EXIT`: a failure that would end the job as NOK, such as an exit code, uses its attempts first.
        pub retry_on_exit: bool = "RETRY_ON_EXIT" as Sparse,
        /// `COPIES`: how many masters store the job, 1 or 2. `None` means the master's default.
        pub copies: Option<u32> = "COPIES" as Within<1, 2>,
        /// `FILES`: the id of the job's set of files.
        pub files: Option<ServiceName> = "FILES" as Label,
        /// `TREE`: the set of `FILES` has directories or executable files, so the job needs a worker that unpacks them.
        pub tree: bool = "TREE" as Sparse,
        /// `LOCAL`: the job runs only on workers that belong to its master.
        pub local: bool = "LOCAL" as Sparse,
        /// `SLOTS`, `MEMORY` and `NEEDS`: what the job needs of its worker.
        pub needs: crate::Needs = "SLOTS" | "MEMORY" | "NEEDS" as super::needs::Stated,
        /// `ROW`: the job's place among the inputs of its batch and its named input values, for the table of results,
        /// as in `{"N":1,"INPUTS":{"rate":"0.5"}}`. Only `N` is kept if it has more than 60 KiB together with `PARAMS`.
        pub row: Option<Json> = "ROW" as Passed,
        /// `AFTER`: the jobs and batches that must end OK first, and whose outputs the job gets.
        pub after: Option<Box<After>> = "AFTER" | "AFTER_ANY" | "AFTER_SEEN" | "AFTER_AS" | "AFTER_JOBS" | "AFTER_METHODS" | "TAKE" as Predecessors,
        /// `OWNER`: who has submitted the job. For a caller with a token, the master sets it to the token's subject.
        pub owner: Option<String> = "OWNER" as Id,
        /// `CHECKPOINT`: a file or directory in the directory of a command, which is saved for its next attempt.
        pub checkpoint: Option<String> = "CHECKPOINT" as super::checkpoint::Inside,
        /// `STOP_WITHIN_MS`: the time between SIGTERM and SIGKILL, as far as the worker allows it. Default 2 s, and
        /// 10 s with `CHECKPOINT`.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS" as Within<100, 3_600_000>,
        /// `IDENTITY`: a name for all that decides the result of the job. The master only stores and lists it, so that
        /// a client can tell which jobs of a batch need not run again.
        pub identity: Option<ServiceName> = "IDENTITY" as Label,
        /// `VARIABLES`: the set that stores the inherited environment variables of a command. It is never listed.
        #[doc(hidden)]
        pub variables: Option<ServiceName> = "VARIABLES" as Label,
    }

    /// `SUBMIT` with options.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct SubmitWith {
        /// The job.
        pub submit: Submit = "" as Flat,
        /// Its options.
        pub options: JobOptions = "" as Flat,
    }

    /// What a master stores about a job beyond the fields of its log format.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct StoredOptions {
        /// The options with which it was submitted.
        pub options: JobOptions = "" as Flat,
        /// `ORIGINAL`, if the job is a copy.
        pub original: Option<Original> = "ORIGINAL",
        /// `FIRST_ATTEMPT` after its last `RETRY`. 0 if it has had none.
        pub first_attempt: u32 = "FIRST_ATTEMPT" as Sparse,
        /// `CUT_SHORT`, if workers have ended while it ran.
        #[doc(hidden)]
        pub cut_short: Option<super::time_left::CutShort> = "CUT_SHORT",
        /// `LIMIT_STATED`: its user has stated its time limit, although that equals the default of the master.
        #[doc(hidden)]
        pub is_limit_stated: bool = "LIMIT_STATED" as Sparse,
        /// `STARTED_WITH`: the original limits of an attempt during which they were raised.
        #[doc(hidden)]
        pub started_with: Option<Box<super::schedule::Limits>> = "STARTED_WITH",
        /// `SUBMITTED`: the schedule that its `IDENTITY` stands for, if `RETRY` has changed it since.
        #[doc(hidden)]
        pub submitted: Option<Box<super::schedule::Schedule>> = "SUBMITTED",
        /// `DISPLACED_FROM`: the batch that an update has taken it out of. It then has no `BATCH`.
        #[doc(hidden)]
        pub displaced_from: Option<BatchName> = "DISPLACED_FROM" as Label,
        /// `FETCHED`: a client has received its outputs.
        #[doc(hidden)]
        pub is_fetched: bool = "FETCHED" as Sparse,
    }

    /// The job of which another one is a copy.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Original {
        /// `MASTER` that has sent it.
        pub master: ServerId = "MASTER",
        /// `ADDRESS` of that master at the time.
        pub address: Address = "ADDRESS",
        /// `JOB_ID`, which the copy keeps.
        pub job_id: JobId = "JOB_ID",
        /// `AGE_MS` of the job when it was copied.
        pub age: Duration = "AGE_MS",
    }
}

codec! {
    /// A name with the characters of a service name.
    Label for Option<ServiceName> {
        schema(Schema::Optional(&Schema::Text("^[A-Za-z0-9_-]{1,64}$", "photos")))
        read(parts, key) { parts.maybe(key, "a name of 1 to 64 letters, digits, `_` and `-`", ServiceName::new) }
        write(name, key, object) { object.maybe(key, name.as_ref().map(ServiceName::as_str)) }
    }
}

impl JobOptions {
    /// The queue in which the job waits. `None` stands for [`DEFAULT_QUEUE`].
    pub fn named_queue(&self) -> Option<&ServiceName> {
        self.queue.as_ref().or(self.batch.as_ref()).filter(|name| name.as_str() != DEFAULT_QUEUE)
    }

    /// Reduces `ROW` to its `N` if it would not fit into every line that carries these parameters.
    #[doc(hidden)]
    pub fn fit_row(&mut self, params: &Json) {
        if let Some(row) = self.row.take_if(|row| row.as_str().len() + params.as_str().len() > MAX_JSON_BYTES) {
            let number = row.member("N").and_then(|number| number.as_str().parse::<u64>().ok());
            self.row = number.map(|number| Json::trusted(format!("{{\"N\":{number}}}")));
        }
    }
}

impl StoredOptions {
    /// The stored key of a job: the client's key, which has no control characters, a line break, and these as JSON.
    #[doc(hidden)]
    pub fn join(&self, key: Option<&str>) -> Box<str> {
        let mut json = Vec::new();
        self.write_json(&mut json);
        format!("{}\n{}", key.unwrap_or_default(), String::from_utf8_lossy(&json)).into()
    }

    /// The inverse of [`StoredOptions::join`]. A plain key stays as it is.
    #[doc(hidden)]
    pub fn split(stored: Option<&str>) -> (Option<&str>, Option<StoredOptions>) {
        let parts = stored.and_then(|text| text.rsplit_once('\n'));
        match parts.and_then(|(key, json)| Some((key, StoredOptions::read_json(json)?))) {
            Some((key, options)) => (Some(key).filter(|key| !key.is_empty()), Some(options)),
            None => (stored, None),
        }
    }
}

impl Body {
    /// A `SUBMIT` with these options, which may be empty.
    pub fn submit(submit: Submit, mut options: JobOptions) -> Body {
        options.fit_row(&submit.params);
        if options == JobOptions::default() {
            Body::Submit(Box::new(submit))
        } else {
            Body::SubmitWith(Box::new(SubmitWith { submit, options }))
        }
    }

    /// The [`JobOptions::newer_option`] of a `SUBMIT`. `None` for other messages.
    #[doc(hidden)]
    pub fn newer_option(&self) -> Option<&'static str> {
        match self {
            Body::Submit(submit) => JobOptions::default().newer_option(submit),
            Body::SubmitWith(with) => with.options.newer_option(&with.submit),
            _ => None,
        }
    }

    /// The job of a `SUBMIT`, with or without options.
    pub fn as_submit(&self) -> Option<&Submit> {
        match self {
            Body::Submit(submit) => Some(submit),
            Body::SubmitWith(with) => Some(&with.submit),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_gives_way_to_long_parameters() {
        let row = Json::new(r#"{"N":7,"INPUTS":{"1":"a"}}"#);
        let mut options = JobOptions { row: row.clone(), ..JobOptions::default() };
        options.fit_row(&Json::null());
        assert_eq!(options.row, row);
        options.fit_row(&Json::string(&"a".repeat(MAX_JSON_BYTES - 2)));
        assert_eq!(options.row, Json::new(r#"{"N":7}"#));
    }

    #[test]
    fn options_are_stored_behind_any_key() {
        let options = JobOptions { batch: BatchName::new("b"), retry_on_exit: true, ..JobOptions::default() };
        let stored = StoredOptions { options, ..StoredOptions::default() };
        assert_eq!(&*stored.join(Some("k")), "k\n{\"BATCH\":\"b\",\"RETRY_ON_EXIT\":true}");
        for key in [None, Some("k"), Some("{}")] {
            assert_eq!(StoredOptions::split(Some(&stored.join(key))), (key, Some(stored.clone())));
            assert_eq!(StoredOptions::split(key), (key, None));
        }
    }
}
