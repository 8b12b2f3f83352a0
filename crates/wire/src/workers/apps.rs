//! The task FLEET: apps that the group keeps running on its workers, and their records in the ledger.

use std::fmt;
use std::time::Duration;

use crate::cause::Cause;
use crate::declaration::codecs::{AtMost, UpTo, Within};
use crate::declaration::declare::{Flat, More, Page, Sentence, Sparse, Value, declare, words};
use crate::declaration::schema::Schema;
use crate::needs::{MAX_MEMORY, Nested, Stock};
use crate::{Address, AppName, Json, MAX_SLOTS, Needs, ServerId};

/// The most apps of a group.
pub const MAX_APPS: usize = 100;

/// The most instances of an app.
pub const MAX_INSTANCES: u32 = 100;

/// The longest name of an app. It is part of the names of leases.
pub const MAX_APP_NAME: usize = 32;

/// The default `LEASE_MS`. It is long enough for a worker to go to another master, or for a lone master to restart.
pub const DEFAULT_LEASE: Duration = Duration::from_secs(20);

/// The longest [`Spec`] as JSON. Two of them fit into an entry of the ledger.
pub const MAX_SPEC_BYTES: usize = 7000;

declare! {
    /// A change of an app.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub enum AppChange by "ACTION" of "RUN, UPDATE, APPLY, SCALE or STOP" {
        /// `RUN`: start an app. It is refused if the app runs with other settings.
        Run(wish: Declaration) = "RUN",
        /// `UPDATE`: replace all instances one by one. Settings that are left out stay as they are.
        Update(wish: Declaration) = "UPDATE",
        /// `APPLY`: start the app, or update it if it differs. Settings that are left out get their defaults.
        Apply(wish: Declaration) = "APPLY",
        /// `SCALE`: change the number of instances.
        Scale {
            /// `NAME` of the app.
            name: AppName = "NAME",
            /// `COPIES`: 0 to 100.
            copies: u32 = "COPIES" as Within<0, { MAX_INSTANCES as u64 }>,
        } = "SCALE",
        /// `STOP`: stop all instances, and forget the app.
        Stop {
            /// `NAME` of the app.
            name: AppName = "NAME",
        } = "STOP",
    }
}

