//! The tasks RECORDS, BATCHES and QUEUES: what jobs have run, and how they are grouped.

use std::time::Duration;

use super::job_options::Label;
use crate::cause::{Cause, Facts};
use crate::declaration::codecs::{Id, OrElse, Passed, Within};
use crate::declaration::declare::{Flat, More, Page, Sentence, Sparse, Value, declare};
use crate::{
    BatchName, JOBS_PAGE, JobCounts, JobId, JobOptions, JobStatus, JobView, Json, MAX_LINE_BYTES, QueueName,
    ServiceName, quote,
};

/// The shared value `mutirao.queue:NAME` holds the [`Share`] of a queue as JSON.
pub const SHARE_PREFIX: &str = "mutirao.queue:";

declare! {
    /// `RECORDS`. A job must match all filters that are given.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct RecordsQuery {
        /// `STATUS` of the jobs.
        pub status: Option<JobStatus> = "STATUS",
        /// `SERVICE` of the jobs.
        pub service: Option<ServiceName> = "SERVICE",
        /// `BATCH` of the jobs.
        pub batch: Option<BatchName> = "BATCH" as Label,
        /// `QUEUE` of the jobs.
        pub queue: Option<QueueName> = "QUEUE" as Label,
        /// `OWNER` of the jobs.
        pub owner: Option<String> = "OWNER" as Id,
        /// `WORKER` that runs or has finished the jobs: its id, the beginning of its id, or its name.
        pub worker: Option<String> = "WORKER" as Id,
        /// `MAX_AGE_MS`: only jobs that were accepted at most this long ago.
        pub max_age: Option<Duration> = "MAX_AGE_MS",
        /// `MIN_AGE_MS`: only jobs that were accepted at least this long ago.
        pub min_age: Option<Duration> = "MIN_AGE_MS",
        /// `AFTER`: the last `JOB_ID` of the previous page.
        pub after: Option<JobId> = "AFTER",
        /// `JOB_ID`: only this job.
        pub job_id: Option<JobId> = "JOB_ID",
        /// `NEWEST`: at most this many jobs, 1 to 100, newest first, and without results of more than 2 KiB.
        pub newest: Option<u32> = "NEWEST" as Within<1, { JOBS_PAGE as u64 }>,
        /// `OUTPUT`: the `RESULT` of a running command is the end of what its attempt has printed so far.
        pub output: bool = "OUTPUT" as Sparse,
    }

    /// Everything that a master knows about a job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct JobRecord {
        /// The job as `JOBS` lists it.
        pub view: JobView = "" as Flat,
        /// `RESULT_OMITTED`: the result does not fit beside the parameters, or is too long for `NEWEST`. The task
        /// `RESULT` gives it.
        pub result_omitted: bool = "RESULT_OMITTED" as Sparse,
        /// `PARAMS`. Above 4 KiB they are not kept once the job is OK, unless it is a command with a private directory.
        pub params: Option<Json> = "PARAMS" as Passed,
        /// `KEY`.
        pub key: Option<String> = "KEY",
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY",
        /// `TIMEOUT_MS`: the time limit of one attempt. Older masters leave it out.
        pub timeout: Option<Duration> = "TIMEOUT_MS",
        /// Its options.
        pub options: JobOptions = "" as Flat,
        /// `WORKER_NAME`, if it is known.
        pub worker_name: Option<String> = "WORKER_NAME",
        /// `STARTED_MS`: how long ago the last attempt began.
        pub started: Option<Duration> = "STARTED_MS",
        /// `DURATION_MS`: how long that attempt took, or has taken so far.
        pub duration: Option<Duration> = "DURATION_MS",
        /// `EXIT`: the exit code of a command.
        pub exit: Option<u32> = "EXIT",
        /// `CPU_MS`: the CPU time of a command's processes in the attempt that has ended the job.
        pub cpu: Option<Duration> = "CPU_MS",
        /// `PEAK_MEMORY`: the most memory that they were seen to have at one time, in bytes. It is a lower bound.
        pub peak_memory: Option<u64> = "PEAK_MEMORY",
        /// `PAST`: how long and why the job waited, and why an earlier attempt failed.
        pub past: Option<String> = "PAST" as Sentence<600>,
        /// The codes for its `REASON`.
        #[doc(hidden)]
        pub sent_facts: Facts = "" as Flat,
        /// Its current transfers.
        #[doc(hidden)]
        pub traffic: crate::traffic::Traffic = "" as Flat,
    }

    /// The answer to `RECORDS`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct RecordsAnswer {
        /// `JOBS`, in the order of their acceptance, or the reverse with `NEWEST`.
        pub jobs: Vec<JobRecord> = "JOBS" as Page,
        /// `MORE`: whether more may follow.
        pub more: bool = "MORE" as More,
    }

    /// `BATCHES` or `QUEUES`.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct NamesQuery {
        /// `NAME`: only the one with this name.
        pub name: Option<ServiceName> = "NAME" as Label,
        /// `AFTER`: the last `NAME` of the previous page.
        pub after: Option<ServiceName> = "AFTER" as Label,
    }

    /// The kept jobs of a batch.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct BatchView {
        /// `NAME`.
        pub name: ServiceName = "NAME",
        /// The number of jobs of each status.
        pub counts: JobCounts = "" as Flat,
        /// `AGE_MS`: how long ago its first job was accepted.
        pub age: Duration = "AGE_MS",
        /// `WORK_MS`: the sum of the durations of its ended jobs.
        pub work: Duration = "WORK_MS",
        /// `REMAINING_MS`: an estimate from these durations and the number of running jobs.
        pub remaining: Option<Duration> = "REMAINING_MS",
        /// `HELD`: why jobs of it wait for their predecessors. Only in the answer for one `NAME`.
        pub held: Option<String> = "HELD" as Sentence<600>,
        /// `CAUSE`: the code for `HELD`. Earlier releases leave it out.
        #[doc(hidden)]
        pub sent_cause: Option<Cause> = "CAUSE",
        /// `COMPLETE`: this master has all its jobs and their outputs, and all have ended. Older masters leave it out.
        pub is_complete: Option<bool> = "COMPLETE",
        /// `OUTDATED`: an earlier step of its pipeline has changed since its jobs ran. Older masters leave it out.
        pub is_outdated: Option<bool> = "OUTDATED",
        /// `OWNERS`: at most 16 people whose batch it is. Earlier releases leave it out.
        pub owners: Vec<String> = "OWNERS" as Sparse,
        /// `CONTRIBUTORS`: at most 16 others who have put jobs into it on purpose.
        #[doc(hidden)]
        pub contributors: Vec<String> = "CONTRIBUTORS" as Sparse,
        /// `OWN`: whether the caller is among the owners. Only in a lab.
        #[doc(hidden)]
        pub is_own: Option<bool> = "OWN",
        /// `NAMESAKES`: the full names of other people's batches of this name. Only in a lab, for one `NAME`.
        #[doc(hidden)]
        pub namesakes: Vec<BatchName> = "NAMESAKES" as Sparse,
        /// What it lacks.
        pub gaps: crate::batch::Gaps = "" as Flat,
        /// Its current transfers.
        #[doc(hidden)]
        pub traffic: crate::traffic::Traffic = "" as Flat,
    }

    /// The answer to `BATCHES`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct BatchesAnswer {
        /// `BATCHES`, by name.
        pub batches: Vec<BatchView> = "BATCHES" as Page,
        /// `MORE`: whether more follow.
        pub more: bool = "MORE" as More,
    }

    /// What a queue gets of the workers of a master.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct Share {
        /// `WEIGHT`: 1 to 100. Default 1.
        pub weight: u8 = "WEIGHT" as OrElse<1, 100, 1>,
        /// `LIMIT`: the most jobs that run at a time. 0 pauses the queue.
        pub limit: Option<u64> = "LIMIT",
    }

    /// A queue that has jobs or a share.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct QueueView {
        /// `NAME`.
        pub name: ServiceName = "NAME",
        /// Its weight and limit.
        pub share: Share = "" as Flat,
        /// The number of jobs of each status.
        pub counts: JobCounts = "" as Flat,
    }

    /// The answer to `QUEUES`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct QueuesAnswer {
        /// `QUEUES`, by name.
        pub queues: Vec<QueueView> = "QUEUES" as Page,
        /// `MORE`: whether more follow.
        pub more: bool = "MORE" as More,
    }
}

