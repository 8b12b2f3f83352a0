//! The less common fields of `SUBMIT`: batch, queue, command retries, replication, files, placement and owner.

use std::time::Duration;

use super::after::{After, DependencyFields};
use crate::declaration::codecs::{IdString, InRange, UnboundedJson};
use crate::declaration::declare::{FieldValue, Flat, Sparse, codec, declare};
use crate::declaration::schema::Schema;
use crate::{Address, BatchName, Body, JobId, Json, MAX_JSON_BYTES, QueueName, ServerId, ServiceName, Submit};

/// The queue for jobs that specify neither a queue nor a batch.
pub const DEFAULT_QUEUE: &str = "default";

declare! {
    /// The options that control how a job is grouped, retried and stored.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct JobOptions {
        /// `BATCH`: the name of a set of jobs that are monitored, retried and collected together.
        pub batch: Option<BatchName> = "BATCH" as NameField,
        /// `BATCH_OWNER`: the owner of the batch, if not the submitter. A lab's master sets it.
        #[doc(hidden)]
        pub batch_owner: Option<String> = "BATCH_OWNER" as IdString,
        /// `QUEUE`: the job's fair-share queue. Default: the `BATCH`, or else `default`.
        pub queue: Option<QueueName> = "QUEUE" as NameField,
        /// `RETRY_ON_EXIT`: also retry failures that would otherwise end the job as NOK, such as an exit code, until
        /// its attempts are used up.
        pub retry_on_exit: bool = "RETRY_ON_EXIT" as Sparse,
        /// `COPIES`: how many masters store the job, 1 or 2. `None` means the master's default.
        pub copies: Option<u32> = "COPIES" as InRange<1, 2>,
        /// `FILES`: the id of the job's file set.
        pub files: Option<ServiceName> = "FILES" as NameField,
        /// `TREE` has no effect: every worker that gets files unpacks directories.
        pub tree: bool = "TREE" as Sparse,
        /// `LOCAL`: the job runs only on workers that belong to its master.
        pub local: bool = "LOCAL" as Sparse,
        /// `LAB_ONLY`: no neighbour gets the job. The other masters of its cluster may still run it.
        pub lab_only: bool = "LAB_ONLY" as Sparse,
        /// `SLOTS`, `MEMORY`, `NEEDS` and `GPU_MEMORY`: the job's resource requirements.
        pub needs: crate::Needs = "SLOTS" | "MEMORY" | "NEEDS" | "GPU_MEMORY" as super::needs::SubmittedNeeds,
        /// `ROW`: the job's position among the inputs of its batch and its named input values, for the results table,
        /// as in `{"N":1,"INPUTS":{"rate":"0.5"}}`. Only `N` is kept if `ROW` and `PARAMS` together exceed 60 KiB.
        pub row: Option<Json> = "ROW" as UnboundedJson,
        /// `AFTER`: the job's dependencies. These jobs and batches must succeed first, and the job receives their
        /// outputs.
        pub after: Option<Box<After>> = "AFTER" | "AFTER_ANY" | "AFTER_SEEN" | "AFTER_AS" | "AFTER_EARLIER" | "AFTER_EDITED" | "AFTER_JOBS" | "AFTER_METHODS" | "TAKE" as DependencyFields,
        /// `OWNER`: the user who submitted the job. For a caller with a token, the master sets it to the token's
        /// subject.
        pub owner: Option<String> = "OWNER" as IdString,
        /// `CHECKPOINT`: a file or directory in the directory of a command, which is saved for its next attempt.
        pub checkpoint: Option<String> = "CHECKPOINT" as super::checkpoint::CheckpointPath,
        /// `STOP_WITHIN_MS`: the time between SIGTERM and SIGKILL, as far as the worker allows it. Default 2 s, and
        /// 10 s with `CHECKPOINT`.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS" as InRange<100, 3_600_000>,
        /// `PREEMPTIBLE`: the job may be stopped and requeued for a user who is below their fair share, or for a job of
        /// its own user with a higher priority.
        pub preemptible: bool = "PREEMPTIBLE" as Sparse,
        /// `IDENTITY`: a fingerprint of everything that determines the job's result. The master only stores and lists
        /// it, so that a client can tell which jobs of a batch need not run again.
        pub identity: Option<ServiceName> = "IDENTITY" as NameField,
        /// `VARIABLES`: the file set that stores a command's inherited environment variables. It never appears in
        /// listings.
        #[doc(hidden)]
        pub variables: Option<ServiceName> = "VARIABLES" as NameField,
    }

    /// A `SUBMIT` request.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Submission {
        /// The job.
        pub submit: Submit = "" as Flat,
        /// The job's options.
        pub options: JobOptions = "" as Flat,
    }

    /// The options and state that a master stores for a job but that have no field of their own in its on-disk log.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct StoredOptions {
        /// The options with which the job was submitted.
        pub options: JobOptions = "" as Flat,
        /// `ORIGINAL`: where the job came from, if it is a replica.
        pub original: Option<Original> = "ORIGINAL",
        /// `FIRST_ATTEMPT`: the first attempt after the job's last `RETRY`, or 0 if there was none.
        pub first_attempt: u32 = "FIRST_ATTEMPT" as Sparse,
        /// `CUT_SHORT`: set if workers reached their time limits while running the job.
        pub cut_short: Option<super::time_left::TimeLimitLosses> = "CUT_SHORT",
        /// `LIMIT_STATED`: the user set the time limit explicitly, although it equals the master's default.
        pub is_limit_stated: bool = "LIMIT_STATED" as Sparse,
        /// `ATTEMPTS_STATED`: the user has asked for several attempts of a command in a shared directory.
        pub are_attempts_stated: bool = "ATTEMPTS_STATED" as Sparse,
        /// `STARTED_WITH`: the original limits of an attempt whose limits were changed while it ran.
        pub started_with: Option<Box<super::schedule::AttemptLimits>> = "STARTED_WITH",
        /// `SUBMITTED`: the original scheduling options, from which `IDENTITY` was computed. Set only if `RETRY` or
        /// `SET` has changed them.
        pub submitted: Option<Box<super::schedule::SchedulingOptions>> = "SUBMITTED",
        /// `DISPLACED_FROM`: the batch from which an update removed the job. The job then has no `BATCH`.
        pub displaced_from: Option<BatchName> = "DISPLACED_FROM" as NameField,
        /// `FETCHED`: a client has received the job's outputs.
        pub is_fetched: bool = "FETCHED" as Sparse,
        /// `SAVED`: a client has reported that it has saved all files of this attempt.
        pub saved_attempt: Option<u32> = "SAVED",
    }

    /// The source of a replicated job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Original {
        /// `MASTER` that sent the replica.
        pub master: ServerId = "MASTER",
        /// `ADDRESS` of the sending master at the time of replication.
        pub address: Address = "ADDRESS",
        /// `JOB_ID`, which the replica keeps.
        pub job_id: JobId = "JOB_ID",
        /// `AGE_MS` of the job when it was replicated.
        pub age: Duration = "AGE_MS",
    }
}

