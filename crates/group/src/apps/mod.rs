//! Apps: long-running programs whose instances the consensus group schedules and keeps running on its workers.
//!
//! An app has one instance for each *index*. An update creates a new *revision* of the app, and the *fallback* is the
//! revision to which a failed update rolls back. The *ready list* names the instances to which proxies send requests.
//!
//! ```text
//!   client ── RUN, UPDATE, SCALE, STOP ──> leader: `changes` ──> ledger: records, leases, ready instances
//!                                                                   │  ^
//!   worker: `runner` ── report ──> its master ──> leader: `scheduler` ──┘ grants and releases leases
//!      │  ^        <── orders: the renewed leases ──┘
//!      v  │
//!   watchdog, process
//! ```
//!
//! An instance runs only while its worker holds a lease for it. The leader renews a worker's leases on each of its
//! reports. A worker whose renewals fail stops its instances before their leases expire, and a watchdog process
//! enforces that even if the worker hangs. All scheduler state outside the ledger is rebuilt from the next reports, so
//! a new leader restarts nothing.
//!
//! An instance of an app with `KEEP_RUNNING` needs its lease only to start. It runs until the leader's orders to its
//! worker omit it, and the leader revokes its lease only once a replacement is stable.
//!
//! Apps are stored as ordinary settings and leases of the ledger, so that older members can still read the log.

pub(crate) mod changes;
mod incidents;
mod log_buffer;
mod logs;
mod placement;
mod planner;
mod runner;
mod scheduler;
#[cfg(test)]
mod tests;
mod views;
mod worker_state;

use std::time::Duration;

pub use incidents::IncidentCounts;
pub(super) use incidents::IncidentTracker;
pub(super) use logs::LeaderLogs;
pub use runner::{GRACE, InstanceRunner, is_report};
pub(super) use scheduler::AppScheduler;

/// The time between taking an instance off the ready list and stopping it. Proxies read the list once a second.
const UNLIST_DELAY: Duration = Duration::from_secs(3);

/// Identifies one run of a worker process. All numbers are below 2^48.
#[derive(Clone, Debug, Default)]
pub struct WorkerIncarnation {
    /// A random number that identifies this incarnation.
    pub number: u64,
    /// The numbers of earlier incarnations that have certainly ended.
    pub follows: Vec<u64>,
    /// Identifies the machine, and is shared by all its workers.
    pub machine: u64,
}
