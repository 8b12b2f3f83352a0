//! The task COPY, with which two masters keep the jobs equal that both of them store.

use std::time::Duration;

use crate::declaration::codecs::{AtMost, Passed, Within};
use crate::declaration::declare::{Codec, Flat, Plain, Sentence, Sparse, Value, codec, declare, maybe};
use crate::{Address, JobId, JobOptions, JobStatus, Json, MAX_LINE_BYTES, ServerId, ServiceName, Submit};

/// The bytes of a `COPY` that jobs may take. The rest of a line is enough for its other fields.
pub const COPY_ROOM: usize = MAX_LINE_BYTES - 1200;

/// The most jobs in each list of a `COPY`.
pub const COPY_JOBS: usize = 500;

/// Part of the `STORE_SLOW` for a job that only waits for its second master, so that a client can go on waiting.
pub const BEING_COPIED: &str = "it is being copied";

/// Why a worker refuses an attempt that it has had from another master. A master that continues with a copy may not
/// know that the number was used.
pub const GIVEN_UP: &str = "this attempt was given up when another master took the worker";

declare! {
    /// `COPY`: the present state of some jobs. Without any, it only shows that the sender lives.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct CopyRequest {
        /// `SERVER_ID` of the sender.
        pub master: ServerId = "SERVER_ID",
        /// `ADDRESS` of the sender.
        pub address: Address = "ADDRESS",
        /// `TO`: the id of the receiver. Another master at the same address stores nothing.
        pub to: ServerId = "TO",
        /// `SESSION`: changes when the sender has forgotten what the receiver has told it.
        pub session: u64 = "SESSION",
        /// `SEQ`: grows with each request, so that one that arrives late is ignored.
        pub seq: u64 = "SEQ",
        /// `REVISIONS`: the sender knows the `REVISION` of a job.
        pub knows_revisions: bool = "REVISIONS" as Sparse,
        /// `FORGET`: jobs of which the receiver need not keep a copy.
        pub forget: Vec<JobId> = "FORGET" as Sparse,
        /// `JOBS`.
        pub jobs: Vec<JobCopy> = "JOBS" as AtMost<COPY_JOBS>,
    }

    /// The state of one job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct JobCopy {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `FROM_BACKUP`: the sender has its copy from the receiver.
        pub from_backup: bool = "FROM_BACKUP" as Sparse,
        /// `SPEC`, unless the receiver is known to have it. It is called `SPEC_2` if the job has an option that version
        /// 0.1 would ignore, so that such a master never stores the job.
        pub spec: Option<CopiedSpec> = "SPEC" | "SPEC_2" as Versioned,
        /// `REVISION`, if `RETRY` has changed the job.
        pub revision: Option<crate::Revision> = "REVISION",
        /// `STATUS`. A delayed job is QUEUED.
        pub status: JobStatus = "STATUS",
        /// `ATTEMPT`: how many attempts are over.
        pub attempt: u32 = "ATTEMPT" as Sparse,
        /// `SPARED`: how many of these do not count.
        pub spared: u32 = "SPARED" as Sparse,
        /// `RUN`: the worker of an ended job, and lines about its last attempt.
        pub run: Option<String> = "RUN",
        /// `RESULT`.
        pub result: Option<Json> = "RESULT" as Passed,
        /// `REASON` why an ended job is not OK.
        pub reason: Option<String> = "REASON",
        /// `N` of the `ROW` of a job with `IDENTITY`, which may have changed since its `SPEC` was sent.
        pub place: Option<u64> = "N",
        /// `AFTER_SEEN`, likewise.
        pub seen: Option<ServiceName> = "AFTER_SEEN",
        /// `DISPLACED_FROM`: the batch that an update has taken it out of.
        #[doc(hidden)]
        pub displaced_from: Option<ServiceName> = "DISPLACED_FROM",
    }

    /// The description of a job. Only `RETRY` changes it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct CopiedSpec {
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE",
        /// `METHOD`.
        pub method: ServiceName = "METHOD",
        /// `PARAMS`.
        pub params: Option<Json> = "PARAMS" as Passed,
        /// `PRIORITY`.
        pub priority: u32 = "PRIORITY" as Within<0, 9>,
        /// `TIMEOUT_MS` of an attempt.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `ATTEMPTS`.
        pub attempts: u32 = "ATTEMPTS",
        /// `AGE_MS`: how long ago it was accepted.
        pub age: Duration = "AGE_MS" as Sparse,
        /// `DELAY_MS`: how long it must still wait.
        pub delay: Duration = "DELAY_MS" as Sparse,
        /// `KEY`.
        pub key: Option<String> = "KEY",
        /// Its options.
        pub options: JobOptions = "" as Flat,
    }

    /// The answer to `COPY`. Unless it says otherwise, all jobs of the request are on disk.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct CopyAnswer {
        /// `SERVER_ID` of the master that answers.
        pub master: ServerId = "SERVER_ID",
        /// `SESSION` of that master.
        pub session: u64 = "SESSION",
        /// `MISSING`: it does not know a job that came without `SPEC`.
        pub missing: bool = "MISSING" as Sparse,
        /// `INDIRECT`: the jobs that it already had from another master.
        pub indirect: Vec<JobId> = "INDIRECT" as Sparse,
        /// `WANTED`: jobs that it has lost in a restore. Their backup sends them again, with `SPEC`.
        pub wanted: Vec<JobId> = "WANTED" as Sparse,
        /// `SPEC_2`: it reads the field of that name.
        pub takes_newer: bool = "SPEC_2" as Sparse,
        /// `REVISIONS`: the sender knows the `REVISION` of a job.
        pub knows_revisions: bool = "REVISIONS" as Sparse,
        /// `REFUSED`: why it cannot store the jobs.
        pub refused: Option<String> = "REFUSED" as Sentence<600>,
    }
}

codec! {
    /// `SPEC` or `SPEC_2`.
    Versioned for Option<CopiedSpec> {
        schema(<Plain as Codec<Option<CopiedSpec>>>::SCHEMA)
        read(parts, key) { Ok(maybe(parts, key)?.or(maybe(parts, "SPEC_2")?)) }
        write(spec, key, object) {
            let key = if spec.as_ref().is_some_and(CopiedSpec::is_newer) { "SPEC_2" } else { key };
            <Plain as Codec<Option<CopiedSpec>>>::write(spec, key, object)
        }
    }
}

impl CopiedSpec {
    /// Whether the job has a [`JobOptions::newer_option`].
    #[doc(hidden)]
    pub fn is_newer(&self) -> bool {
        let params = self.params.clone().unwrap_or_else(Json::null);
        let job = Submit::new(self.service.clone(), self.method.clone(), params);
        self.options.newer_option(&Submit { timeout: Some(self.timeout), ..job }).is_some()
    }
}

impl JobCopy {
    /// The bytes that it takes in a list.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        let mut json = Vec::new();
        self.write_json(&mut json);
        json.len() + 1
    }

    /// Shortens it to [`COPY_ROOM`]. Returns whether the state is left out for that, and must follow by itself.
    #[doc(hidden)]
    pub fn fit(&mut self) -> bool {
        if self.size() <= COPY_ROOM {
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
        if self.size() > COPY_ROOM {
            // Only a foreign worker can deliver such a result, and no answer could carry it either.
            self.result = None;
        }
        false
    }
}
