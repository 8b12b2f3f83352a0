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
//! Apps are stored as ordinary settings and leases of the ledger.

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

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use incidents::IncidentCounts;
pub(super) use incidents::IncidentTracker;
pub(super) use logs::LeaderLogs;
use mutirao_wire::apps::Spec;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::ResourceGrant;
use mutirao_wire::time::Time;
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

/// When a watchdog sends TERM and KILL to its process, unless the deadlines are extended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KillDeadlines {
    pub term_at: Time,
    pub kill_at: Time,
}

impl KillDeadlines {
    /// No deadlines, for an instance with `KEEP_RUNNING`.
    pub const NONE: KillDeadlines = KillDeadlines { term_at: Time::FAR, kill_at: Time::FAR };
}

/// A command to the event loop about a process. Each process has a number that is never reused.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessCommand {
    /// Start the process with its fixed `PORT` or a free one. [`ProcessEvent::Ended`] follows in any case.
    Start(Box<ProcessLaunch>),
    Extend(KillDeadlines),
    /// Send TERM now, and KILL at this time or at the kill deadline, which can still be extended.
    Stop(Time),
    /// Check the process's health: make sure that no other program listens at its fixed port, if it has one, and
    /// request this HTTP path unless it is empty. [`ProcessEvent::Checked`] follows.
    Check(SocketAddr, String),
}

/// A process to start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ProcessLaunch {
    pub spec: Spec,
    /// Environment variables that are set before those of the spec.
    pub variables: Vec<(&'static str, String)>,
    pub limits: KillDeadlines,
    /// The instance's fencing token. All processes of an instance share one copy of the inputs.
    pub fence: u64,
    /// The address used for health checks.
    pub host: IpAddr,
    /// The token that authorises downloading the inputs.
    pub ticket: Option<String>,
    /// The port to reuse if it is free, so that a proxy that cannot reach any master still finds the instance.
    pub former_port: Option<u16>,
    /// The worker resources granted to the instance, if it has needs.
    pub grant: Option<Arc<ResourceGrant>>,
}

/// An event in the life of an instance's process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessEvent {
    /// The process was started with this port.
    Started(u16),
    /// The result of a health check.
    Checked(Result<(), String>),
    Printed(Vec<String>),
    /// The main process has exited. Its descendants may still be stopping.
    Ending,
    /// The process and all its descendants have exited, or it could not be started. The text gives details.
    Ended(Cause, String),
}