declare! {
    /// The settings of an app, as a client gives them.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Declaration {
        /// `NAME` of the app, at most 32 characters.
        pub name: AppName = "NAME",
        /// `COPIES`: 0 to 100. Default 1.
        pub copies: Option<u32> = "COPIES" as Within<0, { MAX_INSTANCES as u64 }>,
        /// `COMMAND`: the program and its arguments.
        pub command: Option<Vec<String>> = "COMMAND",
        /// `DIR`: the working directory. Default: that of the worker.
        pub dir: Option<String> = "DIR",
        /// `HEALTH`: the path of the health check, such as `/health`. Default, or if empty: no check.
        pub health: Option<String> = "HEALTH",
        /// `START_WITHIN_MS`: how long an instance may take to pass its first check. Default 30 s.
        pub start_within: Option<Duration> = "START_WITHIN_MS" as Within<100, 3_600_000>,
        /// `LEASE_MS`: how long a worker may be silent before its instances move. Default 20 s.
        pub lease: Option<Duration> = "LEASE_MS" as Within<1000, 3_600_000>,
        /// `KEEP_RUNNING`: instances go on while their worker reaches no majority of the masters. Default false.
        pub keep_running: Option<bool> = "KEEP_RUNNING",
        /// `PORT` on which the program listens. Default, or if 0: each instance gets a free one.
        pub port: Option<u32> = "PORT" as Within<0, 65_535>,
        /// `STOP_WITHIN_MS`: the time between TERM and KILL. Default 10 s.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS" as Within<100, 3_600_000>,
        /// `SLOTS`: how many slots of its worker an instance takes. Default 0.
        pub slots: Option<u32> = "SLOTS" as Within<0, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: how many bytes are set aside for an instance. Default, or if 0: none, and no limit.
        pub memory: Option<u64> = "MEMORY" as Within<0, MAX_MEMORY>,
        /// `NEEDS`: at most 8 names that its worker must have, each as `NAME` or `NAME=COUNT`.
        pub needs: Option<Vec<String>> = "NEEDS",
        /// `INPUT`: the set of files that each instance gets. Default, or if empty: none.
        pub input: Option<String> = "INPUT",
        /// `ENV`: variables, each as `NAME=VALUE`.
        pub env: Option<Environment> = "ENV",
        /// `DRY_RUN`: only say what would change.
        pub dry_run: bool = "DRY_RUN" as Sparse,
        /// `OPEN`: set by a master that anybody can reach.
        pub open: bool = "OPEN" as Sparse,
    }

    /// The answer to a change.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppChanged {
        /// `REVISION` that the app shall run now; 0 if it does not exist.
        pub revision: u64 = "REVISION",
        /// `CHANGES`: with `DRY_RUN`, a line for each difference. It names variables, but not their values.
        pub changes: Vec<String> = "CHANGES" as Page,
        /// `NEWER`: the request had a setting that older masters ignore, and it has reached the leader.
        pub newer: bool = "NEWER" as Sparse,
    }

    /// Asks for the apps and their instances.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppsQuery {
        /// `NAME`: only this app.
        pub name: Option<AppName> = "NAME",
        /// `AFTER`: only apps after this one, for the next page.
        pub after: Option<AppName> = "AFTER",
    }

    /// A page of the apps.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppsAnswer {
        /// `SERVICES`, by name.
        pub services: Vec<AppView> = "SERVICES" as Page,
        /// `MORE`: whether there is another page.
        pub more: bool = "MORE" as More,
    }

    /// An app as users see it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppView {
        /// `NAME`.
        pub name: AppName = "NAME",
        /// `COPIES`: how many instances shall run.
        pub copies: u32 = "COPIES",
        /// `REVISION` that they shall run.
        pub revision: u64 = "REVISION",
        /// `UPDATING`: a failure of this revision would be rolled back.
        pub updating: bool = "UPDATING" as Sparse,
        /// `SETTLED`: exactly the wanted instances exist, and all are ready.
        pub settled: bool = "SETTLED",
        /// `NOTE`: why the last update was rolled back.
        pub note: Option<String> = "NOTE",
        /// `WARNING`: a risk that is no failure, such as all instances on one machine.
        pub warning: Option<String> = "WARNING",
        /// `INSTANCES`, by index.
        pub instances: Vec<InstanceView> = "INSTANCES",
    }

    /// An instance as users see it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct InstanceView {
        /// `INDEX`, from 0.
        pub index: u32 = "INDEX",
        /// `REVISION`.
        pub revision: u64 = "REVISION",
        /// `ON`: the name of its worker. Left out if it has none.
        pub worker: Option<String> = "ON",
        /// What its worker has reported.
        pub report: InstanceReport = "" as Flat,
    }

    /// The state of an instance.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    #[non_exhaustive]
    pub struct InstanceReport {
        /// `FENCE`: the fencing number of its lease; 0 if it has none.
        pub fence: u64 = "FENCE",
        /// `STATE`.
        pub state: InstanceState = "STATE",
        /// `AGE_MS`: how long it has been in this state.
        pub age: Duration = "AGE_MS" as Sparse,
        /// `ADDRESS` of its process.
        pub address: Option<Address> = "ADDRESS",
        /// `RESTARTS`: how often it has failed on this worker.
        pub restarts: u32 = "RESTARTS" as Sparse,
        /// `FAILURES`: how many of these failures came in a row.
        pub failures: u32 = "FAILURES" as Sparse,
        /// `TOLD`, only in reports: how many of its restarts a leader has heard of. Older workers leave it out.
        pub told: Option<u32> = "TOLD",
        /// `REASON` why it does not run, or why it last failed.
        pub reason: Option<String> = "REASON" as Sentence<200>,
        /// `CAUSE`: the code for that failure. Earlier releases leave it out.
        #[doc(hidden)]
        pub cause: Option<Cause> = "CAUSE",
    }

    /// Asks for what the instances of an app have printed.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppLogs {
        /// `LOGS`: the name of the app.
        pub name: AppName = "LOGS",
        /// `TERM` of the last answer.
        pub term: u64 = "TERM" as Sparse,
        /// `THROUGH` of the last answer.
        pub through: u64 = "THROUGH" as Sparse,
    }

    /// The next lines of an app.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppLines {
        /// `TERM` of the leader. A new leader begins with the oldest lines again.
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
    #[non_exhaustive]
    pub struct LogLine {
        /// `NAME` of the app.
        pub name: AppName = "NAME",
        /// `INDEX` of the instance.
        pub index: u32 = "INDEX",
        /// `SESSION` of the worker.
        pub session: u64 = "SESSION",
        /// `SEQ`: counts the lines of that session.
        pub seq: u64 = "SEQ",
        /// `NTH`: counts the lines of this app and index in that session, from 1. A gap means that lines were dropped.
        /// Older versions leave it out.
        pub nth: u64 = "NTH" as Sparse,
        /// `TEXT`.
        pub text: String = "TEXT",
    }

    /// A worker reports its instances, and renews their leases.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppSync {
        /// `SESSION`: a random number for each start of the worker.
        pub session: u64 = "SESSION",
        /// `FROM`: the id of the worker.
        pub worker: ServerId = "FROM",
        /// `ON`: its name.
        pub name: String = "ON" as crate::declaration::declare::Name,
        /// `FOLLOWS`: the sessions of its last starts, which have ended.
        pub follows: Vec<u64> = "FOLLOWS" as Sparse,
        /// `MACHINE`: a number that the workers of one machine share. Older workers leave it out.
        pub machine: Option<u64> = "MACHINE",
        /// `SLOTS` of the worker.
        pub slots: u32 = "SLOTS" as Sparse,
        /// `HAS`: its memory and named amounts.
        pub stock: Option<Stock> = "HAS",
        /// `DRAINED`: set by its master. Its instances move when another worker can take them.
        pub drained: bool = "DRAINED" as Sparse,
        /// `STOPPING`: it is about to end.
        pub stopping: bool = "STOPPING" as Sparse,
        /// `OPEN`: anybody can reach its master, or another member of the group.
        pub open: bool = "OPEN" as Sparse,
        /// `FOR_ANYBODY`: it runs commands even then.
        pub for_anybody: bool = "FOR_ANYBODY" as Sparse,
        /// `ANSWERED_MS`: how long ago it last got orders. Left out if it never did.
        pub answered: Option<Duration> = "ANSWERED_MS",
        /// `INSTANCES`.
        pub instances: Vec<InstanceReport> = "INSTANCES" as AtMost<256>,
        /// `LOGGED` of the last answer.
        pub logged: u64 = "LOGGED" as Sparse,
        /// `LINES` after that one.
        pub lines: Vec<LogLine> = "LINES" as Sparse,
    }

    /// The answer to a report. Without an `ID` it asks the worker to begin with its reports.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
    #[non_exhaustive]
    pub struct AppOrders {
        /// `NEXT_MS`: the time until the next report. Left out if there are no apps.
        pub next: Duration = "NEXT_MS" as UpTo<60_000>,
        /// `LOGGED`: `SEQ` of the last line that the leader has from this worker.
        pub logged: u64 = "LOGGED" as Sparse,
        /// `ORDERS`: all leases that the worker holds. It stops any other instance.
        pub orders: Vec<Order> = "ORDERS" as AtMost<256>,
        /// `ELSEWHERE`, only without an `ID`: the master misses these voters, which may have a majority without it.
        pub elsewhere: Vec<Address> = "ELSEWHERE" as Sparse,
    }

    /// A renewed lease for one instance.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Order {
        /// `NAME` of the app.
        pub name: AppName = "NAME",
        /// `INDEX` of the instance.
        pub index: u32 = "INDEX",
        /// `REVISION`.
        pub revision: u64 = "REVISION",
        /// `FENCE`: the fencing number.
        pub fence: u64 = "FENCE",
        /// `LEASE_MS`, counted from when the report was sent.
        pub lease: Duration = "LEASE_MS" as Within<1000, 3_600_000>,
        /// `STOP`: stop the instance, and report it as STOPPED.
        pub stop: bool = "STOP" as Sparse,
        /// `SPEC`, if the report did not name the instance.
        pub spec: Option<Spec> = "SPEC",
        /// `TICKET`: with a `SPEC` that has `INPUT`, a protected master allows the worker to read these files.
        pub ticket: Option<String> = "TICKET",
    }

    /// How the instances of one revision are run.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Spec {
        /// `COMMAND`.
        pub command: Vec<String> = "COMMAND",
        /// `DIR`.
        pub dir: Option<String> = "DIR",
        /// `HEALTH`.
        pub health: Option<String> = "HEALTH",
        /// `START_WITHIN_MS`.
        pub start_within: Duration = "START_WITHIN_MS",
        /// `LEASE_MS`.
        pub lease: Duration = "LEASE_MS",
        /// `KEEP_RUNNING`.
        pub keep_running: bool = "KEEP_RUNNING" as Sparse,
        /// `PORT`. Left out if each instance gets a free one.
        pub port: Option<u32> = "PORT" as Within<1, 65_535>,
        /// `STOP_WITHIN_MS`. Left out for the default.
        pub stop_within: Option<Duration> = "STOP_WITHIN_MS",
        /// `SLOTS` of its worker that an instance keeps from jobs.
        pub slots: u32 = "SLOTS" as Sparse,
        /// `WITH`: the memory and the named amounts that an instance takes.
        pub needs: Needs = "WITH" as Nested,
        /// `INPUT`: the set of files that each instance gets.
        pub input: Option<String> = "INPUT",
        /// `OPEN`: anybody may have declared it.
        pub open: bool = "OPEN",
        /// `ENV`. It comes last, because older masters show readers the beginning of a record.
        pub env: Environment = "ENV",
    }

    /// A numbered [`Spec`].
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Revision {
        /// `REVISION`, from 1.
        pub number: u64 = "REVISION",
        /// `SPEC`.
        pub spec: Spec = "SPEC",
    }

    /// The record of an app in the ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct AppRecord {
        /// `COPIES`.
        pub copies: u32 = "COPIES" as Within<0, { MAX_INSTANCES as u64 }>,
        /// `STOPPED`: the record is removed when no instance is left.
        pub stopped: bool = "STOPPED",
        /// `LAST`: the highest number of a revision so far.
        pub last: u64 = "LAST",
        /// `NOTE`: why the last update was rolled back.
        pub note: Option<String> = "NOTE",
        /// `CURRENT`: what shall run.
        pub current: Revision = "CURRENT",
        /// `FALLBACK`: during an update, what ran before.
        pub fallback: Option<Revision> = "FALLBACK",
    }

    /// An instance that gets requests.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    #[non_exhaustive]
    pub struct Endpoint {
        /// `FENCE`.
        pub fence: u64 = "FENCE",
        /// `ADDRESS`.
        pub address: Address = "ADDRESS",
    }
}

