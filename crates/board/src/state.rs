//! The state of a cluster, as `GET /cluster/state` sends it.
//!
//! Lists are maps with short keys that stay the same, so that a change makes a small patch. For the same reason it has
//! times, not ages: seconds since 1970 on the clock of the node that sends it. `None` and empty texts are left out.

use mutirao_sorted::SortedMap;
use serde::{Deserialize, Serialize};

/// Seconds that one entry of [`State::throughput`] covers.
pub const THROUGHPUT_STEP: u64 = 5;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub now: u64,
    /// The key of the master that sends this. Empty for a supervisor, which offers no actions and no history.
    pub viewer: String,
    /// Whether requests need a token.
    pub(crate) protected: bool,
    pub masters: SortedMap<String, Master>,
    pub workers: SortedMap<String, Worker>,
    /// Jobs that ended in the cluster in each step of the last five minutes, by the time at which the step began.
    pub throughput: SortedMap<u64, u64>,
    /// The events of the last hour, without the ends of jobs. Later events of a master have larger keys.
    pub events: SortedMap<u64, Event>,
    /// The proxies that use the sender as their registry, by URL. Each has its services, with their numbers of servers.
    pub proxies: SortedMap<String, SortedMap<String, usize>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Master {
    /// Empty if it has never answered.
    pub id: String,
    pub name: String,
    /// `host:port`. Empty if it is known only from a loan. A supervisor knows only the IP address.
    pub(crate) address: String,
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
    pub waiting: Option<u64>,
    pub running: Option<u64>,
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

/// The jobs of one service at one master.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Jobs {
    /// QUEUED and DELAYED.
    pub waiting: u64,
    pub running: u64,
    /// NOK and BURIED.
    pub failed: u64,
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
    /// Empty if it takes jobs. Else `DRAINING`, `QUARANTINED`, `AWAY`, or `LENT` if only its owner reports it.
    pub status: String,
    pub running: u32,
    /// 0 if it is not known.
    pub slots: u32,
    /// The keys of the masters that borrow slots of it while it stays at home. Each value is true.
    #[serde(skip_serializing_if = "SortedMap::is_empty")]
    pub borrowers: SortedMap<String, bool>,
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
    pub text: String,
}
