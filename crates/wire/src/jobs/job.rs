//! Messages about jobs: SUBMIT, RESULT, CANCEL, BURY, KICK and JOBS.

use std::time::Duration;

use smol_str::SmolStr;

use crate::declaration::codecs::{
    Id, Ignored, Listed, Method, Opaque, OrElse, Passed, Printed, Said, Service, UpTo, WaitTime, Watching, Within, ms,
};
use crate::declaration::declare::{
    Codec, Declared, Flat, More, OrDefault, Page, Plain, Sentence, Sparse, Value, declare, maybe, words,
};
use crate::declaration::parts::{Fault, Parts};
use crate::declaration::scan::all_bytes;
use crate::declaration::schema::{Field, Schema, field};
use crate::encode::Object;
use crate::names::small;
use crate::{
    Address, Attempt, DEFAULT_PRIORITY, Json, MAX_ATTEMPTS, MAX_DELAY, MAX_ID_BYTES, MAX_JOB_TIME, MAX_PRIORITY,
    ServerId, ServiceName,
};

/// The id of a job: `<master>-<boot>-<number>`, such as `3fa9c1d2-7-42`, at most 128 bytes. `<master>` is the first
/// eight characters of the id of the master that accepted the job. `<boot>` is how often that master had been started,
/// and `<number>` counts its jobs.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct JobId(SmolStr);

impl JobId {
    /// Makes an id. `None` if `text` is empty, longer than 128 bytes, or has anything but printable ASCII characters
    /// without blanks.
    #[inline]
    pub fn new(text: impl AsRef<str>) -> Option<JobId> {
        let text = text.as_ref();
        let fits = !text.is_empty() && text.len() <= MAX_ID_BYTES && all_bytes(text, |byte| byte.is_ascii_graphic());
        fits.then(|| JobId(small(text)))
    }

    /// The whole id.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

declare! {
    /// `SUBMIT`: a new job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Submit {
        /// `SERVICE` that does the job. Without `METHOD` it may be `service.method`.
        pub service: ServiceName = "SERVICE" as Service,
        /// `METHOD` of the service. Default `run`.
        pub method: ServiceName = "METHOD" as Method,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as Opaque,
        /// `PRIORITY`: 0 to 9, higher first. Default 4. One step counts as much as ten seconds of waiting, so every job
        /// gets its turn.
        pub priority: u8 = "PRIORITY" as OrElse<0, { MAX_PRIORITY as u64 }, { DEFAULT_PRIORITY as u64 }>,
        /// `DELAY_MS`: the job waits at least this long before it starts. Default 0, at most 30 days.
        pub delay: Duration = "DELAY_MS" as UpTo<{ ms(MAX_DELAY) }>,
        /// `TIMEOUT_MS`: how long one attempt may take, at most 365 days. `None` means the master's default.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as Within<1, { ms(MAX_JOB_TIME) }>,
        /// `ATTEMPTS`: how often the master tries the job at most, 1 to 100. `None` means the master's default.
        pub attempts: Option<u32> = "ATTEMPTS" as Within<1, { MAX_ATTEMPTS as u64 }>,
        /// `KEY`: prevents duplicates. A second SUBMIT with the same key gets the existing job. 1 to 128 bytes without
        /// control characters.
        pub key: Option<String> = "KEY" as Id,
        /// `WAIT_MS`: answer when the job has ended, or after this time, whichever comes first. At most 24 h. `None`
        /// means that the master answers when it has accepted the job.
        pub wait: Option<Duration> = "WAIT_MS" | "WAIT" as WaitTime,
        /// `OUTPUT` and `BASE64`: with `WAIT_MS`, the output of the job comes as lines before the answer.
        pub output: Watch = "OUTPUT" | "BASE64" as Watching,
        /// `FOLLOW`: whether the asker follows a redirect to a less busy master.
        pub follow: bool = "FOLLOW" as Sparse,
        /// `HOPS`: redirects that the asker has already followed.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// One sentence for the answer that names unknown fields of the request. Never sent in a request.
        pub ignored: Option<String> = "" as Ignored<Submit, crate::JobOptions>,
    }
}

impl Submit {
    /// Makes a job with defaults for all optional fields.
    pub fn new(service: ServiceName, method: ServiceName, params: Json) -> Submit {
        Submit {
            service,
            method,
            params,
            priority: DEFAULT_PRIORITY,
            delay: Duration::ZERO,
            timeout: None,
            attempts: None,
            key: None,
            wait: None,
            output: Watch::No,
            follow: false,
            hops: 0,
            ignored: None,
        }
    }
}

