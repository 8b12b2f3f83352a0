//! The state of a cluster, as `GET /cluster/state` sends it.
//!
//! Lists are maps with short keys that stay the same, so that a change makes a small patch. For the same reason it has
//! times, not ages: seconds since 1970 on the clock of the node that sends it. `None` and empty texts are left out.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Seconds that one entry of [`State::throughput`] covers.
pub(crate) const THROUGHPUT_STEP: u64 = 5;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    pub(crate) now: u64,
    /// The key of the master that sends this. Empty for a supervisor, which offers no actions and no history.
    pub(crate) viewer: String,
    /// Whether requests need a token.
    pub(crate) protected: bool,
    pub(crate) masters: BTreeMap<String, Master>,
    pub(crate) workers: BTreeMap<String, Worker>,
    /// Jobs that ended in the cluster in each step of the last five minutes, by the time at which the step began.
    pub(crate) throughput: BTreeMap<u64, u64>,
    /// The events of the last hour, without the ends of jobs. Later events of a master have larger keys.
    pub(crate) events: BTreeMap<u64, Event>,
    /// The proxies that use the sender as their registry, by URL. Each has its services, with their numbers of servers.
    pub(crate) proxies: BTreeMap<String, BTreeMap<String, usize>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Master {
    /// Empty if it has never answered.
    pub(crate) id: String,
    pub(crate) name: String,
    /// `host:port`. Empty if it is known only from a loan. A supervisor knows only the IP address.
    pub(crate) address: String,
    /// `ALIVE`, `TIMEOUT`, `LEFT` or `UNKNOWN`.
    pub(crate) status: String,
    /// Why it is not ALIVE, or why figures are missing.
    pub(crate) reason: String,
    /// When it last answered, if that is too long ago. Its figures and its workers are as they were then.
    pub(crate) stale: Option<u64>,
    /// Whether it runs this program, and so takes actions.
    pub(crate) native: bool,
    pub(crate) leader: bool,
    pub(crate) saturated: bool,
    pub(crate) hot: bool,
    /// Percent.
    pub(crate) cpu: Option<u64>,
    pub(crate) waiting: Option<u64>,
    pub(crate) running: Option<u64>,
    /// It is saturated above this many waiting jobs.
    pub(crate) capacity: Option<u64>,
    /// It is released below this many waiting jobs.
    pub(crate) release: Option<u64>,
    /// Since when the oldest job waits.
    pub(crate) oldest: Option<u64>,
    /// Workers that are there but not in [`State::workers`].
    pub(crate) unlisted: u64,
    pub(crate) services: BTreeMap<String, Jobs>,
}

/// The jobs of one service at one master.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Jobs {
    /// QUEUED and DELAYED.
    pub(crate) waiting: u64,
    pub(crate) running: u64,
    /// NOK and BURIED.
    pub(crate) failed: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Worker {
    /// Id and name are empty if a report to a supervisor only counts the worker.
    pub(crate) id: String,
    pub(crate) name: String,
    /// The key of its owner.
    pub(crate) home: String,
    /// The key of the master that it works for. It is lent if that is not `home`.
    pub(crate) at: String,
    /// Empty if it takes jobs. Else `DRAINING`, `QUARANTINED`, `AWAY`, or `LENT` if only its owner reports it.
    pub(crate) status: String,
    pub(crate) running: u32,
    /// 0 if it is not known.
    pub(crate) slots: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Event {
    pub(crate) time: u64,
    /// The key of the master on which it happened. Empty for an event of a supervisor itself.
    pub(crate) master: String,
    /// The key of the master or worker that it is about. That one may be gone.
    pub(crate) about: String,
    /// Such as `WORKER_LENT`.
    pub(crate) kind: String,
    pub(crate) text: String,
}
