//! Messages between workers and masters: asking for work, getting it and reporting results. Also the UDP discovery of
//! masters and the list of a master's workers.
//!
//! ```text
//!   worker                                       master, foreign or native
//!     │ WORKER ALIVE (+ SLOTS, SERVICES, JOBS)      │
//!     │ ──────────────────────────────────────────> │
//!     │ <── QUERY, NO_TASK, ACK ─────────────────── │  a foreign master, or to a foreign worker: one task at a time
//!     │ <── WORKER OK (welcome), then JOB, JOB ──── │  between native nodes: pushed, up to SLOTS at a time
//!     │ STATUS OK | NOK (+ JOB_ID, RESULT)          │
//!     │ ──────────────────────────────────────────> │
//!     │ <── STATUS ACK ──────────────────────────── │
//! ```

use std::time::Duration;

use crate::declaration::codecs::{Attempts, Called, Failover, Method, Opaque, Remark, Service, Slots, Watching, Whole};
use crate::declaration::declare::{Flat, More, Name, OrDefault, Page, Sparse, declare, words};
use crate::{Address, Epoch, Host, JobId, Json, LoanId, ServerId, ServiceName, ServiceOffer, Terms, Watch};

declare! {
    /// One attempt at a job.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Attempt {
        /// `JOB_ID`.
        pub job_id: JobId = "JOB_ID",
        /// `ATTEMPT`: 1 for the first.
        pub attempt: u32 = "ATTEMPT" as Whole,
    }
}

/// `{"WORKER":"ALIVE","WORKER_UUID":...}`: a worker asks for work.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerAlive {
    /// `WORKER_UUID` of the worker. Any name that is valid for a server.
    pub worker: ServerId,
    /// `SERVER_UUID`: the owner of a borrowed worker, as the worker names it. This is a name, a uuid, an IP address or
    /// `ip:port`.
    pub owner: Option<String>,
    /// Where the worker listens for its masters. One family of foreign workers gets orders to move through a connection
    /// to that port, not as an answer to this message.
    pub listens: Option<Listens>,
    /// Fields that only native workers send.
    pub native: Option<Box<NativeWorker>>,
}

/// `WORKER_HOST` and `WORKER_PORT`, `worker_host` and `worker_port`, or `port`: where a foreign worker says that it
/// listens. The master believes it only if the host is that of the connection or a configured one.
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
        /// `NAME`: a name for people. Default: the first eight characters of `WORKER_UUID`.
        pub name: String = "NAME" as Called,
        /// `SLOTS`: how many jobs the worker runs at a time, 0 to 1024. 0 means that it finishes its jobs and takes no
        /// new ones.
        pub slots: u32 = "SLOTS" as Slots,
        /// `EPOCH`: the highest epoch among the orders that the worker has seen. `None` if it has seen none.
        pub epoch: Option<Epoch> = "EPOCH",
        /// `LOAN_ID` of the loan on which the worker is here.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `SERVICES` that the worker offers, at most 256.
        pub services: Vec<ServiceOffer> = "SERVICES" | "HAS" as crate::needs::Stocked,
        /// `JOBS`: attempts that the worker has, as `"<JOB_ID>/<ATTEMPT>"`. They are running, or done and not
        /// acknowledged yet. After a reconnection the master sends again what is missing in this list, and does not
        /// give its entries to other workers.
        pub jobs: Vec<Attempt> = "JOBS" as Attempts<false>,
    }
}

declare! {
    /// `{"TASK":"WORKER","RESPONSE":"OK",...}`: a native master accepts a native worker, or confirms that it still has
    /// it. From now on the master sends jobs without being asked.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct WorkerWelcome {
        /// `SERVER_ID` of the master.
        pub server_id: ServerId = "SERVER_ID",
        /// `NAME` of the master.
        pub name: String = "NAME" as Name,
        /// `TIMEOUT_MS`: after this much silence the master counts the worker as lost and queues its jobs again.
        pub timeout: Duration = "TIMEOUT_MS",
        /// `OWNER` and the fields that belong to it. `None` from masters that do not lend workers.
        pub terms: Option<Box<Terms>> = "" as Flat,
        /// `OPEN`: whether other machines can reach the master without authentication. `None` from masters of version
        /// 0.1.
        pub open: Option<bool> = "OPEN",
        /// `FAILOVER`: other masters to try if this one is gone, at most 16.
        pub failover: Vec<Address> = "FAILOVER" as Failover,
        /// `DROP`: attempts in the worker's `JOBS` that nobody waits for any more. The worker stops and forgets them.
        pub drop: Vec<Attempt> = "DROP" as Attempts,
    }
}