impl Default for Share {
    fn default() -> Share {
        Share { weight: 1, limit: None }
    }
}

impl Share {
    /// Reads a shared value. `None` if it is no valid share.
    pub fn parse(value: &[u8]) -> Option<Share> {
        Share::read_json(str::from_utf8(value).ok()?)
    }
}

impl JobRecord {
    /// Shortens the record until it fits into a line. Returns an upper estimate of its size in bytes.
    #[doc(hidden)]
    pub fn fit(&mut self) -> usize {
        // Room for names, ids and numbers. An escaped character takes up to six bytes.
        const REST: usize = 3500;
        let length = |json: &Option<Json>| json.as_ref().map_or(0, |json| json.as_str().len());
        let size = |it: &JobRecord| {
            length(&it.params)
                + length(&it.options.row)
                + it.options.after.as_ref().map_or(0, |after| after.size())
                + it.options.checkpoint.as_ref().map_or(0, |path| 2 * path.len())
                + length(&it.view.result)
                + it.view.reason.as_ref().map_or(0, |text| 6 * text.len())
        };
        if size(self) + REST > MAX_LINE_BYTES {
            self.view.reason = self.view.reason.as_deref().map(|reason| quote(reason, 100));
        }
        if size(self) + REST > MAX_LINE_BYTES {
            self.result_omitted = self.view.result.take().is_some();
        }
        size(self)
    }
}
