//! The worker's side: finds a master, keeps one session with it, runs the jobs that it gets, and reports each result
//! until the master acknowledges it.
//!
//! ```text
//!                    ┌── configured: in their order, then the failover list ──┐
//!   nowhere ────────>│                                                        ├──> tied to one master ──> gone
//!      ^             └── none configured: discovery, the smallest name ───────┘       │        drained
//!      └─── refused, silent, or TIMEOUT: FALLBACK to the next, with a pause ───────────┘
//!
//!   tied:   down ──> dialling ──> up: ELECTION_ACK? ──> ALIVE ──┬── welcome: native, jobs are pushed
//!            ^ a link that merely dropped: the same master      └── QUERY, NO_TASK, ACK: foreign, one task at a time
//!            └───────── at once, then with backoff, until it is TIMEOUT
//! ```
//!
//! The master that gave the running jobs is their **owner**. The jobs keep running when the link breaks. They are
//! stopped when another master takes the worker, because a worker never works for two masters. The node sends the
//! heartbeats: the worker names the master to watch by [`Notice::Watch`], and the node reports how it does.

use mutirao_state_machine::{LinkId, Run};
use mutirao_wire::Address;

mod adjustment;
mod assignment;
mod bookings;
mod course;
mod detour;
mod discovery;
mod ends;
mod jobs;
mod loyalty;
mod masters;
#[cfg(test)]
mod model;
mod phases;
mod search;
mod session;
mod small_dialects;
mod strangers;
mod terms;
#[cfg(test)]
mod tests;
mod tie;
mod usage;

pub use adjustment::Adjustment;
pub use assignment::AssignmentView;
pub use ends::{Ending, Ends};
pub use phases::Worker;
pub use terms::Withheld;

type Effect = mutirao_state_machine::Effect<Notice>;

/// What [`Worker`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// The result of a foreign task is sent on this link, so heartbeats may go on there.
    TaskReported(LinkId),
    /// Start this run if the master may order it, and call `finished` when it ends. Its id is even.
    Start(Box<Run>),
    /// Send heartbeats to this master, and call `master_alive` and `master_timeout`.
    Watch(Address),
    /// The foreign master at this address has accepted the worker.
    Served(Address),
    /// The foreign master at this address pushes tasks, perhaps into any connection. None of them may be closed.
    Pushes(Address),
    /// Stop the heartbeats to this master.
    Unwatch(Address),
    /// One of its [`Ends`] has come. The node acts as if it was told to stop.
    Ends,
    /// The worker has drained: nothing runs, it has said goodbye, and nothing more is due. The node stops.
    Drained,
    /// Store what the worker must tell an owner of generation 2026/2.
    Stands(mutirao_loans::course::Standing),
    /// Send this message of generation 2026/2 when all that [`Notice::Stands`] has asked for is stored.
    Say(LinkId, Box<mutirao_wire::course::Envelope>),
    /// Send this unanswered `task_result` on a connection of its own.
    Deliver(Address, Box<mutirao_wire::course::Envelope>),
}

/// The worker's state, for display.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Standing {
    pub phase: Phase,
    /// The master that it works for or connects to.
    pub master: Option<Address>,
    /// How many jobs, calls and tasks it runs.
    pub(crate) running: usize,
    /// The reason for this state, as one sentence.
    pub(crate) reason: String,
}

/// What a worker is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Phase {
    /// It collects answers to its discovery, or pauses before the next one.
    Discovering,
    /// No master could be reached. It pauses before it tries all again.
    Pausing,
    /// It connects to a master, or waits for the answer to its first ALIVE.
    Connecting,
    /// It works for a master.
    Serving,
    /// The link to its master is gone. It reconnects until the master is TIMEOUT.
    Away,
    /// It finishes its jobs and takes no new ones.
    Draining,
    Gone,
}

impl Phase {
    /// The word for display.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Phase::Discovering => "discovering",
            Phase::Pausing => "pausing",
            Phase::Connecting => "connecting",
            Phase::Serving => "serving",
            Phase::Away => "away",
            Phase::Draining => "draining",
            Phase::Gone => "gone",
        }
    }
}
