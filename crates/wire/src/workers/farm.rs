//! Messages between workers and masters: asking for work, getting it and reporting results. Also the UDP discovery of
//! masters and the list of a master's workers.
//!
//! ```text
//!   worker                                       master, third-party or native
//!     │ WORKER ALIVE (+ SLOTS, SERVICES, JOBS)      │
//!     │ ──────────────────────────────────────────> │
//!     │ <── QUERY, NO_TASK, ACK ─────────────────── │  if either side is third-party: one task at a time
//!     │ <── WORKER OK (welcome), then JOB, JOB ──── │  between native nodes: pushed, up to SLOTS at a time
//!     │ STATUS OK | NOK (+ JOB_ID, RESULT)          │
//!     │ ──────────────────────────────────────────> │
//!     │ <── STATUS ACK ──────────────────────────── │
//! ```

use std::time::Duration;

use crate::declaration::codecs::{
    AnyNumber, AttemptList, FailoverList, LenientName, LenientReason, MethodField, OpaqueJson, ServiceField, SlotCount,
    WatchFlags,
};
use crate::declaration::declare::{Flat, MoreFlag, NodeName, OrDefault, Sparse, declare, words};
use crate::facts::{Facts, InFacts, PageWithFacts};
use crate::{Address, Epoch, Host, JobId, Json, LoanId, ServerId, ServiceName, ServiceOffer, Terms, Watch};

declare! {
    /// Identifies one attempt of a job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Attempt {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `ATTEMPT`: the attempt number, starting at 1.
        pub attempt: u32 = "ATTEMPT" as AnyNumber,
    }
}

/// `{"WORKER":"ALIVE","WORKER_UUID":...}`: a worker asks for work.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerAlive {
    /// `WORKER_UUID`: the worker's id, which need not be a UUID.
    pub worker: ServerId,
    /// `SERVER_UUID`: the lender of a borrowed worker, as the worker names it: a name, a uuid, an IP address or
    /// `ip:port`.
    pub owner: Option<String>,
    /// The address at which the worker listens for its masters. One family of third-party workers receives move
    /// commands there, rather than as an answer to this message.
    pub listens: Option<Listens>,
    /// Fields that only native workers send.
    pub native: Option<Box<NativeWorker>>,
}

/// `WORKER_HOST` and `WORKER_PORT`, `worker_host` and `worker_port`, or `port`: where a third-party worker says that it
/// listens. The master trusts it only if the host is that of the connection or a configured one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Listens {
    /// The host. `None` means the host of the connection.
    pub host: Option<Host>,
    /// The port, not 0.
    pub port: u16,
}

impl From<Address> for Listens {
    fn from(address: Address) -> Listens {
        Listens { host: Some(address.host), port: address.port }
    }
}

declare! {
    /// Fields that a native worker adds to `WORKER` `ALIVE`. `SLOTS` marks a worker as native.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NativeWorker {
        /// `NAME`: a human-readable name. Default: the first eight characters of `WORKER_UUID`.
        pub name: String = "NAME" as LenientName,
        /// `SLOTS`: how many jobs the worker runs at a time, 0 to 1024. 0 means that it finishes its jobs and takes no
        /// new ones.
        pub slots: u32 = "SLOTS" as SlotCount,
        /// `EPOCH`: the highest epoch of any move command that the worker has seen. `None` if it has seen none.
        pub epoch: Option<Epoch> = "EPOCH",
        /// `LOAN_ID` of the loan under which the worker is serving this master.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `HAS`: the worker's other resources. Without them, it gets only jobs that any worker can run.
        pub resources: Option<Box<crate::needs::WorkerResources>> = "HAS" as crate::needs::LenientResources,
        /// `SERVICES` that the worker offers, at most 256.
        pub services: Vec<ServiceOffer> = "SERVICES" as crate::declaration::codecs::ServiceList,
        /// `JOBS`: the worker's running and unacknowledged attempts, as `"<JOB_ID>/<ATTEMPT>"`. After a reconnect, the
        /// master resends any assignment missing from this list, and does not reassign the listed ones.
        pub jobs: Vec<Attempt> = "JOBS" as AttemptList<false>,
        /// `PROTOCOL`: the number of the protocol that the worker speaks.
        pub protocol: crate::Protocol = "PROTOCOL" as crate::protocol::ProtocolNumber,
    }
}