words! {
    /// What an instance is doing.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
    #[non_exhaustive]
    pub enum InstanceState of "PENDING, STARTING, READY, BACKOFF, STOPPING, STOPPED or UNKNOWN" {
        /// It has no worker.
        #[default]
        Pending = "PENDING",
        /// It has not passed its first check.
        Starting = "STARTING",
        /// It runs, and gets requests.
        Ready = "READY",
        /// It has failed, and is restarted after a pause.
        Backoff = "BACKOFF",
        /// It gets no more requests, and ends soon.
        Stopping = "STOPPING",
        /// It has ended, and its lease may be released.
        Stopped = "STOPPED",
        /// Its worker is silent.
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

    /// Fails if it has a variable that the worker would replace.
    #[doc(hidden)]
    pub fn check_names(&self) -> Result<(), String> {
        let own = ["SERVICE", "INDEX", "REVISION", "FENCE", "HOST", "FILES", "RUN"];
        let is_own = |name: &str| name.strip_prefix("MUTIRAO_").is_some_and(|rest| own.contains(&rest));
        match self.pairs().map(|(name, _)| name).find(|name| *name == "PORT" || is_own(name)) {
            Some("PORT") => Err("the worker sets PORT; remove that variable, or give its number as --port".to_owned()),
            Some(name) => Err(format!("the worker sets {name}; remove that variable")),
            None => Ok(()),
        }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Environment")
    }
}

impl Value for Environment {
    const FORM: &'static str = "a list of strings, each as NAME=VALUE";
    const SCHEMA: Schema = Vec::<String>::SCHEMA;

    fn read_json(json: &str) -> Option<Environment> {
        Vec::read_json(json).map(Environment)
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        self.0.write_json(out);
    }
}

impl Declaration {
    /// Whether it has a setting that masters of older versions would ignore.
    #[doc(hidden)]
    pub fn is_newer(&self) -> bool {
        let numbers = [self.port.map(u64::from), self.slots.map(u64::from), self.memory];
        self.keep_running == Some(true)
            || numbers.into_iter().flatten().any(|number| number > 0)
            || self.stop_within.is_some()
            || self.input.as_ref().is_some_and(|set| !set.is_empty())
            || self.needs.as_ref().is_some_and(|names| !names.is_empty())
    }
}

impl Spec {
    /// All that an instance takes of its worker, if it takes anything. Unlike a job, it may take no slot.
    #[doc(hidden)]
    pub fn takes(&self) -> Option<Needs> {
        (self.slots > 0 || self.needs.is_large()).then(|| self.needs.clone().with_slots(self.slots))
    }

    /// The option of a setting that masters and workers of older versions would ignore, if it has one.
    #[doc(hidden)]
    pub fn newer_option(&self) -> Option<&'static str> {
        let options = [
            ("--keep-running", self.keep_running),
            ("--port", self.port.is_some()),
            ("--input", self.input.is_some()),
            ("--stop-within", self.stop_within.is_some()),
            ("--slots, --memory or --needs", self.takes().is_some()),
        ];
        options.into_iter().find_map(|(option, is_set)| is_set.then_some(option))
    }
}

