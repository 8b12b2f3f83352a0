//! The state of a cluster, as `GET /cluster/state` sends it.
//!
//! Lists are maps with short, stable keys, so that a change produces a small patch. For the same reason the state has
//! timestamps rather than ages: seconds since 1970 on the sending node's clock. `None` and empty texts are omitted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::GpuOverview;

/// Seconds that one entry of [`ClusterState::throughput`] covers.
pub const THROUGHPUT_STEP: u64 = 5;

/// The status of a worker that its master has lost within the last hour.
pub const LOST: &str = "LOST";

/// The status of a worker whose machine belongs to the lab, but which is connected to no master.
pub const ABSENT: &str = "ABSENT";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterState {
    pub now: u64,
    /// The key of the master that serves this state. Empty if the course's supervisor (report collector) serves it, in
    /// which case no actions or history are available.
    pub viewer: String,
    /// Whether requests need a token.
    pub(crate) protected: bool,
    /// Whether the master belongs to a lab, whose members' commands find their credentials by themselves.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) lab: bool,
    /// The alerts for the operator. The keys sort the most urgent first.
    pub attention: BTreeMap<String, OperatorAlert>,
    pub totals: ClusterTotals,
    pub masters: BTreeMap<String, MasterOverview>,
    pub workers: BTreeMap<String, WorkerOverview>,
    /// The number of jobs finished in each interval of the last five minutes, keyed by the interval's start time.
    pub throughput: BTreeMap<u64, u64>,
    /// The events of the last hour, excluding job completions. Later events of a master have larger keys.
    pub events: BTreeMap<u64, DashboardEvent>,
    /// The proxies that discover their backend servers through this master, by URL, each with its number of servers per
    /// service.
    pub proxies: BTreeMap<String, BTreeMap<String, usize>>,
    /// The apps of this master's group, by name.
    pub apps: BTreeMap<String, AppOverview>,
    pub schedules: BTreeMap<String, ScheduleOverview>,
    /// The batches that have unfinished jobs, or that have failed jobs and started within the last day.
    pub batches: BTreeMap<String, BatchOverview>,
    /// The queues that have a configured weight or limit, or that have unfinished jobs and do not belong to a batch.
    pub queues: BTreeMap<String, QueueOverview>,
    /// The other labs in this lab's circles, by name. Those that are connected are also listed under a master's
    /// `neighbours`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub circle_members: BTreeMap<String, CircleMember>,
}

/// A lab that is a neighbour through a circle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CircleMember {
    pub circle: String,
    /// The time of the last contact, if the lab is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
}

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorAlert {
    /// Whether something is out of service, or is about to be.
    pub urgent: bool,
    /// What is wrong, in one sentence without a full stop.
    pub text: String,
    /// The suggested fix, as a phrase that is displayed directly before `command`.
    pub remedy: String,
    /// The suggested command, without the leading `node`. It needs no quoting.
    pub command: String,
    /// The address of the master to run the command against. Empty for the master that serves the state.
    pub to: String,
    /// A link to the dashboard view with more detail, such as `#/apps/web`. May be empty.
    pub link: String,
    /// Identifies this occurrence of a past failure, so that a viewer can dismiss it. It changes with each new failure,
    /// and is empty for alerts that cannot be dismissed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub occasion: String,
}

/// Totals over all live masters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterTotals {
    /// Masters that are alive.
    pub alive: usize,
    /// Workers that are neither away nor lost.
    pub workers: u64,
    /// The workers that work for another master, wholly or with some slots.
    pub lent: usize,
    /// The number of waiting jobs. `None` if no master reports it.
    pub waiting: Option<u64>,
    /// The number of running jobs, including neighbours' jobs that run here.
    pub running: Option<u64>,
}

