//! The tasks RECORDS, BATCHES and QUEUES, which list detailed job records, batches and queues.

use std::time::Duration;

use super::job_options::NameField;
use crate::cause::{Cause, CauseCodes};
use crate::declaration::codecs::{IdString, InRange, InRangeOr, UnboundedJson};
use crate::declaration::declare::{FieldValue, Flat, MessageText, MoreFlag, PagedList, Sparse, declare};
use crate::{
    BatchName, JOBS_PAGE, JobCounts, JobId, JobOptions, JobStatus, JobView, Json, MAX_LINE_BYTES, QueueName,
    ServiceName, quote,
};

/// The shared value `mutirao.queue:NAME` holds the [`Share`] of a queue as JSON.
pub const SHARE_PREFIX: &str = "mutirao.queue:";

declare! {
    /// A `RECORDS` request, which lists the jobs that match all given filters.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct RecordsQuery {
        /// `STATUS` of the jobs.
        pub status: Option<JobStatus> = "STATUS",
        /// `SERVICE` of the jobs.
        pub service: Option<ServiceName> = "SERVICE",
        /// `BATCH` of the jobs.
        pub batch: Option<BatchName> = "BATCH" as NameField,
        /// `QUEUE` of the jobs.
        pub queue: Option<QueueName> = "QUEUE" as NameField,
        /// `OWNER` of the jobs.
        pub owner: Option<String> = "OWNER" as IdString,
        /// `WORKER` that is running or has finished the jobs, given by id, id prefix or name.
        pub worker: Option<String> = "WORKER" as IdString,
        /// `MAX_AGE_MS`: only jobs that were accepted at most this long ago.
        pub max_age: Option<Duration> = "MAX_AGE_MS",
        /// `MIN_AGE_MS`: only jobs that were accepted at least this long ago.
        pub min_age: Option<Duration> = "MIN_AGE_MS",
        /// `AFTER`: the last `JOB_ID` of the previous page.
        pub after: Option<JobId> = "AFTER",
        /// `JOB_ID`: only this job.
        pub job_id: Option<JobId> = "JOB_ID",
        /// `NEWEST`: at most this many jobs, 1 to 100, newest first, and without results of more than 2 KiB.
        pub newest: Option<u32> = "NEWEST" as InRange<1, { JOBS_PAGE as u64 }>,
        /// `OUTPUT`: for running commands, return the tail of the output so far as `RESULT`.
        pub output: bool = "OUTPUT" as Sparse,
    }

    /// Everything that a master knows about a job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobRecord {
        /// The job as `JOBS` lists it.
        pub view: JobView = "" as Flat,
        /// `RESULT_OMITTED`: the result did not fit alongside the parameters, or is too long for `NEWEST`. Fetch it
        /// with the `RESULT` task.
        pub result_omitted: bool = "RESULT_OMITTED" as Sparse,
        /// `PARAMS` of the job. Parameters over 4 KiB are dropped once the job succeeds, unless it is a command with a
        /// private directory.
        pub params: Option<Json> = "PARAMS" as UnboundedJson,
        /// `KEY` with which the job was submitted.
        pub key: Option<String> = "KEY",
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY",
        /// `TIMEOUT_MS`: the time limit of one attempt.
        pub timeout: Option<Duration> = "TIMEOUT_MS",
        /// The job's options.
        pub options: JobOptions = "" as Flat,
        /// `WORKER_NAME`, if it is known.
        pub worker_name: Option<String> = "WORKER_NAME",
        /// `STARTED_MS`: how long ago the last attempt began.
        pub started: Option<Duration> = "STARTED_MS",
        /// `DURATION_MS`: how long the last attempt took, or has taken so far.
        pub duration: Option<Duration> = "DURATION_MS",
        /// `EXIT`: the exit code of a command.
        pub exit: Option<u32> = "EXIT",
        /// `CPU_MS`: the CPU time of the command's processes in the job's final attempt.
        pub cpu: Option<Duration> = "CPU_MS",
        /// `PEAK_MEMORY`: the peak memory observed for the command's processes, in bytes. It is a lower bound.
        pub peak_memory: Option<u64> = "PEAK_MEMORY",
        /// `PAST`: how long and why the job waited, and why an earlier attempt failed.
        pub past: Option<String> = "PAST" as MessageText<600>,
        /// `MOVED_AFTER`: where and how the job failed, if it ran again because there was evidence against that worker.
        pub moved_after: Option<String> = "MOVED_AFTER" as MessageText<600>,
        /// The cause codes for the job's `REASON`, as the master sent them.
        pub codes: CauseCodes = "" as Flat,
        /// The job's current file transfers.
        pub traffic: crate::traffic::TransferProgress = "" as Flat,
    }

    /// The answer to `RECORDS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct RecordsAnswer {
        /// `JOBS`, oldest first, or newest first with `NEWEST`.
        pub jobs: Vec<JobRecord> = "JOBS" as PagedList,
        /// `MORE`: whether another page may follow.
        pub more: bool = "MORE" as MoreFlag,
    }

    /// The filters of a `BATCHES` or `QUEUES` request.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct NamesQuery {
        /// `NAME`: list only the batch or queue with this name.
        pub name: Option<ServiceName> = "NAME" as NameField,
        /// `AFTER`: the last `NAME` of the previous page.
        pub after: Option<ServiceName> = "AFTER" as NameField,
    }

    /// A summary of the jobs that a master keeps for a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchView {
        /// `NAME`.
        pub name: ServiceName = "NAME",
        /// The number of jobs of each status.
        pub counts: JobCounts = "" as Flat,
        /// `AGE_MS`: the time since the batch's first job was accepted.
        pub age: Duration = "AGE_MS",
        /// `WORK_MS`: the total duration of the batch's finished jobs.
        pub work: Duration = "WORK_MS",
        /// `REMAINING_MS`: the remaining time, estimated from the finished jobs' durations and the number of running
        /// jobs.
        pub remaining: Option<Duration> = "REMAINING_MS",
        /// `HELD`: why jobs of the batch are waiting for their dependencies. Only in the answer for a single `NAME`.
        pub held: Option<String> = "HELD" as MessageText<600>,
        /// `CAUSE`: the code for `HELD`.
        pub cause: Option<Cause> = "CAUSE",
        /// `COMPLETE`: this master has all jobs of the batch and their outputs, and all have finished.
        pub is_complete: Option<bool> = "COMPLETE",
        /// `OUTDATED`: a direct or indirect dependency has changed since the batch's jobs ran.
        pub is_outdated: Option<bool> = "OUTDATED",
        /// `OWNERS`: at most 16 users who own the batch.
        pub owners: Vec<String> = "OWNERS" as Sparse,
        /// `CONTRIBUTORS`: at most 16 other users who have deliberately added jobs to the batch.
        pub contributors: Vec<String> = "CONTRIBUTORS" as Sparse,
        /// `OWN`: whether the caller is among the owners. Only in a lab.
        pub is_own: Option<bool> = "OWN",
        /// `NAMESAKES`: the full names of other users' batches with this name. Only in a lab, for a single `NAME`.
        pub namesakes: Vec<BatchName> = "NAMESAKES" as Sparse,
        /// The batch's missing jobs and results.
        pub gaps: crate::batch::Gaps = "" as Flat,
        /// The batch's current file transfers.
        pub traffic: crate::traffic::TransferProgress = "" as Flat,
        /// The pause or the limit that a user has set.
        pub throttle: crate::batch_control::Throttle = "" as Flat,
    }

    /// The answer to `BATCHES`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchesAnswer {
        /// `BATCHES`, sorted by name.
        pub batches: Vec<BatchView> = "BATCHES" as PagedList,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as MoreFlag,
    }

    /// A queue's fair share of a master's workers.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct Share {
        /// `WEIGHT`: 1 to 100. Default 1.
        pub weight: u8 = "WEIGHT" as InRangeOr<1, 100, 1>,
        /// `LIMIT`: the maximum number of jobs that run at a time. 0 pauses the queue.
        pub limit: Option<u64> = "LIMIT",
    }

    /// A queue that has jobs or a configured share.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct QueueView {
        /// `NAME`.
        pub name: ServiceName = "NAME",
        /// The queue's weight and limit.
        pub share: Share = "" as Flat,
        /// The number of jobs of each status.
        pub counts: JobCounts = "" as Flat,
    }

    /// The answer to `QUEUES`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct QueuesAnswer {
        /// `QUEUES`, sorted by name.
        pub queues: Vec<QueueView> = "QUEUES" as PagedList,
        /// `MORE`: whether another page follows.
        pub more: bool = "MORE" as MoreFlag,
    }
}

