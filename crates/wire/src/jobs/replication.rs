//! The COPY task, with which two masters replicate jobs to each other.

use std::time::Duration;

use crate::declaration::codecs::{AtMost, InRange, UnboundedJson};
use crate::declaration::declare::{Flat, MessageText, Sparse, declare, sized};
use crate::{Address, JobId, JobOptions, JobStatus, Json, MAX_LINE_BYTES, ServerId, ServiceName};

/// The maximum size of the jobs in one `COPY`, in bytes. The rest of the line is enough for the other fields.
pub const COPY_MAX_BYTES: usize = MAX_LINE_BYTES - 1200;

/// The maximum number of jobs in each list of a `COPY`.
pub const COPY_MAX_JOBS: usize = 500;

/// Part of the `STORE_SLOW` error text when a job is only waiting to be replicated. A client that sees it keeps
/// waiting.
pub const BEING_COPIED: &str = "it is being copied";

/// The reason with which a worker refuses an attempt that it already received from another master. This happens because
/// a master that takes over a job from its replica may not know that the attempt number was used.
pub const GIVEN_UP: &str = "this attempt was given up when another master took the worker";

declare! {
    /// `COPY`: the current state of some jobs. With no jobs, it serves as a keepalive.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CopyRequest {
        /// `SERVER_ID` of the sender.
        pub master: ServerId = "SERVER_ID",
        /// `ADDRESS` of the sender.
        pub address: Address = "ADDRESS",
        /// `PROTOCOL`: the number of the protocol that the sender speaks.
        pub protocol: crate::Protocol = "PROTOCOL" as crate::protocol::ProtocolNumber,
        /// `TO`: the id of the receiver. Another master at the same address stores nothing.
        pub to: ServerId = "TO",
        /// `SESSION`: changes whenever the sender has lost the job states that it got from the receiver, which must
        /// then resend them.
        pub session: u64 = "SESSION",
        /// `SEQ`: increases with each request, so that a delayed request can be ignored.
        pub seq: u64 = "SEQ",
        /// `FORGET`: jobs whose replicas the receiver may drop.
        pub forget: Vec<JobId> = "FORGET" as Sparse,
        /// `JOBS`: the replicated job states.
        pub jobs: Vec<JobCopy> = "JOBS" as AtMost<COPY_MAX_JOBS>,
    }

    /// The replicated state of one job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobCopy {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `FROM_BACKUP`: the sender is the job's backup, and the receiver is its primary.
        pub from_backup: bool = "FROM_BACKUP" as Sparse,
        /// `SPEC`: the job's description, omitted if the receiver is known to have it.
        pub spec: Option<CopiedSpec> = "SPEC",
        /// `REVISION`, if `RETRY` has changed the job.
        pub revision: Option<crate::Revision> = "REVISION",
        /// `LAB_ONLY`: whether the job is kept from neighbours. The receiver adopts it with a newer revision, whose
        /// files may be private.
        pub lab_only: bool = "LAB_ONLY" as Sparse,
        /// `STATUS`. A DELAYED job is reported as QUEUED.
        pub status: JobStatus = "STATUS",
        /// `ATTEMPT`: the number of attempts that have ended.
        pub attempt: u32 = "ATTEMPT" as Sparse,
        /// `SPARED`: the number of ended attempts that do not count towards the limit.
        pub spared: u32 = "SPARED" as Sparse,
        /// `RUN`: for a finished job, its worker, followed by lines that describe the last attempt.
        pub run: Option<String> = "RUN",
        /// `RESULT` of a finished job.
        pub result: Option<Json> = "RESULT" as UnboundedJson,
        /// `REASON` why a finished job did not succeed.
        pub reason: Option<String> = "REASON",
        /// `N`: for a job with an `IDENTITY`, its position in the batch, which may have changed since its `SPEC` was
        /// sent.
        pub place: Option<u64> = "N",
        /// `AFTER_SEEN`: a digest of the dependency outputs that the job started with. It may have changed since `SPEC`
        /// was sent.
        pub seen: Option<ServiceName> = "AFTER_SEEN",
        /// `DISPLACED_FROM`: the batch from which an update removed the job.
        pub displaced_from: Option<ServiceName> = "DISPLACED_FROM",
    }

    /// The description of a job. Only `RETRY` changes it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CopiedSpec {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE",
        /// `METHOD`.
        pub method: ServiceName = "METHOD",
        /// `PARAMS`.
        pub params: Option<Json> = "PARAMS" as UnboundedJson,
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY" as InRange<0, 9>,
        /// `TIMEOUT_MS` of an attempt.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `ATTEMPTS`: the maximum number of attempts.
        pub attempts: u32 = "ATTEMPTS",
        /// `AGE_MS`: the time since the job was accepted.
        pub age: Duration = "AGE_MS" as Sparse,
        /// `DELAY_MS`: the job's remaining delay.
        pub delay: Duration = "DELAY_MS" as Sparse,
        /// `KEY`: the client's key for the job.
        pub key: Option<String> = "KEY",
        /// The job's options.
        pub options: JobOptions = "" as Flat,
    }

    /// The answer to `COPY`. Unless it reports a problem, all jobs in the request have been persisted.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct CopyAnswer {
        /// `SERVER_ID` of the master that answers.
        pub master: ServerId = "SERVER_ID",
        /// `SESSION`: changes whenever the responding master has lost the job states that it got from the requester.
        pub session: u64 = "SESSION",
        /// `MISSING`: the master does not know a job that was sent without `SPEC`.
        pub missing: bool = "MISSING" as Sparse,
        /// `INDIRECT`: the jobs that the master had already received from another master.
        pub indirect: Vec<JobId> = "INDIRECT" as Sparse,
        /// `WANTED`: jobs that the master lost in a restore. Their backup resends them with `SPEC`.
        pub wanted: Vec<JobId> = "WANTED" as Sparse,
        /// `REFUSED`: why the master cannot store the jobs.
        pub refused: Option<String> = "REFUSED" as MessageText<600>,
    }
}

sized!(JobCopy);

impl JobCopy {
    /// Shrinks the entry to [`COPY_MAX_BYTES`]. Returns true if the job's status and result did not fit beside its
    /// `SPEC`, and must be sent separately.
    pub fn shrink_to_limit(&mut self) -> bool {
        if self.size() <= COPY_MAX_BYTES {
            return false;
        }
        if self.spec.is_some() {
            self.status = JobStatus::Queued;
            self.run = None;
            self.result = None;
            self.reason = None;
            self.attempt = self.attempt.saturating_sub(1);
            return true;
        }
        self.reason = self.reason.as_deref().map(|reason| crate::quote(reason, crate::MAX_QUOTE));
        if self.size() > COPY_MAX_BYTES {
            // Drop the result. Only a third-party worker can deliver one this long, and it would not fit into an answer
            // to a client either.
            self.result = None;
        }
        false
    }
}