/// How a request names a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum JobRef {
    /// `JOB_ID`.
    Id(JobId),
    /// `KEY` with which the job was submitted.
    Key(String),
}

impl Declared for JobRef {
    const KEYS: &'static [&'static str] = &["JOB_ID", "KEY"];
    const FIELDS: &'static [Field] = &[field(
        "",
        Schema::Variants(&[
            field("JOB_ID", JobId::SCHEMA, "The id of the job."),
            field("KEY", ServerId::SCHEMA, "The key with which the job was submitted."),
        ]),
        "",
    )];

    fn read(parts: &Parts<'_>) -> Result<JobRef, Fault> {
        if let Some(id) = maybe(parts, "JOB_ID")? {
            return Ok(JobRef::Id(id));
        }
        let expected = || format!("{}, or `KEY`, with which the job was submitted", JobId::FORM);
        <Id as Codec<Option<String>>>::read(parts, "KEY")?
            .map(JobRef::Key)
            .ok_or_else(|| parts.missing("JOB_ID", &expected()))
    }

    fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
        match self {
            JobRef::Id(id) => object.text("JOB_ID", id.as_str()),
            JobRef::Key(key) => object.text("KEY", key),
        }
    }
}

declare! {
    /// `RESULT`: asks for the state and result of a job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct ResultQuery {
        /// Which job.
        pub job: JobRef = "" as Flat,
        /// `WAIT_MS`: answer when the job has ended, or after this time. `None` means that the master answers at once.
        pub wait: Option<Duration> = "WAIT_MS" | "WAIT" as WaitTime,
        /// `OUTPUT` and `BASE64`: with `WAIT_MS`, the output of the job from now on comes as lines before the answer.
        pub output: Watch = "OUTPUT" | "BASE64" as Watching,
    }
}

words! {
    /// The requests about a single job. All of them are answered by [`JobAnswer`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum JobTask of "SUBMIT, RESULT, CANCEL, BURY or KICK" {
        /// `SUBMIT`.
        Submit = "SUBMIT",
        /// `RESULT`.
        Result = "RESULT",
        /// `CANCEL`.
        Cancel = "CANCEL",
        /// `BURY`.
        Bury = "BURY",
        /// `KICK`.
        Kick = "KICK",
    }
}

words! {
    /// The status of a job.
    ///
    /// ```text
    ///   SUBMIT ─> DELAYED ─> QUEUED ─> RUNNING ─> OK, NOK
    ///                ^                   │ failed or lost: again, after a pause
    ///                └───────────────────┤
    ///                  KICK  <─ BURIED <─┘ after the last attempt         CANCEL from anywhere before the end: CANCELLED
    /// ```
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum JobStatus of "one of DELAYED, QUEUED, RUNNING, OK, NOK, CANCELLED, BURIED" {
        /// The job waits for its start time, which is set by `DELAY_MS` or by the pause after a failed attempt.
        Delayed = "DELAYED",
        /// The job waits for a worker.
        Queued = "QUEUED",
        /// A worker has the job.
        Running = "RUNNING",
        /// The job is done and has a result.
        Ok = "OK",
        /// The service answered that it cannot do the job and that another attempt would not help.
        Nok = "NOK",
        /// Somebody cancelled the job.
        Cancelled = "CANCELLED",
        /// All attempts are used up, or somebody buried the job. The master keeps it until somebody kicks or cancels
        /// it, or until it is too old.
        Buried = "BURIED",
    }
}

impl JobStatus {
    /// Whether the job keeps this status unless somebody acts.
    pub const fn is_ended(self) -> bool {
        matches!(self, JobStatus::Ok | JobStatus::Nok | JobStatus::Cancelled | JobStatus::Buried)
    }
}