codec! {
    /// A codec for names with the same syntax as service names.
    NameField for Option<ServiceName> {
        schema(Schema::Optional(&Schema::Text("^[A-Za-z0-9_-]{1,64}$", "photos")))
        read(parts, key) { parts.maybe_text(key, "a name of 1 to 64 letters, digits, `_` and `-`", ServiceName::new) }
    }
}

impl JobOptions {
    /// The queue in which the job waits. `None` stands for [`DEFAULT_QUEUE`].
    pub fn named_queue(&self) -> Option<&ServiceName> {
        self.queue.as_ref().or(self.batch.as_ref()).filter(|name| name.as_str() != DEFAULT_QUEUE)
    }

    /// Strips `ROW` down to its `N` if it is too large to fit in a line together with `params`.
    #[doc(hidden)]
    pub fn fit_row(&mut self, params: &Json) {
        if let Some(row) = self.row.take_if(|row| row.as_str().len() + params.as_str().len() > MAX_JSON_BYTES) {
            let number = row.member("N").and_then(|number| number.as_str().parse::<u64>().ok());
            self.row = number.map(|number| Json::trusted(format!("{{\"N\":{number}}}")));
        }
    }
}

impl StoredOptions {
    /// Packs these options into the key that is stored with a job. The result is the client's key (which has no control
    /// characters), a line break, and the options as JSON.
    pub fn join(&self, key: Option<&str>) -> Box<str> {
        format!("{}\n{}", key.unwrap_or_default(), self.json_text()).into()
    }