declare! {
    /// `{"TASK":"JOB",...}`: a master gives a job or a call to a native worker. The worker answers [`WorkerStatus`].
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobOrder {
        /// `JOB_ID` and `ATTEMPT`. A call has an id of the form `call-<number>` and attempt 1.
        pub attempt: Attempt = "" as Flat,
        /// `CALL`: whether this is a call. A call takes no slot. It is not resumed after a lost connection, because
        /// nobody waits for it any more.
        pub call: bool = "CALL" as Sparse,
        /// `SERVICE`.
        pub service: ServiceName = "SERVICE" as Service,
        /// `METHOD`.
        pub method: ServiceName = "METHOD" as Method,
        /// `PARAMS`.
        pub params: Json = "PARAMS" as Opaque,
        /// `TIMEOUT_MS`: how long the work may take, counted from the arrival of this message.
        pub timeout: Duration = "TIMEOUT_MS" as Whole,
        /// `OUTPUT` and `BASE64`: whether somebody wants to see the output of the job, and in which form.
        pub output: Watch = "OUTPUT" | "BASE64" as Watching,
    }
}

declare! {
    /// `{"TASK":"STOP",...}`: a master no longer wants an attempt. The worker stops and forgets it. Nobody answers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobStop {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `REASON`: one sentence on why the master stops the attempt.
        pub reason: String = "REASON" as Remark,
    }
}

/// `{"STATUS":"OK"|"NOK","TASK":...,"WORKER_UUID":...}`: a worker has finished a task. The master answers
/// [`StatusAck`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerStatus {
    /// `WORKER_UUID`. If a foreign worker leaves it out, the master recognises the worker by its connection.
    pub worker: Option<ServerId>,
    /// `JOB_ID` and `ATTEMPT`. Only from native workers; a foreign worker has only one job at a time.
    pub attempt: Option<Attempt>,
    /// `STATUS`: `OK` or `NOK`.
    pub ok: bool,
    /// `RESULT`. For a foreign worker, an object of all fields that are not part of the protocol, such as `CPF` and
    /// `SALDO`.
    pub result: Option<Json>,
    /// `DETAIL`, only with `NOK`: one sentence on what went wrong.
    pub detail: Option<String>,
    /// `RETRY`, only with `NOK`: whether another attempt may succeed. Default true.
    pub retry: bool,
}

/// `{"STATUS":"ACK"}`: the master has noted the status of a worker. In one family of classroom programs it also answers
/// an ALIVE. Nobody answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct StatusAck {
    /// `WORKER_UUID`, if the master says it.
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
        /// `OWNER` of a borrowed worker, as the worker names it.
        pub owner: Option<String> = "OWNER",
        /// `SLOTS`.
        pub slots: u32 = "SLOTS",
        /// `RUNNING`: attempts that the worker has.
        pub running: u32 = "RUNNING",
        /// `DONE`: attempts that ended OK since the master has known the worker.
        pub done: u64 = "DONE",
        /// `FAILED`: attempts that ended NOK, too late or not at all since the master has known the worker.
        pub failed: u64 = "FAILED",
        /// `SERVICES`: names of the services.
        pub services: Vec<ServiceName> = "SERVICES",
        /// `LAST_SEEN_MS`.
        pub last_seen: Duration = "LAST_SEEN_MS",
        /// `REASON`: one sentence on why the worker has this status.
        pub reason: String = "REASON" as OrDefault,
    }
}

words! {
    /// The state of a worker from its master's point of view.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum WorkerState of "IDLE, BUSY, DRAINING, QUARANTINED or AWAY" {
        /// The worker runs nothing and takes new work. `IDLE`.
        Idle = "IDLE",
        /// The worker runs something. `BUSY`.
        Busy = "BUSY",
        /// The worker takes no new work. `DRAINING`.
        Draining = "DRAINING",
        /// The worker failed fast while others succeeded. It gets no work for a while. `QUARANTINED`.
        Quarantined = "QUARANTINED",
        /// The worker has no connection. It can still come back and resume, until the master counts it as lost. `AWAY`.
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
        pub workers: Vec<WorkerView> = "WORKERS" as Page,
        /// `MORE`: whether more workers follow. To get them, ask again with the last `WORKER_UUID` as `AFTER`.
        pub more: bool = "MORE" as More,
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
    /// `{"TASK":"FIND_MASTER",...}`: the same question in one family of classroom programs. Masters answer
    /// [`Datagram::Found`].
    Find {
        /// `SERVER_UUID`: name or id of the master that the worker looks for. `None` means any master.
        master: Option<ServerId>,
    },
    /// `{"TASK":"MASTER_FOUND","SERVER_UUID":...,"MASTER_IP":...,"MASTER_PORT":...}`: the answer to `FIND_MASTER`.
    /// `SERVER_UUID` is the name of the offer, because some workers accept only an answer with the `SERVER_UUID` that
    /// they asked for.
    Found(MasterOffer),
}

/// The offer of a master in an answer to discovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct MasterOffer {
    /// `MASTER_NAME`. Workers choose the offer with the smallest name, compared byte by byte.
    pub name: String,
    /// `MASTER_IP` and `MASTER_PORT`.
    pub address: Address,
}