declare! {
    /// The current state of one job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobView {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `STATUS`.
        pub status: JobStatus = "STATUS",
        /// `SERVICE`. Left out if the answer is about one job that the asker has just named.
        pub service: Option<ServiceName> = "SERVICE",
        /// `METHOD`. Left out if `SERVICE` is.
        pub method: Option<ServiceName> = "METHOD",
        /// `ATTEMPT`: number of attempts that have started; 0 before the first.
        pub attempt: u32 = "ATTEMPT" as OrDefault,
        /// `AGE_MS`: milliseconds since the master accepted the job. Only in listings.
        pub age: Option<Duration> = "AGE_MS",
        /// `WORKER_UUID` of the worker that runs the job or finished it.
        pub worker: Option<ServerId> = "WORKER_UUID",
        /// `RESULT` of a job that is OK, or of one that is NOK if the service gave a result.
        pub result: Option<Json> = "RESULT" as Passed,
        /// `REASON`: one sentence on why the job has this status, such as why it waits or failed. Left out for OK. In
        /// the answer to SUBMIT it also names fields that the master ignored.
        pub reason: Option<String> = "REASON" as Sentence,
    }
}

declare! {
    /// The answer to SUBMIT, RESULT, CANCEL, BURY and KICK.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobAnswer {
        /// `TASK` of the request.
        pub task: JobTask = "TASK" as Said<Plain>,
        /// `DUPLICATE`, only for SUBMIT: the `KEY` was already in use, and the answer shows the job that has it. Left
        /// out if false.
        pub duplicate: bool = "DUPLICATE" as Sparse,
        /// The job.
        pub job: JobView = "" as Flat,
    }
}

/// Whether somebody wants to see the output of a job, and in which form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub enum Watch {
    /// Nobody wants the output.
    #[default]
    No,
    /// `OUTPUT`: as text. Bytes that are not UTF-8 are replaced.
    Text,
    /// `OUTPUT` and `BASE64`: unchanged. Output that is not UTF-8 comes as `DATA_BASE64`. In an order to a worker it
    /// also means that the master confirms received output with [`OutputTaken`].
    Bytes,
}

impl Watch {
    /// The value for the fields `OUTPUT` and `BASE64`.
    pub const fn of(output: bool, base64: bool) -> Watch {
        match (output, base64) {
            (false, _) => Watch::No,
            (true, false) => Watch::Text,
            (true, true) => Watch::Bytes,
        }
    }

    /// Whether somebody wants the output.
    pub const fn is_wanted(self) -> bool {
        !matches!(self, Watch::No)
    }
}

words! {
    /// The stream to which a job printed.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Stream of "stdout or stderr" {
        /// Standard output. `stdout`.
        Out = "stdout",
        /// Standard error. `stderr`.
        Err = "stderr",
    }
}

declare! {
    /// `{"TASK":"RESULT","EVENT":"OUTPUT",...}`: output of a running job. A worker sends it to its master, which passes
    /// it on to clients that wait with `OUTPUT`. From time to time the master confirms it to the worker with
    /// [`OutputTaken`].
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobOutput {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `ATTEMPT` that printed the output.
        pub attempt: u32 = "ATTEMPT",
        /// `AT`: how many bytes this attempt had printed before, on both streams together. A gap between two messages
        /// means that output was lost. If a message begins before the end of the last one, it repeats output. `None` if
        /// the worker has version 0.1, which does not send `AT`.
        pub at: Option<u64> = "AT",
        /// `STREAM`.
        pub stream: Stream = "STREAM",
        /// `ALTERED`: whether bytes that are not UTF-8 were replaced, because the reader takes only text.
        pub altered: bool = "ALTERED" as Sparse,
        /// `DATA` if the output is UTF-8, else `DATA_BASE64`. At most [`crate::MAX_OUTPUT_BYTES`]. A character is never
        /// split between two messages.
        pub data: Vec<u8> = "DATA" | "DATA_BASE64" as Printed,
    }
}

impl JobOutput {
    /// `AT` of the next message. `None` if this one has no `AT`.
    pub fn end(&self) -> Option<u64> {
        self.at.map(|at| at.saturating_add(self.data.len() as u64))
    }

    /// This output for a reader that takes only text: bytes that are not UTF-8 are replaced.
    #[must_use]
    pub fn as_text(&self) -> JobOutput {
        match String::from_utf8_lossy(&self.data) {
            std::borrow::Cow::Borrowed(_) => self.clone(),
            std::borrow::Cow::Owned(text) => JobOutput { data: text.into_bytes(), altered: true, ..self.clone() },
        }
    }
}

declare! {
    /// `{"TASK":"RESULT","EVENT":"TAKEN",...}`: a master tells its worker how much output the clients that watch the
    /// job have received. The worker lets the job print that much more. It keeps output that is not confirmed, and
    /// sends it again after a lost connection. Nobody answers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct OutputTaken {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `THROUGH`: clients have received all bytes before this position, which is counted like `AT`.
        pub through: u64 = "THROUGH",
    }
}