impl ClusterTotals {
    pub fn of(state: &ClusterState) -> ClusterTotals {
        let alive = || state.masters.values().filter(|master| master.is_alive());
        let counts =
            |it: &&WorkerOverview| it.is_present() && state.masters.get(&it.at).is_some_and(MasterOverview::is_alive);
        let workers = || state.workers.values().filter(counts);
        ClusterTotals {
            alive: alive().count(),
            workers: alive().map(|master| master.unlisted).fold(workers().count() as u64, u64::saturating_add),
            lent: workers().filter(|worker| worker.is_lent()).count(),
            waiting: alive().filter_map(|master| master.waiting).reduce(u64::saturating_add),
            running: alive().filter_map(|it| Some(it.running?.saturating_add(it.guests()))).reduce(u64::saturating_add),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AppOverview {
    /// The desired number of instances.
    pub wanted: u32,
    pub ready: usize,
    /// Whether any instance of the app is in a crash loop.
    #[serde(skip)]
    pub crashes: bool,
    /// The app's problem, as a phrase that follows its name, such as "keeps crashing". Empty if there is none.
    #[serde(rename = "trouble")]
    pub problem: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleOverview {
    /// A description of when the schedule runs.
    pub when: String,
    /// When the next run is due. `None` if no process is running the schedule.
    pub next: Option<u64>,
    /// How the last run has ended, such as `ok` or `exit code 3`. Empty if that is not known.
    pub result: String,
}

impl ScheduleOverview {
    pub fn is_failing(&self) -> bool {
        self.next.is_some() && !matches!(self.result.as_str(), "" | "ok")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchOverview {
    pub jobs: JobsOverview,
    pub done: u64,
    /// The total duration of the batch's finished jobs, in milliseconds.
    pub work: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueueOverview {
    pub jobs: JobsOverview,
    /// The maximum number of jobs that run at a time at each master. 0 pauses the queue.
    pub limit: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MasterOverview {
    /// The master's id. Empty if it has never answered.
    pub id: String,
    pub name: String,
    pub tag: Option<String>,
    /// `host:port`. Empty if the master is known only from a loan. Only the IP address if the state was built from
    /// classroom reports.
    pub address: String,
    /// `ALIVE`, `TIMEOUT`, `LEFT` or `UNKNOWN`.
    pub status: String,
    /// Whether the master said goodbye. It then raises no alert, even once it is TIMEOUT.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped_cleanly: bool,
    /// The values of its load that a third-party master has not reported, as in `NODES`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreported: Vec<String>,
    /// Why the master is not ALIVE, or why its statistics are missing.
    pub reason: String,
    /// The time of the master's last answer if it has stopped responding, or else `None`. Its statistics and worker
    /// list date from that time.
    pub stale: Option<u64>,
    /// Whether the master runs this program, and so supports the dashboard's actions.
    pub native: bool,
    pub leader: bool,
    pub saturated: bool,
    pub hot: bool,
    /// CPU use in percent.
    pub cpu: Option<u64>,
    /// The number of waiting jobs. Like `running`, it is summed over `services` if the master reports them.
    pub waiting: Option<u64>,
    pub running: Option<u64>,
    /// The number of jobs that are waiting only for a worker. Only these count towards saturation.
    pub startable: Option<u64>,
    /// The master becomes saturated above this many waiting jobs.
    pub capacity: Option<u64>,
    /// The master stops being saturated below this many waiting jobs.
    pub release: Option<u64>,
    /// The time since which the oldest job has been waiting.
    pub oldest: Option<u64>,
    /// The number of the master's workers that are not listed in [`ClusterState::workers`].
    pub unlisted: u64,
    pub services: BTreeMap<String, JobsOverview>,
    /// The slot time lent to and borrowed from this master's main lending partners, by the partner's key. A partner may
    /// no longer be in `ClusterState::masters`.
    #[serde(rename = "favours", skip_serializing_if = "BTreeMap::is_empty")]
    pub credit: BTreeMap<String, CreditOverview>,
    /// The slots currently lent, including those of whole workers. `None` if there are none or the master does not
    /// report them.
    pub lent_slots: Option<u64>,
    /// The slots currently borrowed, counted like `lent_slots`.
    pub borrowed_slots: Option<u64>,
    /// Whether the master is known to lend individual slots. If so, the saturation thresholds `capacity` and `release`
    /// do not control its loans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lends_slots: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub neighbours: BTreeMap<String, NeighbourOverview>,
}

/// A master of another cluster, as one master of this cluster sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NeighbourOverview {
    pub name: String,
    pub connected: bool,
    /// Why the neighbour is not connected, or what one side refuses. May be empty.
    pub reason: String,
    /// The number of the neighbour's jobs running here.
    pub running: u32,
    /// The number of this master's jobs running at the neighbour.
    pub borrowed: u32,
}

impl MasterOverview {
    /// The number of neighbours' jobs running on this master's workers.
    pub fn guests(&self) -> u64 {
        self.neighbours.values().map(|neighbour| u64::from(neighbour.running)).sum()
    }

    /// Whether the master is responding, so that its statistics are current.
    pub fn is_alive(&self) -> bool {
        self.status == "ALIVE" && self.stale.is_none()
    }
}

/// The slot time exchanged between a master and one partner, as counted by that master.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CreditOverview {
    /// The name of the partner.
    pub name: String,
    /// The slot time lent, in seconds.
    pub lent: u64,
    pub borrowed: u64,
    /// The slots currently lent to the partner, including those of whole workers.
    pub lent_slots: u32,
}

/// Job counts for one service on one master, or for a batch or queue across all masters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobsOverview {
    /// The number of QUEUED and DELAYED jobs.
    pub waiting: u64,
    pub running: u64,
    /// The number of NOK and BURIED jobs.
    pub failed: u64,
}

impl JobsOverview {
    pub(crate) fn is_open(&self) -> bool {
        self.waiting > 0 || self.running > 0
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkerOverview {
    /// The worker's id. Both `id` and `name` are empty if the worker is known only from a classroom report that does
    /// not identify it.
    pub id: String,
    pub name: String,
    /// The key of the worker's home master.
    pub home: String,
    /// The key of the master that the worker currently serves. It differs from `home` if the worker is lent.
    pub at: String,
    /// Why the worker takes no jobs: `DRAINING`, `QUARANTINED`, `AWAY`, [`LOST`] or [`ABSENT`]. It is `LENT` if only
    /// the lender reports the worker, and empty while the worker takes jobs.
    pub status: String,
    /// The time of the last contact with the worker's machine, if it is absent.
    pub seen: Option<u64>,
    pub running: u32,
    /// The number of app instances on the worker.
    pub instances: u32,
    /// The number of slots, or 0 if unknown.
    pub slots: u32,
    /// The keys of the masters that borrow slots of this worker. The map is used as a set: every value is `true`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub borrowers: BTreeMap<String, bool>,
    /// The names of the neighbours that borrow slots of this worker.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub neighbours: BTreeMap<String, bool>,
    /// Why the worker is not accepting guests at the moment.
    pub not_lent: Option<String>,
    /// The worker's host, if it has no name.
    pub host: Option<String>,
    pub tag: Option<String>,
    /// The worker's GPUs, by their position in its list.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub gpus: BTreeMap<u32, GpuOverview>,
}

impl WorkerOverview {
    /// Whether the worker serves another master, wholly or with some slots.
    pub fn is_lent(&self) -> bool {
        self.at != self.home || !self.borrowers.is_empty() || !self.neighbours.is_empty()
    }

    /// Whether the worker counts towards its farm: it is not away, lost or absent.
    pub fn is_present(&self) -> bool {
        !matches!(self.status.as_str(), "AWAY" | LOST | ABSENT)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DashboardEvent {
    pub time: u64,
    /// The key of the master on which the event happened. Empty for an event of the course's supervisor itself, such as
    /// a rejected report.
    pub master: String,
    /// The key of the master or worker that the event is about, which may no longer be listed.
    pub about: String,
    /// The kind of event, such as `WORKER_LENT`.
    pub kind: String,
    /// The master's original text, with ids and numbers.
    pub text: String,
    /// A short summary of `text`. Empty if `text` is already short.
    pub sentence: String,
    /// Whether the event is of a minor kind, such as a step in negotiating a loan or a recurring notice. These events
    /// are hidden by default.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub routine: bool,
    /// Whether the event duplicates one from another master.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub echo: bool,
    /// Whether the event is about a loan of slots rather than of a whole worker. A slot loan moves no worker, so it
    /// cannot explain a worker's departure at the same time.
    #[serde(skip)]
    pub of_slots: bool,
}
