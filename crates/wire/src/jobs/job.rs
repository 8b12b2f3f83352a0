//! Messages about jobs: SUBMIT, RESULT, CANCEL, BURY, KICK and JOBS.

use std::time::Duration;

use smol_str::SmolStr;

use crate::cause::{CauseCodes, TrailingCodes};
use crate::declaration::codecs::{
    IdString, IgnoredFields, InRange, InRangeOr, ListFlag, MethodField, OpaqueJson, OutputData, ReadOnly, ServiceField,
    UnboundedJson, UpTo, WaitTime, WatchFlags, ms,
};
use crate::declaration::declare::{
    Codec, Declared, FieldValue, Flat, MessageText, MoreFlag, OrDefault, PagedList, PlainCodec, Sparse, declare, maybe,
    words,
};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::declaration::scan::all_bytes;
use crate::declaration::schema::{FieldSchema, Schema, field};
use crate::encode::ObjectWriter;
use crate::names::inline_str;
use crate::output_cursor::OutputCursor;
use crate::{
    Address, Attempt, DEFAULT_PRIORITY, Json, MAX_ATTEMPTS, MAX_DELAY, MAX_ID_BYTES, MAX_JOB_TIME, MAX_PRIORITY,
    ServerId, ServiceName, Stream,
};

/// The id of a job: `<master>-<boot>-<number>`, such as `3fa9c1d2-7-42`, at most 128 bytes. `<master>` is the first
/// eight characters of the id of the master that accepted the job. `<boot>` is how often that master had been started,
/// and `<number>` counts its jobs.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct JobId(SmolStr);

impl JobId {
    /// Returns `None` unless `text` is 1 to 128 printable ASCII characters without spaces.
    #[inline]
    pub fn new(text: impl AsRef<str>) -> Option<JobId> {
        let text = text.as_ref();
        let fits = !text.is_empty() && text.len() <= MAX_ID_BYTES && all_bytes(text, |byte| byte.is_ascii_graphic());
        fits.then(|| JobId(inline_str(text)))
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
        /// `SERVICE` that runs the job. If `METHOD` is omitted, it may be written as `service.method`.
        pub service: ServiceName = "SERVICE" as ServiceField,
        /// `METHOD` of the service. Default `run`.
        pub method: ServiceName = "METHOD" as MethodField,
        /// `PARAMS`: any JSON value. Default `null`.
        pub params: Json = "PARAMS" as OpaqueJson,
        /// `PRIORITY`: 0 to 9, higher first. Default 4. Each level counts as much as ten seconds of waiting, so
        /// low-priority jobs do not starve.
        pub priority: u8 = "PRIORITY" as InRangeOr<0, { MAX_PRIORITY as u64 }, { DEFAULT_PRIORITY as u64 }>,
        /// `DELAY_MS`: the job waits at least this long before it starts. Default 0, at most 30 days.
        pub delay: Duration = "DELAY_MS" as UpTo<{ ms(MAX_DELAY) }>,
        /// `TIMEOUT_MS`: how long one attempt may take, at most 365 days. `None` means the master's default.
        pub timeout: Option<Duration> = "TIMEOUT_MS" as InRange<1, { ms(MAX_JOB_TIME) }>,
        /// `ATTEMPTS`: the maximum number of attempts, 1 to 100. `None` means the master's default.
        pub attempts: Option<u32> = "ATTEMPTS" as InRange<1, { MAX_ATTEMPTS as u64 }>,
        /// `KEY`: an idempotency key. A second SUBMIT with the same key returns the existing job. 1 to 128 bytes
        /// without control characters.
        pub key: Option<String> = "KEY" as IdString,
        /// `WAIT_MS`: answer when the job has ended, or after this time, whichever comes first. At most 24 h. `None`
        /// means that the master answers when it has accepted the job.
        pub wait: Option<Duration> = "WAIT_MS" | "WAIT" as WaitTime,
        /// `OUTPUT` and `BASE64`: with `WAIT_MS`, stream the job's output before the answer.
        pub output: Watch = "OUTPUT" | "BASE64" as WatchFlags,
        /// `FOLLOW`: whether the requester follows a redirect to a less busy master.
        pub follow: bool = "FOLLOW" as Sparse,
        /// `HOPS`: redirects that the requester has already followed.
        pub hops: u32 = "HOPS" as UpTo<{ u32::MAX as u64 }>,
        /// A warning about unknown fields in the request, to include in the answer. It is never serialised.
        pub ignored: Option<String> = "" as IgnoredFields<Submit, crate::JobOptions>,
    }
}

