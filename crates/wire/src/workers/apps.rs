//! The task FLEET: apps that the group keeps running on its workers, and their records in the ledger.

use std::fmt;
use std::time::Duration;

use crate::cause::Cause;
use crate::declaration::codecs::{AtMost, InRange, UpTo};
use crate::declaration::declare::{FieldValue, Flat, MessageText, MoreFlag, PagedList, Sparse, declare, words};
use crate::needs::{MAX_MEMORY, NestedNeeds, WorkerResources};
use crate::{Address, AppName, InvalidInput, Json, MAX_SLOTS, Needs, ServerId};

/// The maximum number of apps of a group.
pub const MAX_APPS: usize = 100;

/// The maximum number of instances of an app.
pub const MAX_INSTANCES: u32 = 100;

/// The maximum length of an app's name, which becomes part of lease names.
pub const MAX_APP_NAME: usize = 32;

/// The default `LEASE_MS`: long enough for a worker to fail over to another master, or for a single master to restart.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(20);

/// The maximum size of a [`Spec`] as JSON, chosen so that two (the current and the fallback revision) fit in a ledger
/// entry.
pub const MAX_SPEC_BYTES: usize = 7000;

/// The prefix of the `REASON` of an instance that has no worker.
pub const UNPLACED: &str = "no worker takes it: ";

declare! {
    /// A request to start, change or stop an app.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub enum AppChange by "ACTION" of "RUN, UPDATE, APPLY, SCALE or STOP" {
        /// `RUN`: start an app. Refused if the app is already running with different settings.
        Run(declaration: Declaration) = "RUN",
        /// `UPDATE`: replace all instances one by one. Settings that are left out stay as they are.
        Update(declaration: Declaration) = "UPDATE",
        /// `APPLY`: start the app, or update it if it differs. Settings that are left out get their defaults.
        Apply(declaration: Declaration) = "APPLY",
        /// `SCALE`: change the number of instances.
        Scale {
            /// `NAME` of the app.
            name: AppName = "NAME",
            /// `COPIES`: the number of instances, 0 to 100.
            copies: u32 = "COPIES" as InRange<0, { MAX_INSTANCES as u64 }>,
        } = "SCALE",
        /// `STOP`: stop all instances, and forget the app.
        Stop {
            /// `NAME` of the app.
            name: AppName = "NAME",
        } = "STOP",
    }
}