    /// The inverse of [`StoredOptions::join`]. A key without options is returned unchanged.
    pub fn split(stored: Option<&str>) -> (Option<&str>, Option<StoredOptions>) {
        let parts = stored.and_then(|text| text.rsplit_once('\n'));
        match parts.and_then(|(key, json)| Some((key, StoredOptions::read_json(json)?))) {
            Some((key, options)) => (Some(key).filter(|key| !key.is_empty()), Some(options)),
            None => (stored, None),
        }
    }
}

impl Submission {
    /// The options, unless all have their defaults.
    pub fn stated_options(&self) -> Option<&JobOptions> {
        (self.options != JobOptions::default()).then_some(&self.options)
    }
}

impl From<Submit> for Body {
    fn from(submit: Submit) -> Body {
        Body::Submit(Box::new(Submission { submit, options: JobOptions::default() }))
    }
}

impl Body {
    /// A `SUBMIT` with these options, which may be empty.
    pub fn submit(submit: Submit, mut options: JobOptions) -> Body {
        options.fit_row(&submit.params);
        Body::Submit(Box::new(Submission { submit, options }))
    }

    /// The job of a `SUBMIT`, without its options.
    pub fn as_submit(&self) -> Option<&Submit> {
        if let Body::Submit(job) = self { Some(&job.submit) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_option_is_read_when_it_is_the_only_one() {
        let decode = |key: &str, value: &str| {
            let line = format!(r#"{{"TASK":"SUBMIT","SERVICE":"s","{key}":{value}}}"#);
            crate::decode(line.as_bytes()).map(|message| message.body)
        };
        assert!(matches!(decode("TREE", "true"), Ok(Body::Submit(submission)) if submission.options.tree));
        // These keys only qualify `AFTER`, and mean nothing without it.
        let qualifiers =
            ["AFTER_SEEN", "AFTER_AS", "AFTER_EARLIER", "AFTER_EDITED", "AFTER_JOBS", "AFTER_METHODS", "TAKE"];
        let keys = <JobOptions as crate::declaration::declare::Declared>::KEYS;
        for key in keys.iter().filter(|key| !qualifiers.contains(key)) {
            let is_ignored = matches!(decode(key, r#""a""#), Ok(Body::Submit(job)) if job.stated_options().is_none());
            assert!(!is_ignored, "{key} is ignored");
        }
    }

    #[test]
    fn the_row_is_stripped_if_the_parameters_are_long() {
        let row = Json::new(r#"{"N":7,"INPUTS":{"1":"a"}}"#);
        let mut options = JobOptions { row: row.clone(), ..JobOptions::default() };
        options.fit_row(&Json::null());
        assert_eq!(options.row, row);
        options.fit_row(&Json::string(&"a".repeat(MAX_JSON_BYTES - 2)));
        assert_eq!(options.row, Json::new(r#"{"N":7}"#));
    }

    #[test]
    fn stored_options_round_trip_with_any_key() {
        let options = JobOptions { batch: BatchName::new("b"), retry_on_exit: true, ..JobOptions::default() };
        let stored = StoredOptions { options, ..StoredOptions::default() };
        assert_eq!(&*stored.join(Some("k")), "k\n{\"BATCH\":\"b\",\"RETRY_ON_EXIT\":true}");
        for key in [None, Some("k"), Some("{}")] {
            assert_eq!(StoredOptions::split(Some(&stored.join(key))), (key, Some(stored.clone())));
            assert_eq!(StoredOptions::split(key), (key, None));
        }
    }
}