impl AppChange {
    /// The app that it changes.
    pub fn name(&self) -> &AppName {
        match self {
            AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) => &it.name,
            AppChange::Scale { name, .. } | AppChange::Stop { name } => name,
        }
    }

    /// The settings that it gives, if it gives any.
    #[doc(hidden)]
    pub fn wish(&self) -> Option<&Declaration> {
        match self {
            AppChange::Run(it) | AppChange::Update(it) | AppChange::Apply(it) => Some(it),
            AppChange::Scale { .. } | AppChange::Stop { .. } => None,
        }
    }

    #[doc(hidden)]
    pub fn is_dry_run(&self) -> bool {
        self.wish().is_some_and(|wish| wish.dry_run)
    }
}

/// What is stored or measured as JSON.
pub trait Stored: Sized {
    fn to_json(&self) -> Json;
    fn from_json(json: &Json) -> Option<Self>;
}

macro_rules! stored {
    ($($type:ty),+) => {$(
        impl Stored for $type {
            fn to_json(&self) -> Json {
                let mut out = Vec::new();
                self.write_json(&mut out);
                Json::trusted(String::from_utf8_lossy(&out))
            }

            fn from_json(json: &Json) -> Option<$type> {
                Value::read_json(json.as_str())
            }
        }
    )+};
}
stored!(AppRecord, Vec<Endpoint>, Spec, LogLine);
