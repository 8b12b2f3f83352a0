//! The lock holder behind `mutirao lock run` and `mutirao schedule run`: it acquires and renews a lease, and runs a
//! command while it holds it.
//!
//! ```text
//!   mutirao lock run ── LEASE ACQUIRE, RENEW, TICK, RELEASE ──> any master
//!       │   │ state_machine  decides: (input, now) -> outputs                 requests   chooses the nodes to ask
//!       │   │ runner         executes the outputs: threads, clock, signals    limits     when a command must stop
//!       │                                                                     timetable  which tick is due
//!       │                                                                     schedule   intervals, cron and zones
//!       │                                                                     recorder   results for `schedule ls`
//!       │ socket: new deadline, forward a signal, stop
//!       v
//!   watchdog ── stops the process tree in time if it gets no new deadline
//!       │
//!       v
//!   command, which dies with the watchdog
//! ```
//!
//! Three processes make sure that the command never outlives its lease, even if one of them is killed, stopped or hung.
//! If `mutirao lock run` fails, the watchdog stops the command. If the watchdog fails, `mutirao lock run` stops the
//! command, and the system kills the first process of the command. If both fail, the system still kills that process.
//!
//! The watchdog is that of [`mutirao_process::tree`], which also says which processes belong to the command. On
//! Windows, a thread and a job object take its place, so nothing stops the command while `mutirao lock run` is
//! suspended.

mod alarm;
mod known_group;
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

use super::{LockOptions, MissedRunPolicy};

/// The settings of a candidate, which is a process that competes for the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CandidateConfig {
    /// Name of the lease.
    name: String,
    /// How long the lease lasts without a renewal.
    ttl: Duration,
    /// Time between TERM and KILL.
    grace: Duration,
    /// A prefix unique to this process. A counter is appended to form the holder name for each acquisition of the
    /// lease.
    holder: String,
    /// The schedule, if any, and the policy for scheduled runs that were missed.
    timetable: Option<(schedule::TickSchedule, MissedRunPolicy)>,
    /// How long to wait for the lease; `None` for ever.
    wait: Option<Duration>,
}

/// The current time on two clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ClockPair {
    /// Clock that includes suspended time, used for leases.
    at: Time,
    /// Wall clock, as time since 1970. Only used for the timetable.
    unix: Duration,
}

/// An input for a candidate.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CandidateInput {
    /// Time has passed.
    Wake,
    /// A request was answered or has failed. Reported once for each request.
    Answered { request_id: u64, answer: CandidateAnswer },
    /// This process got a signal.
    Signal {
        signal: i32,
        /// Whether the terminal also sent the signal to the command.
        delivered: bool,
    },
    /// Processes of a run have changed their user and cannot be stopped.
    Unstoppable {
        run: u64,
        /// Process ids and names.
        processes: String,
    },
    /// All processes of a run are gone. Reported once for each run.
    Ended { run: u64, end: CommandEnd },
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CandidateAnswer {
    /// The current state of the lease.
    Lease(Lease),
    /// Addresses of the members of the group.
    Members(Vec<Address>),
    /// The node refused the request, with a reason.
    Refused(ErrorCode, String),
    /// No useful answer, with the reason.
    Failed(String),
}

/// Why a run has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CommandEnd {
    /// The command exited by itself, or from a signal that did not come from the watchdog.
    Exited(ProcessExit),
    /// The watchdog stopped the command, because the lease was expiring or on request.
    Stopped,
    /// The watchdog died, which stopped the command.
    WatchdogLost,
    /// The command could not be started, with the reason.
    NotStarted(String),
}

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ProcessExit {
    /// The process exited with this code.
    Code(u8),
    /// The process was killed by this signal.
    Signal(i32),
}

impl ProcessExit {
    /// Exit code as a shell reports it.
    fn code(self) -> u8 {
        match self {
            ProcessExit::Code(code) => code,
            ProcessExit::Signal(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
        }
    }
}

impl fmt::Display for ProcessExit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ProcessExit::Code(code) => write!(f, "exit code {code}"),
            ProcessExit::Signal(signal) => write!(f, "ended by signal {signal}"),
        }
    }
}

/// An action that a candidate requests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum CandidateOutput {
    /// Ask a node, and report [`CandidateInput::Answered`].
    Ask(requests::CandidateRequest),
    /// Start the command under a watchdog, and report [`CandidateInput::Ended`].
    Start {
        run: u64,
        /// The fencing token.
        fence: u64,
        /// Name of the holder.
        holder: String,
        /// The time at which this run was scheduled, in Unix seconds. `None` without a schedule.
        tick: Option<u64>,
        /// When the watchdog stops the command, unless the limits are extended.
        limits: limits::StopDeadlines,
    },
    /// Extend the limits of the running command.
    Extend(limits::StopDeadlines),
    /// Pass a signal to the command.
    Forward(i32),
    /// Stop the process tree: TERM at once, KILL later.
    Stop {
        /// When to kill the remaining processes.
        kill_at: Time,
    },
    /// Kill the watchdog and all processes below it, because the watchdog has not reported the end in time.
    Kill,
    /// Show this message to the user.
    Print(String),
    /// Exit with this code. This is the last output.
    Exit(u8),
}
