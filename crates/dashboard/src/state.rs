//! The state of a cluster, as `GET /cluster/state` sends it.
//!
//! Lists are maps with short keys that stay the same, so that a change makes a small patch. For the same reason it has
//! times, not ages: seconds since 1970 on the clock of the node that sends it. `None` and empty texts are left out.

use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

/// Seconds that one entry of [`State::throughput`] covers.
pub const THROUGHPUT_STEP: u64 = 5;

/// The status of a worker that its master has lost within the last hour.
pub const LOST: &str = "LOST";

/// The status of a worker whose machine belongs to the lab, but that no master has.
pub const ABSENT: &str = "ABSENT";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub now: u64,
    /// The key of the master that sends this. Empty for a supervisor, which offers no actions and no history.
    pub viewer: String,
    /// Whether requests need a token.
    pub(crate) protected: bool,
    /// What needs an operator. The keys put the most pressing first.
    pub attention: SortedMap<String, Concern>,
    pub totals: Totals,
    pub masters: SortedMap<String, Master>,
    pub workers: SortedMap<String, Worker>,
    /// Jobs that ended in the cluster in each step of the last five minutes, by the time at which the step began.
    pub throughput: SortedMap<u64, u64>,
    /// The events of the last hour, without the ends of jobs. Later events of a master have larger keys.
    pub events: SortedMap<u64, Event>,
    /// The proxies that use the sender as their registry, by URL. Each has its services, with their numbers of servers.
    pub proxies: SortedMap<String, SortedMap<String, usize>>,
    /// The apps of the sender's group, by name.
    pub apps: SortedMap<String, App>,
    pub schedules: SortedMap<String, Schedule>,
    /// The batches that have open jobs, or failed ones and have begun within a day.
    pub batches: SortedMap<String, Batch>,
    /// The queues that have a weight or a limit, or open jobs and a name that is no batch's.
    pub queues: SortedMap<String, Queue>,
    /// The other members of the lab's circles, by name. Those that are connected are also neighbours of a master.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub circle_members: SortedMap<String, CircleMember>,
}

/// A lab that is a neighbour through a circle.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CircleMember {
    pub circle: String,
    /// The last contact, if it is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seen: Option<u64>,
}

/// Something that needs an operator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Concern {
    /// Whether something is out of service, or is about to be.
    pub urgent: bool,
    /// What is wrong, in one sentence without a full stop.
    pub text: String,
    /// What to do, as words that lead up to `command`.
    pub remedy: String,
    /// The words that follow `node`. They need no quoting.
    pub command: String,
    /// The address of the master that the command must ask. Empty for the sender of the state.
    pub to: String,
    /// The view of the page that tells more, such as `#/apps/web`. May be empty.
    pub link: String,
    /// Only for past failures, which a viewer may dismiss. It changes with each further one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub occasion: String,
}

/// The sums over the masters that are alive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    /// Masters that are alive.
    pub alive: usize,
    /// Workers that are neither away nor lost.
    pub workers: u64,
    /// Those of them that work for another master, wholly or with some slots.
    pub lent: usize,
    /// `None` if no master tells it.
    pub waiting: Option<u64>,
    /// With the jobs of neighbours that run here.
    pub running: Option<u64>,
}