declare! {
    /// `{"TASK":"WORKER","RESPONSE":"OK",...}`: a native master accepts a native worker, or confirms its registration.
    /// The master then pushes jobs without being asked.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WorkerWelcome {
        /// `SERVER_ID` of the master.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME` of the master.
        pub name: String = "NAME" as NodeName,
        /// `TIMEOUT_MS`: after this long without a message, the master counts the worker as lost and queues its jobs
        /// again.
        pub timeout: Duration = "TIMEOUT_MS",
        /// The worker's home master (`OWNER`) and lease. `None` from masters that do not lend workers.
        pub terms: Option<Box<Terms>> = "" as Flat,
        /// `OPEN`: whether other machines can reach the master without authentication. `None` from masters of version
        /// 0.1.
        pub open: Option<bool> = "OPEN",
        /// `FAILOVER`: other masters to try if this one is gone, at most 16.
        pub failover: Vec<Address> = "FAILOVER" as FailoverList,
        /// `DROP`: attempts in the worker's `JOBS` that are no longer needed. The worker stops and discards them.
        pub drop: Vec<Attempt> = "DROP" as AttemptList,
        /// `PROTOCOL`: the number of the protocol that the master speaks.
        pub protocol: crate::Protocol = "PROTOCOL" as crate::protocol::ProtocolNumber,
    }
}

declare! {
    /// `{"TASK":"JOB",...}`: the assignment of a job or call to a native worker. The worker answers [`WorkerStatus`].
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobOrder {
        /// `JOB_ID` and `ATTEMPT`. A call has an id of the form `call-<number>` and attempt 1.
        pub attempt: Attempt = "" as Flat,
        /// `CALL`: whether this is a call. A call takes no slot, and is not resumed after a lost connection, because
        /// its caller has stopped waiting.
        pub call: bool = "CALL" as Sparse,
        /// `SERVICE` to run.
        pub service: ServiceName = "SERVICE" as ServiceField,
        /// `METHOD` of the service.
        pub method: ServiceName = "METHOD" as MethodField,
        /// `PARAMS` for the method.
        pub params: Json = "PARAMS" as OpaqueJson,
        /// `TIMEOUT_MS`: how long the work may take, counted from the arrival of this message.
        pub timeout: Duration = "TIMEOUT_MS" as AnyNumber,
        /// `OUTPUT` and `BASE64`: whether and how to stream the job's output.
        pub output: Watch = "OUTPUT" | "BASE64" as WatchFlags,
        /// `FILES`: where the attempt's inputs and outputs are, if it has any. The event loop adds them, not the core.
        pub files: Option<std::sync::Arc<crate::files::FileInstructions>> = "FILES",
    }
}

declare! {
    /// `{"TASK":"STOP",...}`: a master no longer wants an attempt. The worker stops and forgets it. It gets no reply.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobStop {
        /// The attempt to stop.
        pub attempt: Attempt = "" as Flat,
        /// `REASON` why the master is stopping the attempt.
        pub reason: String = "REASON" as LenientReason,
    }
}

/// `{"STATUS":"OK"|"NOK","TASK":...,"WORKER_UUID":...}`: a worker has finished a task. The master answers
/// [`StatusAck`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerStatus {
    /// `WORKER_UUID`. If a third-party worker leaves it out, the master recognises the worker by its connection.
    pub worker: Option<ServerId>,
    /// `JOB_ID` and `ATTEMPT`. Only from native workers; a third-party worker has only one job at a time.
    pub attempt: Option<Attempt>,
    /// `STATUS`: `OK` or `NOK`.
    pub ok: bool,
    /// `RESULT`. For a third-party worker, an object of all fields that are not part of the protocol, such as `CPF` and
    /// `SALDO`.
    pub result: Option<Json>,
    /// `DETAIL`: the failure message. Only with `NOK`.
    pub detail: Option<String>,
    /// `RETRY`, only with `NOK`: whether another attempt may succeed. Default true.
    pub retry: bool,
    /// `CAUSE` of a failed attempt. Third-party workers may omit it.
    pub cause: Option<crate::cause::Cause>,
}

/// `{"STATUS":"ACK"}`: the master acknowledges a worker's status. One family of classroom programs also sends it in
/// answer to an ALIVE. It gets no reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct StatusAck {
    /// `WORKER_UUID`, if the master sent one.
    pub worker: Option<ServerId>,
    /// `JOB_ID` and `ATTEMPT`, only for native workers. The master has stored the result as its `--durability` demands,
    /// so the worker can forget it.
    pub attempt: Option<Attempt>,
}

