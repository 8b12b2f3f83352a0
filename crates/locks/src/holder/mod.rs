//! Holds the lease and runs the command.
//!
//! ```text
//!   node lock run ── LEASE ACQUIRE, RENEW, TICK, RELEASE ──> any master
//!       │   │ machine     decides: (input, now) -> outputs                    requests   chooses the nodes to ask
//!       │   │ runner      executes the outputs: threads, clock, signals       limits     when a command must stop
//!       │                                                                     timetable  which tick is due
//!       │                                                                     schedule   intervals, cron and zones
//!       │                                                                     recorder   results for `lease ls`
//!       │ socket: new deadline, pass this signal, stop
//!       v
//!   guard ── stops the process tree in time if it gets no new deadline
//!       │
//!       v
//!   command, which dies with the guard
//! ```
//!
//! Three processes make sure that the command never outlives its lease, even if one of them is killed, stopped or hung.
//! If `node lock run` fails, the guard stops the command. If the guard fails, `node lock run` stops the command, and
//! the system kills the first process of the command. If both fail, the system still kills that process.
//!
//! The guard is that of [`mutirao_process::tree`], which also says which processes belong to the command. On Windows,
//! a thread and a job object take its place, so nothing stops the command while `node lock run` is suspended.

mod alarm;
mod fellows;
mod limits;
pub(crate) mod os;
pub(crate) mod output;
pub(crate) mod program;
mod recorder;
mod requests;
mod runner;
mod schedule;
mod state_machine;
#[cfg(test)]
mod tests;
mod timetable;

use std::fmt;
use std::time::Duration;

pub(super) use limits::{default_grace, longest_grace};
use mutirao_wire::time::Time;
use mutirao_wire::{Address, ErrorCode, Lease};
pub(super) use runner::run;

use super::{Missed, Options};

/// What a candidate shall do.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Plan {
    /// Name of the lease.
    name: String,
    /// How long the lease lasts without a renewal.
    ttl: Duration,
    /// Time between TERM and KILL.
    grace: Duration,
    /// Unique prefix of the holder names of this process.
    holder: String,
    /// Timetable: when it is due, and how to treat missed ticks.
    timetable: Option<(schedule::Schedule, Missed)>,
    /// How long to wait for the lease; `None` for ever.
    wait: Option<Duration>,
}

/// The current time on two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Moment {
    /// Clock that includes suspended time, used for leases.
    at: Time,
    /// Wall clock, as time since 1970. Only used for the timetable.
    unix: Duration,
}

/// An input for a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Input {
    /// Time has passed.
    Wake,
    /// A request was answered or has failed. Reported once for each request.
    Answered {
        /// Number of the request.
        ask: u64,
        /// The answer.
        answer: Answer,
    },
    /// This process got a signal.
    Signal {
        /// Number of the signal.
        signal: i32,
        /// Whether the terminal also sent the signal to the command.
        delivered: bool,
    },
    /// Processes of a run have changed their user and cannot be stopped.
    Foreign {
        /// Number of the run.
        run: u64,
        /// Process ids and names.
        who: String,
    },
    /// All processes of a run are gone. Reported once for each run.
    Ended {
        /// Number of the run.
        run: u64,
        /// Why the run ended.
        end: End,
    },
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Answer {
    /// The current state of the lease.
    Lease(Lease),
    /// Addresses of the members of the group.
    Members(Vec<Address>),
    /// The node refused the request, with a reason.
    Refused(ErrorCode, String),
    /// No useful answer, with the reason.
    Nothing(String),
}

/// Why a run has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
enum End {
    /// It ended on its own, or by a signal that did not come from the guard.
    Itself(Exit),
    /// The guard stopped it, because its time was over or on request.
    Stopped,
    /// The guard died, which stopped the command.
    GuardLost,
    /// It could not be started, with the reason.
    NotStarted(String),
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Exit {
    /// With this code.
    Code(u8),
    /// By this signal.
    Signal(i32),
}

impl Exit {
    /// Exit code as a shell reports it.
    fn code(self) -> u8 {
        match self {
            Exit::Code(code) => code,
            Exit::Signal(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
        }
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Exit::Code(code) => write!(f, "exit code {code}"),
            Exit::Signal(signal) => write!(f, "ended by signal {signal}"),
        }
    }
}

/// An action that a candidate requests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Output {
    /// Ask a node, and report [`Input::Answered`].
    Ask(requests::Request),
    /// Start the command under a guard, and report [`Input::Ended`].
    Start {
        /// Number of the run.
        run: u64,
        /// The fencing number.
        fence: u64,
        /// Name of the holder.
        holder: String,
        /// Tick of the timetable that this run is for.
        tick: Option<u64>,
        /// When the guard stops the command, unless the limits are extended.
        limits: limits::Limits,
    },
    /// Extend the limits of the running command.
    Extend(limits::Limits),
    /// Pass a signal to the command.
    Pass(i32),
    /// Stop the process tree: TERM at once, KILL later.
    Stop {
        /// When to kill the remaining processes.
        kill_at: Time,
    },
    /// Kill the guard and all processes below it, because the guard has not reported the end in time.
    Kill,
    /// Show this message to the user.
    Say(String),
    /// Exit with this code. This is the last output.
    Exit(u8),
}