declare! {
    /// An app's settings as specified by a client.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Declaration {
        /// `NAME` of the app, at most 32 characters.
        pub name: AppName = "NAME",
        /// `COPIES`: the number of instances, 0 to 100. Default 1.
        pub copies: Option<u32> = "COPIES" as InRange<0, { MAX_INSTANCES as u64 }>,
        /// `COMMAND`: the program and its arguments.
        pub command: Option<Vec<String>> = "COMMAND",
        /// `DIR`: the working directory. Default: that of the worker.
        pub dir: Option<String> = "DIR",
        /// `HEALTH`: the path of the health check, such as `/health`. If omitted or empty, there is no check.
        pub health: Option<String> = "HEALTH",
        /// `START_WITHIN_MS`: how long an instance may take to pass its first check. Default 30 s.
        pub start_within: Option<Duration> = "START_WITHIN_MS" as InRange<100, 3_600_000>,
        /// `LEASE_MS`: how long a worker may be unresponsive before its instances are moved. Default 20 s.
        pub lease: Option<Duration> = "LEASE_MS" as InRange<1000, 3_600_000>,
        /// `KEEP_RUNNING`: instances keep running while their worker cannot reach a majority of the masters. Default
        /// false.
        pub keep_running: Option<bool> = "KEEP_RUNNING",
        /// `PORT` on which the program listens. If omitted or 0, each instance gets a free port.
        pub port: Option<u32> = "PORT" as InRange<0, 65_535>,
        /// `STOP_WITHIN_MS`: the time between TERM and KILL. Default 10 s.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS" as InRange<100, 3_600_000>,
        /// `SLOTS`: how many slots of its worker an instance takes. Default 0.
        pub slots: Option<u32> = "SLOTS" as InRange<0, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: the bytes reserved for each instance. If omitted or 0, there is no reservation and no limit.
        pub memory: Option<u64> = "MEMORY" as InRange<0, MAX_MEMORY>,
        /// `NEEDS`: at most 8 named resources that an instance's worker must have, each as `NAME` or `NAME=COUNT`.
        pub needs: Option<Vec<String>> = "NEEDS",
        /// `INPUT`: the file set that each instance gets. If omitted or empty, there is none.
        pub input: Option<String> = "INPUT",
        /// `ENV`: environment variables, each as `NAME=VALUE`.
        pub env: Option<Environment> = "ENV",
        /// `DRY_RUN`: report what would change, without changing it.
        pub dry_run: bool = "DRY_RUN" as Sparse,
        /// `OPEN`: set by the master that receives the request, if that master accepts requests from anyone without
        /// authentication.
        pub open: bool = "OPEN" as Sparse,
    }

    /// The answer to a request that changes an app.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppChanged {
        /// `REVISION` that the app should now run; 0 if the app does not exist.
        pub revision: u64 = "REVISION",
        /// `CHANGES`: with `DRY_RUN`, one line for each setting that would change. Environment variables are named, but
        /// their values are not shown.
        pub changes: Vec<String> = "CHANGES" as PagedList,
        /// `NEWER`: always true. Programs check it to see that all settings have reached the leader.
        pub newer: bool = "NEWER" as Sparse,
    }

    /// Asks for the apps and their instances.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppsQuery {
        /// `NAME`: only this app.
        pub name: Option<AppName> = "NAME",
        /// `AFTER`: only apps after this one, for the next page.
        pub after: Option<AppName> = "AFTER",
    }

    /// A page of the apps.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppsAnswer {
        /// `SERVICES`: the apps, sorted by name.
        pub services: Vec<AppView> = "SERVICES" as PagedList,
        /// `MORE`: whether there is another page.
        pub more: bool = "MORE" as MoreFlag,
    }

    /// An app as users see it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppView {
        /// `NAME`.
        pub name: AppName = "NAME",
        /// `COPIES`: the desired number of instances.
        pub copies: u32 = "COPIES",
        /// `REVISION` that the instances should run.
        pub revision: u64 = "REVISION",
        /// `UPDATING`: an update is in progress, and is rolled back if this revision fails.
        pub updating: bool = "UPDATING" as Sparse,
        /// `SETTLED`: exactly the desired instances exist, and all are ready.
        pub settled: bool = "SETTLED",
        /// `NOTE`: why the last update was rolled back.
        pub note: Option<String> = "NOTE",
        /// `WARNING`: a risk that is not a failure, such as all instances being on one machine.
        pub warning: Option<String> = "WARNING",
        /// `INSTANCES`, sorted by index.
        pub instances: Vec<InstanceView> = "INSTANCES",
    }

    /// An instance as users see it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct InstanceView {
        /// `INDEX` of the instance, starting at 0.
        pub index: u32 = "INDEX",
        /// `REVISION` that the instance runs.
        pub revision: u64 = "REVISION",
        /// `ON`: the name of the instance's worker. Omitted if it has none.
        pub worker: Option<String> = "ON",
        /// The state that the instance's worker has reported.
        pub report: InstanceReport = "" as Flat,
    }

    /// The state of an instance.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct InstanceReport {
        /// `FENCE`: the fencing token of the instance's lease; 0 if it has none.
        pub fence: u64 = "FENCE",
        /// `STATE`.
        pub state: InstanceState = "STATE",
        /// `AGE_MS`: how long the instance has been in this state.
        pub age: Duration = "AGE_MS" as Sparse,
        /// `ADDRESS` of the instance's process.
        pub address: Option<Address> = "ADDRESS",
        /// `RESTARTS`: how often the instance has failed on this worker.
        pub restarts: u32 = "RESTARTS" as Sparse,
        /// `FAILURES`: the number of consecutive failures.
        pub failures: u32 = "FAILURES" as Sparse,
        /// `TOLD`, only in workers' reports: how many of the `RESTARTS` have already been reported to a leader, so that
        /// a new leader does not treat them as new.
        pub told: Option<u32> = "TOLD",
        /// `REASON` why the instance is not running, or why it last failed.
        pub reason: Option<String> = "REASON" as MessageText<200>,
        /// `CAUSE`: the code for the last failure.
        pub cause: Option<Cause> = "CAUSE",
    }

    /// Requests the log output of an app's instances.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppLogs {
        /// `LOGS`: the name of the app.
        pub name: AppName = "LOGS",
        /// `TERM` from the previous answer. Together with `THROUGH`, it is the cursor from which to continue reading.
        pub term: u64 = "TERM" as Sparse,
        /// `THROUGH` from the previous answer: the position of the last line received. Only later lines are returned.
        pub through: u64 = "THROUGH" as Sparse,
    }

    /// The next log lines of an app.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppLines {
        /// `TERM`: the leader's Raft term. After a change of leader, reading restarts from the oldest log lines.
        pub term: u64 = "TERM",
        /// `THROUGH`: the position of the last line.
        pub through: u64 = "THROUGH",
        /// `MORE`: whether further lines are waiting.
        pub more: bool = "MORE",
        /// `COLLECTING`: the leader is new, and some workers may not have sent their lines yet.
        pub collecting: bool = "COLLECTING" as Sparse,
        /// `LINES`, oldest first.
        pub lines: Vec<LogLine> = "LINES",
    }

    /// A line that an instance has printed, or that its worker has written about it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LogLine {
        /// `NAME` of the app.
        pub name: AppName = "NAME",
        /// `INDEX` of the instance.
        pub index: u32 = "INDEX",
        /// `SESSION`: the random number that identifies the worker process that sent the line.
        pub session: u64 = "SESSION",
        /// `SEQ`: the line's sequence number within the worker's session.
        pub seq: u64 = "SEQ",
        /// `NTH`: the line's number within this instance and session, starting at 1. A gap means that lines were
        /// dropped.
        pub nth: u64 = "NTH" as Sparse,
        /// `TEXT` of the line.
        pub text: String = "TEXT",
    }

    /// A worker's periodic report of its instances, which also renews their leases.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppSync {
        /// `SESSION`: a random number that identifies this worker process. It changes each time the worker starts.
        pub session: u64 = "SESSION",
        /// `FROM`: the id of the worker.
        pub worker: ServerId = "FROM",
        /// `ON`: the worker's name.
        pub name: String = "ON" as crate::declaration::declare::NodeName,
        /// `FOLLOWS`: the `SESSION` numbers of this worker's earlier processes, which have exited. The leader transfers
        /// their instances to this session.
        pub follows: Vec<u64> = "FOLLOWS" as Sparse,
        /// `MACHINE`: a number that the workers of one machine share.
        pub machine: Option<u64> = "MACHINE",
        /// `SLOTS` of the worker.
        pub slots: u32 = "SLOTS" as Sparse,
        /// `HAS`: the worker's memory and named resources.
        pub stock: Option<WorkerResources> = "HAS",
        /// `DRAINED`: set by the worker's master if the worker is drained, or is borrowed from another group. Its
        /// instances are then moved once another worker can take them.
        pub drained: bool = "DRAINED" as Sparse,
        /// `STOPPING`: the worker is shutting down.
        pub stopping: bool = "STOPPING" as Sparse,
        /// `OPEN`: the worker's master, or another member of the group, accepts requests from anyone without
        /// authentication.
        pub open: bool = "OPEN" as Sparse,
        /// `FOR_ANYBODY`: the worker runs apps' commands even if unauthenticated users may have submitted them (see
        /// `OPEN`).
        pub for_anybody: bool = "FOR_ANYBODY" as Sparse,
        /// `ANSWERED_MS`: the time since the worker last got an answer with `ORDERS`. Omitted if it never has.
        pub answered: Option<Duration> = "ANSWERED_MS",
        /// `INSTANCES`: the state of each instance on the worker.
        pub instances: Vec<InstanceReport> = "INSTANCES" as AtMost<256>,
        /// `LOGGED`: the `SEQ` of the last log line that the leader has acknowledged, copied from its previous answer.
        pub logged: u64 = "LOGGED" as Sparse,
        /// `LINES`: the log lines after `LOGGED`.
        pub lines: Vec<LogLine> = "LINES" as Sparse,
    }

    /// The answer to a worker's report, with its instance assignments. A master also sends this message unsolicited,
    /// without a request `ID`, to ask the worker to start reporting.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    pub struct AppOrders {
        /// `NEXT_MS`: the time until the next report. Left out if there are no apps.
        pub next: Duration = "NEXT_MS" as UpTo<60_000>,
        /// `LOGGED`: `SEQ` of the last line that the leader has from this worker.
        pub logged: u64 = "LOGGED" as Sparse,
        /// `ORDERS`: all instances assigned to the worker, which stops any others.
        pub orders: Vec<Order> = "ORDERS" as AtMost<256>,
        /// `ELSEWHERE`: the addresses of the voters that this master cannot reach, if they may form a majority without
        /// it. Sent only in an unsolicited message, which has no request `ID`.
        pub elsewhere: Vec<Address> = "ELSEWHERE" as Sparse,
    }

    /// The assignment of one instance to a worker, with its renewed lease.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Order {
        /// `NAME` of the app.
        pub name: AppName = "NAME",
        /// `INDEX` of the instance.
        pub index: u32 = "INDEX",
        /// `REVISION` to run.
        pub revision: u64 = "REVISION",
        /// `FENCE`: the fencing token.
        pub fence: u64 = "FENCE",
        /// `LEASE_MS`: the duration of the instance's lease, counted from when the worker sent its report.
        pub lease: Duration = "LEASE_MS" as InRange<1000, 3_600_000>,
        /// `STOP`: stop the instance, and report it as STOPPED.
        pub stop: bool = "STOP" as Sparse,
        /// `SPEC`: how to run the instance. Sent only if the worker's report did not list it.
        pub spec: Option<Spec> = "SPEC",
        /// `TICKET`: a signed token that authorises the worker to read the instance's input files. A secured master
        /// sends it with a `SPEC` that has `INPUT`.
        pub ticket: Option<String> = "TICKET",
    }

    /// How the instances of one revision are run.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Spec {
        /// `COMMAND`: the program and its arguments.
        pub command: Vec<String> = "COMMAND",
        /// `DIR`: the working directory.
        pub dir: Option<String> = "DIR",
        /// `HEALTH`: the path of the health check.
        pub health: Option<String> = "HEALTH",
        /// `START_WITHIN_MS`: the time limit for passing the first health check.
        pub start_within: Duration = "START_WITHIN_MS",
        /// `LEASE_MS`: how long a worker may be unresponsive before its instances are moved.
        pub lease: Duration = "LEASE_MS",
        /// `KEEP_RUNNING`: instances keep running while their worker cannot reach a majority of the masters.
        pub keep_running: bool = "KEEP_RUNNING" as Sparse,
        /// `PORT` on which the program listens. Omitted if each instance gets a free port.
        pub port: Option<u32> = "PORT" as InRange<1, 65_535>,
        /// `STOP_WITHIN_MS`: the time between TERM and KILL. Omitted for the default.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS",
        /// `SLOTS` that an instance takes on its worker, which are then unavailable to jobs.
        pub slots: u32 = "SLOTS" as Sparse,
        /// `WITH`: the memory and named resources that an instance takes.
        pub needs: Needs = "WITH" as NestedNeeds,
        /// `INPUT`: the set of files that each instance gets.
        pub input: Option<String> = "INPUT",
        /// `OPEN`: the app was declared through an unauthenticated master, so anyone may have declared it.
        pub open: bool = "OPEN",
        /// `ENV`: the environment variables, which may be secret.
        pub env: Environment = "ENV",
    }

    /// A numbered [`Spec`].
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Revision {
        /// `REVISION`: the revision number, starting at 1.
        pub number: u64 = "REVISION",
        /// `SPEC`: how this revision's instances are run.
        pub spec: Spec = "SPEC",
    }

    /// The record of an app in the ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AppRecord {
        /// `COPIES`: the desired number of instances.
        pub copies: u32 = "COPIES" as InRange<0, { MAX_INSTANCES as u64 }>,
        /// `STOPPED`: the app is stopping, and its record is removed once no instance is left.
        pub stopped: bool = "STOPPED",
        /// `LAST`: the highest revision number used so far.
        pub last: u64 = "LAST",
        /// `NOTE`: why the last update was rolled back.
        pub note: Option<String> = "NOTE",
        /// `CURRENT`: the revision that should run.
        pub current: Revision = "CURRENT",
        /// `FALLBACK`: during an update, the previous revision.
        pub fallback: Option<Revision> = "FALLBACK",
    }

    /// An app instance that is serving requests.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Endpoint {
        /// `FENCE`: the fencing token of the instance's lease.
        pub fence: u64 = "FENCE",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
    }
}