impl Totals {
    pub fn of(state: &State) -> Totals {
        let alive = || state.masters.values().filter(|master| master.is_alive());
        let counts = |it: &&Worker| it.is_present() && state.masters.get(&it.at).is_some_and(Master::is_alive);
        let workers = || state.workers.values().filter(counts);
        Totals {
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
pub struct App {
    /// Instances that shall run.
    pub wanted: u32,
    pub ready: usize,
    /// Whether its trouble is that an instance keeps crashing.
    #[serde(skip)]
    pub crashes: bool,
    /// What is wrong, as a sentence without its subject. Empty if nothing is.
    pub trouble: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Schedule {
    /// When it runs, in words.
    pub when: String,
    /// When the next run is due. `None` if no process follows the schedule.
    pub next: Option<u64>,
    /// How the last run has ended, such as `ok` or `exit code 3`. Empty if that is not known.
    pub result: String,
}

impl Schedule {
    pub fn is_failing(&self) -> bool {
        self.next.is_some() && !matches!(self.result.as_str(), "" | "ok")
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    pub jobs: Jobs,
    pub done: u64,
    /// The durations of its ended jobs together, in milliseconds.
    pub work: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Queue {
    pub jobs: Jobs,
    /// The most jobs that run at a time at each master. 0 pauses the queue.
    pub limit: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Master {
    /// Empty if it has never answered.
    pub id: String,
    pub name: String,
    pub tag: Option<String>,
    /// `host:port`. Empty if it is known only from a loan. A supervisor knows only the IP address.
    pub address: String,
    /// `ALIVE`, `TIMEOUT`, `LEFT` or `UNKNOWN`.
    pub status: String,
    /// Why it is not ALIVE, or why figures are missing.
    pub reason: String,
    /// When it last answered, if that is too long ago. Its figures and its workers are as they were then.
    pub stale: Option<u64>,
    /// Whether it runs this program, and so takes actions.
    pub native: bool,
    pub leader: bool,
    pub saturated: bool,
    pub hot: bool,
    /// Percent.
    pub cpu: Option<u64>,
    /// The sums over `services`, if it tells these.
    pub waiting: Option<u64>,
    pub running: Option<u64>,
    /// The waiting jobs that lack only a worker. Only these count for saturation.
    pub startable: Option<u64>,
    /// It is saturated above this many waiting jobs.
    pub capacity: Option<u64>,
    /// It is released below this many waiting jobs.
    pub release: Option<u64>,
    /// Since when the oldest job waits.
    pub oldest: Option<u64>,
    /// Workers that are there but not in [`State::workers`].
    pub unlisted: u64,
    pub services: SortedMap<String, Jobs>,
    /// The largest entries of its account of favours, by the key of the partner. That one may be gone.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub favours: SortedMap<String, Favours>,
    /// The slots that it lends now, those of whole workers included. `None` if there are none, or it does not say.
    pub lent_slots: Option<u64>,
    /// The same for the slots that it borrows.
    pub borrowed_slots: Option<u64>,
    /// Whether it is known to lend slots, so that `capacity` and `release` decide no loans.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lends_slots: bool,
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub neighbours: SortedMap<String, Neighbour>,
}

/// A master of another cluster, as one master of this cluster sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Neighbour {
    pub name: String,
    pub connected: bool,
    /// Why it is not connected, or what one side refuses. May be empty.
    pub reason: String,
    /// Its jobs that run here.
    pub running: u32,
    /// The jobs of this master that run there.
    pub borrowed: u32,
}

impl Master {
    /// How many jobs of neighbours run on its workers.
    pub fn guests(&self) -> u64 {
        self.neighbours.values().map(|neighbour| u64::from(neighbour.running)).sum()
    }

    /// Whether it answers, so that its figures are current.
    pub fn is_alive(&self) -> bool {
        self.status == "ALIVE" && self.stale.is_none()
    }
}

/// What a master and one partner have done for each other, as that master has counted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Favours {
    /// The name of the partner.
    pub name: String,
    /// Seconds of slot time.
    pub lent: u64,
    pub borrowed: u64,
    /// The slots that the partner has now, those of whole workers included.
    pub lent_slots: u32,
}

/// The jobs of one service at one master, or of a batch or queue at all masters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Jobs {
    /// QUEUED and DELAYED.
    pub waiting: u64,
    pub running: u64,
    /// NOK and BURIED.
    pub failed: u64,
}

impl Jobs {
    pub(crate) fn is_open(&self) -> bool {
        self.waiting > 0 || self.running > 0
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Worker {
    /// Id and name are empty if a report to a supervisor only counts the worker.
    pub id: String,
    pub name: String,
    /// The key of its owner.
    pub home: String,
    /// The key of the master that it works for. It is lent if that is not `home`.
    pub at: String,
    /// Why the worker takes no jobs: `DRAINING`, `QUARANTINED`, `AWAY`, [`LOST`] or [`ABSENT`]. It is `LENT` if only
    /// the owner reports the worker, and empty while the worker takes jobs.
    pub status: String,
    /// The last contact with its machine, if it is absent.
    pub seen: Option<u64>,
    pub running: u32,
    /// The instances of apps that it runs.
    pub instances: u32,
    /// 0 if it is not known.
    pub slots: u32,
    /// The keys of the masters that borrow slots of it while it stays at home. Each value is true.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub borrowers: SortedMap<String, bool>,
    /// The names of the neighbours that borrow slots of it.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub neighbours: SortedMap<String, bool>,
    /// Why it takes no guests now.
    pub not_lent: Option<String>,
    /// Where it is, if it has no name.
    pub host: Option<String>,
    pub tag: Option<String>,
}

impl Worker {
    /// Whether it works for another master, wholly or with some slots.
    pub fn is_lent(&self) -> bool {
        self.at != self.home || !self.borrowers.is_empty() || !self.neighbours.is_empty()
    }

    /// Whether it counts as one of the workers of its farm.
    pub fn is_present(&self) -> bool {
        !matches!(self.status.as_str(), "AWAY" | LOST | ABSENT)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    pub time: u64,
    /// The key of the master on which it happened. Empty for an event of a supervisor itself.
    pub master: String,
    /// The key of the master or worker that it is about. That one may be gone.
    pub about: String,
    /// Such as `WORKER_LENT`.
    pub kind: String,
    /// As the master has worded it, with ids and figures.
    pub text: String,
    /// The same in a few words. Empty if `text` is short already.
    pub sentence: String,
    /// Whether it is a step or a repeat that is shown only on request.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub routine: bool,
    /// Whether another master's event tells the same.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub echo: bool,
    /// Whether it is about a loan of slots. That moves no worker, so one that leaves at this time is really gone.
    #[serde(skip)]
    pub of_slots: bool,
}