declare! {
    /// `{"TASK":"RESULT","EVENT":"PROGRESS",...}`: a worker tells its master what the command of a job has printed so
    /// far. This becomes the result if the job is cancelled or buried. Nobody answers, and older masters ignore it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Progress {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `RESULT`: as that of `shell.run`, without `EXIT` and `SIGNAL`.
        pub result: Json = "RESULT",
    }
}

declare! {
    /// `JOBS`: asks for the state of the queue.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct JobsQuery {
        /// `LIST`: also list the jobs themselves. Each of the other fields implies it.
        pub list: bool = "LIST" as Listed,
        /// `STATUS`: list only jobs with this status.
        pub status: Option<JobStatus> = "STATUS",
        /// `SERVICE`: list only jobs of this service.
        pub service: Option<ServiceName> = "SERVICE",
        /// `AFTER`: list only jobs after this one, for the next page.
        pub after: Option<JobId> = "AFTER",
    }
}

declare! {
    /// The number of jobs of each status.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
    pub struct JobCounts {
        /// `DELAYED`.
        pub delayed: u64 = "DELAYED" as OrDefault,
        /// `QUEUED`.
        pub queued: u64 = "QUEUED" as OrDefault,
        /// `RUNNING`.
        pub running: u64 = "RUNNING" as OrDefault,
        /// `OK`: finished jobs that the master still keeps.
        pub ok: u64 = "OK" as OrDefault,
        /// `NOK`: failed jobs that the master still keeps.
        pub nok: u64 = "NOK" as OrDefault,
        /// `CANCELLED`: cancelled jobs that the master still keeps.
        pub cancelled: u64 = "CANCELLED" as OrDefault,
        /// `BURIED`: buried jobs that the master still keeps.
        pub buried: u64 = "BURIED" as OrDefault,
    }
}

declare! {
    /// The answer to `JOBS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobsAnswer {
        /// The number of jobs of each status.
        pub counts: JobCounts = "" as Flat,
        /// `BYTES` that all stored jobs and results take.
        pub bytes: u64 = "BYTES",
        /// `OLDEST_MS`: age of the oldest QUEUED job. Left out if there is none.
        pub oldest: Option<Duration> = "OLDEST_MS",
        /// `MAX_JOBS`: how many jobs may wait or run at a time.
        pub max_jobs: u64 = "MAX_JOBS",
        /// `MAX_BYTES`: how many bytes all jobs and results may take.
        pub max_bytes: u64 = "MAX_BYTES",
        /// `DURABILITY`: `fsync`, `os` or `memory`.
        pub durability: Durability = "DURABILITY",
        /// `DISK`: one sentence on what is wrong with the disk. Left out if it works.
        pub disk: Option<String> = "DISK",
        /// `JOBS`: a page of jobs, in the order in which the master accepted them. `None` if the request did not ask
        /// for a list.
        pub jobs: Option<Vec<JobView>> = "JOBS" as Page,
        /// `MORE`: whether more jobs follow. To get them, ask again with the last `JOB_ID` as `AFTER`. Left out if
        /// `JOBS` is.
        pub more: bool = "MORE" as More,
    }
}

words! {
    /// When a master counts a job as accepted. The option `--durability`.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
    pub enum Durability of "fsync, os or memory" {
        /// When the disk has stored the job, which then survives a power failure. `fsync`.
        #[default]
        Fsync = "fsync",
        /// When the operating system has the job, which then survives a crash of the process. `os`.
        Os = "os",
        /// At once. The job does not survive the end of the process. `memory`.
        Memory = "memory",
    }
}

declare! {
    /// `RESPONSE` `REDIRECT`: tells the asker to ask another node instead. The asker follows and increases `HOPS`.
    /// Nobody answers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Redirect {
        /// `TASK` of the request: `CALL`, `SUBMIT` or `REDIRECT`.
        pub task: String = "TASK" as Said<Plain>,
        /// `TARGET`: address of the other node.
        pub target: Address = "TARGET",
        /// `HOPS` to send with the next request.
        pub hops: u32 = "HOPS" as OrDefault,
        /// `REASON`: one sentence on why the node redirects.
        pub reason: String = "REASON" as Sentence,
    }
}