impl Submit {
    /// Creates a job with defaults for all optional fields.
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

/// A reference to a job, by id or by key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum JobRef {
    /// `JOB_ID`.
    Id(JobId),
    /// `KEY` with which the job was submitted.
    Key(String),
}

impl Declared for JobRef {
    const KEYS: &'static [&'static str] = &["JOB_ID", "KEY"];
    const FIELDS: &'static [FieldSchema] = &[field(
        "",
        Schema::Variants(&[
            field("JOB_ID", JobId::SCHEMA, "The id of the job."),
            field("KEY", ServerId::SCHEMA, "The key with which the job was submitted."),
        ]),
        "",
    )];

    fn read(parts: &JsonParts<'_>) -> Result<JobRef, FieldError> {
        if let Some(id) = maybe(parts, "JOB_ID")? {
            return Ok(JobRef::Id(id));
        }
        let expected = || format!("{}, or `KEY`, with which the job was submitted", JobId::FORM);
        <IdString as Codec<Option<String>>>::read(parts, "KEY")?
            .map(JobRef::Key)
            .ok_or_else(|| parts.missing("JOB_ID", &expected()))
    }

    fn write<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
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
        /// The job, by id or key.
        pub job: JobRef = "" as Flat,
        /// `WAIT_MS`: answer when the job has ended, or after this time. `None` means that the master answers at once.
        pub wait: Option<Duration> = "WAIT_MS" | "WAIT" as WaitTime,
        /// `OUTPUT` and `BASE64`: with `WAIT_MS`, stream the job's further output before the answer.
        pub output: Watch = "OUTPUT" | "BASE64" as WatchFlags,
        /// How far the client has read the output.
        pub cursor: Option<OutputCursor> = "" as Flat,
    }
}

words! {
    /// The requests about a single job. All of them are answered by [`JobAnswer`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum JobTask of "SUBMIT, RESULT, CANCEL, BURY or KICK" {
        /// `SUBMIT`: submit a new job.
        Submit = "SUBMIT",
        /// `RESULT`: get a job's state and result.
        Result = "RESULT",
        /// `CANCEL`: cancel a job.
        Cancel = "CANCEL",
        /// `BURY`: set a waiting job aside until it is retried.
        Bury = "BURY",
        /// `KICK`: requeue a buried or failed job.
        Kick = "KICK",
    }
}

words! {
    /// The status of a job.
    ///
    /// ```text
    ///   SUBMIT ─> DELAYED ─> QUEUED ─> RUNNING ─> OK, NOK
    ///                ^                   │ failed or lost: retried after a backoff
    ///                └───────────────────┤
    ///                  KICK  <─ BURIED <─┘ after the last attempt         CANCEL from anywhere before the end: CANCELLED
    /// ```
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum JobStatus of "one of DELAYED, QUEUED, RUNNING, OK, NOK, CANCELLED, BURIED" {
        /// The job is waiting for its start time, which is set by `DELAY_MS` or by the backoff after a failed attempt.
        Delayed = "DELAYED",
        /// The job is waiting for a worker.
        Queued = "QUEUED",
        /// The job is assigned to a worker.
        Running = "RUNNING",
        /// The job is done and has a result.
        Ok = "OK",
        /// The service reported a failure that a retry would not fix.
        Nok = "NOK",
        /// The job was cancelled.
        Cancelled = "CANCELLED",
        /// The job ran out of attempts, or a user set it aside with `BURY`. The master keeps it until it is requeued
        /// with `KICK`, is cancelled or expires.
        Buried = "BURIED",
    }
}

