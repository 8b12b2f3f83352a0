//! Apps that the group keeps running on its workers.
//!
//! ```text
//!   client ── RUN, UPDATE, SCALE, STOP ──> leader: `changes` ──> ledger: records, leases, ready instances
//!                                                                   │  ^
//!   worker: `Keeper` ── report ──> its master ──> leader: `Scheduler` ──┘ grants and releases leases
//!      │  ^        <── orders: the renewed leases ──┘
//!      v  │
//!   guard, process
//! ```
//!
//! An instance runs only while its worker holds a lease for it. The leader renews the leases of a worker at each
//! of its reports. A worker whose renewals fail stops its instances before their leases expire, and a guard process
//! sees to that even if the worker hangs. Everything that the scheduler knows besides the ledger comes again with the
//! next reports, so a new leader restarts nothing.
//!
//! An instance of an app with `KEEP_RUNNING` needs its lease only to start. It runs until its worker gets orders that
//! do not name it, and the leader takes its lease away only when a replacement is steady.

pub(crate) mod changes;
mod incidents;
mod keeper;
mod log;
mod logs;
mod placement;
mod planner;
mod reporter;
mod scheduler;
#[cfg(test)]
mod tests;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub(super) use incidents::Incidents;
pub use incidents::Tally;
pub use keeper::{GRACE, Keeper, is_report};
pub(super) use logs::Logs;
use mutirao_wire::apps::Spec;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::Allotment;
use mutirao_wire::time::Time;
pub(super) use scheduler::Scheduler;

/// The time between taking an instance off the ready list and stopping it. Proxies read the list once a second.
const UNLISTED: Duration = Duration::from_secs(3);

/// One start of a worker. All numbers are below 2^48.
#[derive(Clone, Debug, Default)]
pub struct Session {
    /// A random number.
    pub number: u64,
    /// The numbers of earlier starts that have certainly ended.
    pub follows: Vec<u64>,
    /// The same for all workers of one machine.
    pub machine: u64,
}

/// When a guard sends TERM and KILL to its process, unless it gets later times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    pub term_at: Time,
    pub kill_at: Time,
}

impl Limits {
    /// Those of an instance that keeps running.
    pub const NONE: Limits = Limits { term_at: Time::FAR, kill_at: Time::FAR };
}

/// What the event loop must do with a process. Each process has a number that is never used again.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessOrder {
    /// Start it with its fixed `PORT` or a free one. [`ProcessNews::Ended`] follows in any case.
    Start(Box<Launch>),
    Extend(Limits),
    /// Send TERM now, and KILL at this time or at that of the limits, which can still be extended.
    Stop(Time),
    /// Make sure that no other program listens at a fixed port, and request this path unless it is empty.
    /// [`ProcessNews::Checked`] follows.
    Check(SocketAddr, String),
}

/// A process to start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Launch {
    pub spec: Spec,
    /// Variables that go before those of the spec.
    pub variables: Vec<(&'static str, String)>,
    pub limits: Limits,
    /// The fencing number of its instance. All processes of an instance share one copy of the inputs.
    pub fence: u64,
    /// The address at which it is checked.
    pub host: IpAddr,
    /// Allows the download of the inputs.
    pub ticket: Option<String>,
    /// The port that it gets if that is free, so that a proxy which reaches no master still finds the instance.
    pub former_port: Option<u16>,
    /// What it has got of its worker, if it has needs.
    pub allotment: Option<Arc<Allotment>>,
}

/// What has happened to a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessNews {
    /// It was started with this port.
    Started(u16),
    /// The result of a health check.
    Checked(Result<(), String>),
    Printed(Vec<String>),
    /// Its first process has ended. Others may take their time to stop.
    Ending,
    /// It has ended with all its descendants, or could not be started. The text says how.
    Ended(Cause, String),
}