declare! {
    /// One worker of a master, as `WORKERS` lists it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WorkerView {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `NAME`.
        pub name: String = "NAME",
        /// `STATUS`.
        pub status: WorkerState = "STATUS",
        /// `NATIVE`: whether the worker speaks the native dialect.
        pub native: bool = "NATIVE",
        /// `OWNER`: the lender of a borrowed worker, as reported by the worker.
        pub owner: Option<String> = "OWNER",
        /// `SLOTS`: how many jobs the worker can run at a time.
        pub slots: u32 = "SLOTS",
        /// `RUNNING`: the number of attempts assigned to the worker.
        pub running: u32 = "RUNNING",
        /// `DONE`: the number of successful attempts since the worker registered.
        pub done: u64 = "DONE",
        /// `FAILED`: the number of attempts that failed, timed out or were lost since the worker registered.
        pub failed: u64 = "FAILED",
        /// `SERVICES`: names of the services.
        pub services: Vec<ServiceName> = "SERVICES",
        /// `LAST_SEEN_MS`: the time since the worker's last message.
        pub last_seen: Duration = "LAST_SEEN_MS",
        /// `REASON` why the worker has this status.
        pub reason: String = "REASON" as OrDefault,
        /// `PROTOCOL`: the worker's protocol number. Left out if it is the master's.
        pub other_protocol: Option<u32> = "PROTOCOL",
        /// The worker's resources, as it reported them.
        pub resources: Option<crate::needs::WorkerResources> = "HAS",
        /// The values that `reason` mentions.
        pub facts: Box<Facts> = "" as InFacts,
    }
}

words! {
    /// The state of a worker from its master's point of view.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum WorkerState of "IDLE, BUSY, DRAINING, QUARANTINED or AWAY" {
        /// `IDLE`: the worker has no jobs, and accepts new ones.
        Idle = "IDLE",
        /// `BUSY`: the worker is running jobs.
        Busy = "BUSY",
        /// `DRAINING`: the worker accepts no new jobs.
        Draining = "DRAINING",
        /// `QUARANTINED`: the worker gets no jobs for a while, because jobs failed quickly on it but succeeded on other
        /// workers.
        Quarantined = "QUARANTINED",
        /// `AWAY`: the worker is disconnected. It can still reconnect and resume until the master declares it lost.
        Away = "AWAY",
    }
}

declare! {
    /// The answer to `WORKERS`: at most [`crate::WORKERS_PAGE`] workers, sorted by id.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WorkersAnswer {
        /// `SERVER_ID` of the master.
        pub server_id: ServerId = "SERVER_ID",
        /// `WORKERS`.
        pub workers: Vec<WorkerView> = "WORKERS" as PageWithFacts,
        /// `MORE`: whether more workers follow. To get them, ask again with the last `WORKER_UUID` as `AFTER`.
        pub more: bool = "MORE" as MoreFlag,
    }
}

/// A UDP message for the discovery of masters: one JSON object in each datagram.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Datagram {
    /// `{"TYPE":"DISCOVERY","WORKER_UUID":...}`: a worker looks for masters. Each master answers [`Datagram::Reply`].
    Discovery {
        /// `WORKER_UUID`.
        worker: ServerId,
    },
    /// `{"TYPE":"DISCOVERY_REPLY",...}`: a master offers itself. The worker collects offers for three seconds.
    Reply(MasterOffer),
    /// `{"TASK":"FIND_MASTER",...}`: the discovery request of one family of classroom programs. Masters answer
    /// [`Datagram::Found`].
    Find {
        /// `SERVER_UUID`: name or id of the master that the worker looks for. `None` means any master.
        master: Option<ServerId>,
    },
    /// `{"TASK":"MASTER_FOUND","SERVER_UUID":...,"MASTER_IP":...,"MASTER_PORT":...}`: the answer to `FIND_MASTER`. The
    /// offer's `name` is sent as `SERVER_UUID`, because some workers accept only an answer with the `SERVER_UUID` that
    /// they asked for.
    Found(MasterOffer),
}

/// A master's name and address, as sent in reply to a discovery request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MasterOffer {
    /// `MASTER_NAME`. Workers choose the offer with the smallest name, compared byte by byte.
    pub name: String,
    /// `MASTER_IP` and `MASTER_PORT`.
    pub address: Address,
}