impl JobStatus {
    /// Whether this is a terminal status, which changes only if a user intervenes.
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
        /// `SERVICE`. Left out if the answer is about one job that the requester has just named.
        pub service: Option<ServiceName> = "SERVICE",
        /// `METHOD` of the service. Omitted whenever `SERVICE` is.
        pub method: Option<ServiceName> = "METHOD",
        /// `ATTEMPT`: number of attempts that have started; 0 before the first.
        pub attempt: u32 = "ATTEMPT" as OrDefault,
        /// `AGE_MS`: milliseconds since the master accepted the job. Only in listings.
        pub age: Option<Duration> = "AGE_MS",
        /// `WORKER_UUID` of the worker that is running the job, or that finished it.
        pub worker: Option<ServerId> = "WORKER_UUID",
        /// `RESULT` of a job that is OK, or of one that is NOK if the service gave a result.
        pub result: Option<Json> = "RESULT" as UnboundedJson,
        /// `REASON`: why the job has this status, such as why it is waiting or failed. Omitted for OK. In the answer to
        /// SUBMIT it also lists any fields that the master ignored.
        pub reason: Option<String> = "REASON" as MessageText,
    }
}

declare! {
    /// The answer to SUBMIT, RESULT, CANCEL, BURY and KICK.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobAnswer {
        /// `TASK` of the request.
        pub task: JobTask = "TASK" as ReadOnly<PlainCodec>,
        /// `DUPLICATE`, only for SUBMIT: the `KEY` was already in use, and the answer shows the job that has it. Left
        /// out if false.
        pub duplicate: bool = "DUPLICATE" as Sparse,
        /// The job.
        pub job: JobView = "" as Flat,
        /// The codes for the job's `REASON`.
        pub codes: CauseCodes = "" as TrailingCodes,
    }

    /// The answer to `RETRY`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct RetryAnswer {
        /// The job.
        pub job: JobView = "" as Flat,
        /// The codes for the job's `REASON`.
        pub codes: CauseCodes = "" as TrailingCodes,
    }
}

/// Whether and how a job's output is streamed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub enum Watch {
    /// The output is not streamed.
    #[default]
    No,
    /// `OUTPUT`: as text. Bytes that are not UTF-8 are replaced.
    Text,
    /// `OUTPUT` and `BASE64`: as raw bytes. Output that is not UTF-8 is sent as `DATA_BASE64`. In an assignment, it
    /// also means that the master acknowledges output with [`OutputTaken`].
    Bytes,
}

impl Watch {
    /// Converts from the flags `OUTPUT` and `BASE64`.
    pub const fn of(output: bool, base64: bool) -> Watch {
        match (output, base64) {
            (false, _) => Watch::No,
            (true, false) => Watch::Text,
            (true, true) => Watch::Bytes,
        }
    }

    /// Whether the output is streamed.
    pub const fn is_wanted(self) -> bool {
        !matches!(self, Watch::No)
    }
}

declare! {
    /// `{"TASK":"RESULT","EVENT":"OUTPUT",...}`: a chunk of a running job's output. A worker sends it to its master,
    /// which forwards it to clients waiting with `OUTPUT`. The master periodically acknowledges it with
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
        /// `STREAM`: standard output or standard error.
        pub stream: Stream = "STREAM",
        /// `ALTERED`: whether invalid UTF-8 was replaced, because the reader only accepts text.
        pub altered: bool = "ALTERED" as Sparse,
        /// `DATA` if the output is UTF-8, else `DATA_BASE64`. At most [`crate::MAX_OUTPUT_BYTES`]. A character is never
        /// split between two messages.
        pub data: Vec<u8> = "DATA" | "DATA_BASE64" as OutputData,
    }
}

