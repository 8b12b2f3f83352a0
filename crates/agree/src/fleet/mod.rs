//! Services that the group keeps running on its workers.
//!
//! ```text
//!   client ── RUN, UPDATE, SCALE, STOP ──> leader: `changes` ──> ledger: records, seats, ready instances
//!                                                                   │  ^
//!   worker: `Keeper` ── report ──> its master ──> leader: `Scheduler` ──┘ grants and releases seats
//!      │  ^        <── orders: the renewed leases ──┘
//!      v  │
//!   guard, process
//! ```
//!
//! An instance runs only while its worker holds a lease for it, a *seat*. The leader renews the seats of a worker at each
//! of its reports. A worker whose renewals fail stops its instances before their seats expire, and a guard process sees
//! to that even if the worker hangs. Everything that the scheduler knows besides the ledger comes again with the next
//! reports, so a new leader restarts nothing.

pub(crate) mod changes;
mod keeper;
mod log;
mod scheduler;
mod views;

use std::net::SocketAddr;

pub use keeper::{GRACE, Keeper, is_report};
use mutirao_wire::fleet::Spec;
use mutirao_wire::time::Time;
pub(super) use scheduler::Scheduler;

/// When a guard sends TERM and KILL to its process, unless it gets later times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    pub term_at: Time,
    pub kill_at: Time,
}

/// What the event loop must do with a process. Each process has a number that is never used again.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessOrder {
    /// Start it with a free `PORT`. [`ProcessNews::Ended`] follows in any case.
    Start(Box<Launch>),
    Extend(Limits),
    /// Send TERM now, and KILL at this time or at that of the limits, which can still be extended.
    Stop(Time),
    /// Request this path. [`ProcessNews::Checked`] follows.
    Check(SocketAddr, String),
}

/// A process to start.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Launch {
    pub spec: Spec,
    /// Variables that go before those of the spec.
    pub variables: Vec<(&'static str, String)>,
    pub limits: Limits,
}

/// What has happened to a process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProcessNews {
    /// It was started with this port.
    Started(u16),
    /// The result of a health check.
    Checked(Result<(), String>),
    #[cfg_attr(not(unix), allow(dead_code))]
    Printed(Vec<String>),
    /// It has ended with all its descendants, or could not be started. The text says how.
    Ended(String),
}