words! {
    /// The state of an app instance.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
    #[non_exhaustive]
    pub enum InstanceState of "PENDING, STARTING, READY, BACKOFF, STOPPING, STOPPED or UNKNOWN" {
        /// The instance has no worker.
        #[default]
        Pending = "PENDING",
        /// The instance has not passed its first health check.
        Starting = "STARTING",
        /// The instance is running and receives requests.
        Ready = "READY",
        /// The instance has failed, and will be restarted after a delay.
        Backoff = "BACKOFF",
        /// The instance receives no more requests and will exit soon.
        Stopping = "STOPPING",
        /// The instance has exited, and its lease may be released.
        Stopped = "STOPPED",
        /// The instance's worker is not responding.
        Unknown = "UNKNOWN",
    }
}

/// Environment variables, each as `NAME=VALUE`. `Debug` does not show them.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Environment(pub Vec<String>);

impl Environment {
    /// The names and values.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|entry| entry.split_once('=').unwrap_or((entry, "")))
    }

    /// Fails if there is a variable that the worker would overwrite.
    pub fn check_names(&self) -> Result<(), InvalidInput> {
        let own = ["SERVICE", "INDEX", "REVISION", "FENCE", "HOST", "FILES", "RUN"];
        let is_own = |name: &str| name.strip_prefix("MUTIRAO_").is_some_and(|rest| own.contains(&rest));
        match self.pairs().map(|(name, _)| name).find(|name| *name == "PORT" || is_own(name)) {
            Some("PORT") => Err("the worker sets PORT; remove that variable, or give its number as --port".into()),
            Some(name) => Err(format!("the worker sets {name} itself; remove that variable from the app").into()),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}

impl Spec {
    /// The resources that an instance takes on its worker, if any. Unlike a job, an instance may take zero slots.
    pub fn instance_needs(&self) -> Option<Needs> {
        (self.slots > 0 || self.needs.is_large()).then(|| self.needs.clone().with_slots(self.slots))
    }
}

impl AppChange {
    /// The name of the app to change.
    pub fn name(&self) -> &AppName {
        match self {
            AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) => &it.name,
            AppChange::Scale { name, .. } | AppChange::Stop { name } => name,
        }
    }

    /// The app settings in this change, if it has any.
    pub fn declaration(&self) -> Option<&Declaration> {
        match self {
            AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) => Some(it),
            AppChange::Scale { .. } | AppChange::Stop { .. } => None,
        }
    }

    pub fn is_dry_run(&self) -> bool {
        self.declaration().is_some_and(|declaration| declaration.dry_run)
    }
}

/// A type that can be converted to and from JSON, in order to store it or to check its serialised size.
pub trait JsonRecord: Sized {
    fn to_json(&self) -> Json;
    fn from_json(json: &Json) -> Option<Self>;
}

macro_rules! stored {
    ($($type:ty),+) => {$(
        impl JsonRecord for $type {
            fn to_json(&self) -> Json {
                Json::trusted(self.json_text())
            }

            fn from_json(json: &Json) -> Option<$type> {
                FieldValue::read_json(json.as_str())
            }
        }
    )+};
}
stored!(AppRecord, Vec<Endpoint>, Spec, LogLine);