impl JobOutput {
    /// The offset just past this chunk, or `None` if it has no `AT`.
    pub fn end(&self) -> Option<u64> {
        self.at.map(|at| at.saturating_add(self.data.len() as u64))
    }

    /// Returns a copy with invalid UTF-8 replaced, for a reader that only accepts text.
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
    /// job have received. The worker then lets the job print that much more. The worker keeps unacknowledged output,
    /// and sends it again after a lost connection. This message gets no reply.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct OutputTaken {
        /// The attempt whose output is acknowledged.
        pub attempt: Attempt = "" as Flat,
        /// `THROUGH`: clients have received all bytes before this position, which is counted like `AT`.
        pub through: u64 = "THROUGH",
    }
}

declare! {
    /// `{"TASK":"RESULT","EVENT":"PROGRESS",...}`: a worker tells its master what the command of a job has printed so
    /// far. That output becomes the result if the job is cancelled or buried. The message gets no reply, and older
    /// masters ignore it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AttemptProgress {
        /// The attempt that the progress is about.
        pub attempt: Attempt = "" as Flat,
        /// `RESULT`: like the result of `shell.run`, without `EXIT` and `SIGNAL`.
        pub result: Json = "RESULT",
    }
}

declare! {
    /// `JOBS`: asks for the state of the queue.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct JobsQuery {
        /// `LIST`: also list the jobs themselves. Each of the other fields implies it.
        pub list: bool = "LIST" as ListFlag,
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
        /// `DELAYED`: jobs waiting for their start time.
        pub delayed: u64 = "DELAYED" as OrDefault,
        /// `QUEUED`: jobs waiting for a worker.
        pub queued: u64 = "QUEUED" as OrDefault,
        /// `RUNNING`: jobs assigned to a worker.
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
        /// `BYTES`: the total size of all stored jobs and results.
        pub bytes: u64 = "BYTES",
        /// `OLDEST_MS`: age of the oldest QUEUED job. Left out if there is none.
        pub oldest: Option<Duration> = "OLDEST_MS",
        /// `MAX_JOBS`: how many jobs may wait or run at a time.
        pub max_jobs: u64 = "MAX_JOBS",
        /// `MAX_BYTES`: the size limit for all jobs and results together.
        pub max_bytes: u64 = "MAX_BYTES",
        /// `DURABILITY`: `fsync`, `os` or `memory`.
        pub durability: Durability = "DURABILITY",
        /// `DISK`: a description of the current disk problem, if there is one.
        pub disk: Option<String> = "DISK",
        /// `JOBS`: a page of jobs, in the order in which the master accepted them. `None` if the request did not ask
        /// for a list.
        pub jobs: Option<Vec<JobView>> = "JOBS" as PagedList,
        /// `MORE`: whether more jobs follow. To get them, ask again with the last `JOB_ID` as `AFTER`. Left out if
        /// `JOBS` is.
        pub more: bool = "MORE" as MoreFlag,
    }
}

words! {
    /// How durably a master stores a job before acknowledging it (`--durability`).
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
    pub enum Durability of "fsync, os or memory" {
        /// `fsync`: the job is synced to disk, so it survives a power failure.
        #[default]
        Fsync = "fsync",
        /// `os`: the job is handed to the operating system, so it survives a process crash.
        Os = "os",
        /// `memory`: the job is kept only in memory, and is lost when the process exits.
        Memory = "memory",
    }
}

declare! {
    /// `RESPONSE` `REDIRECT`: tells the requester to ask another node instead. The requester repeats its request there
    /// with a higher `HOPS`, and does not reply.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Redirect {
        /// `TASK` of the request: `CALL`, `SUBMIT` or `REDIRECT`.
        pub task: String = "TASK" as ReadOnly<PlainCodec>,
        /// `TARGET`: address of the other node.
        pub target: Address = "TARGET",
        /// `HOPS` to send with the next request.
        pub hops: u32 = "HOPS" as OrDefault,
        /// `REASON` for the redirect.
        pub reason: String = "REASON" as MessageText,
    }
}