impl Default for Share {
    fn default() -> Share {
        Share { weight: 1, limit: None }
    }
}

impl Share {
    /// Parses a queue's fair-share settings from JSON. `None` if they are invalid.
    pub fn parse(value: &[u8]) -> Option<Share> {
        Share::read_json(str::from_utf8(value).ok()?)
    }
}

impl JobRecord {
    /// Shortens the record until it fits into a line. Returns an upper estimate of its size in bytes.
    pub fn shrink_to_limit(&mut self) -> usize {
        // Space reserved for names, ids and numbers. An escaped character takes up to six bytes.
        const RESERVE: usize = 3500;
        let length = |json: &Option<Json>| json.as_ref().map_or(0, |json| json.as_str().len());
        let size = |it: &JobRecord| {
            length(&it.params)
                + length(&it.options.row)
                + it.options.after.as_ref().map_or(0, |after| after.size())
                + it.options.checkpoint.as_ref().map_or(0, |path| 2 * path.len())
                + length(&it.view.result)
                + it.view.reason.as_ref().map_or(0, |text| 6 * text.len())
                + it.moved_after.as_ref().map_or(0, |text| 6 * text.len())
        };
        if size(self) + RESERVE > MAX_LINE_BYTES {
            self.view.reason = self.view.reason.as_deref().map(|reason| quote(reason, 100));
            self.moved_after = self.moved_after.as_deref().map(|failure| quote(failure, 30));
        }
        if size(self) + RESERVE > MAX_LINE_BYTES {
            self.result_omitted = self.view.result.take().is_some();
        }
        size(self)
    }
}
