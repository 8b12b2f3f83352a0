//! What a worker and the event loop tell each other about the processes of app instances.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mutirao_wire::apps::Spec;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::ResourceGrant;
use mutirao_wire::time::Time;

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
