//! The worker's state machine: finds a master, maintains one session with it, runs the jobs it assigns, and resends
//! each result until it is acknowledged.
//!
//! ```text
//!                    ┌── configured: in their order, then the failover list ──┐
//!   detached ───────>│                                                        ├──> attached to a master ──> gone
//!      ^             └── none configured: discovery, the smallest name ───────┘       │        drained
//!      └─── refused, silent, or TIMEOUT: FALLBACK to the next, after a delay ─────────┘
//!
//!   session: down ──> connecting ──> up: ELECTION_ACK? ──> ALIVE ──┬── welcome: native, jobs are pushed
//!             ^ link dropped: reconnect to the same master         └── QUERY, NO_TASK, ACK: third-party, polled
//!             └───────── immediately, then with backoff, until it is TIMEOUT
//! ```
//!
//! The master that assigned the running jobs is their **owner**. The jobs keep running when the link breaks. They are
//! stopped when another master accepts the worker, because a worker never works for two masters. The node sends the
//! heartbeats: the worker names the master to monitor with [`WorkerNotice::Watch`], and the node reports whether it
//! answers.

use mutirao_state_machine::{LinkId, Run};
use mutirao_wire::Address;

mod adjustment;
mod course;
mod discovery;
mod gpus;
mod jobs;
mod lending_policy;
mod lifetime;
mod master_affinity;
mod master_session;
mod masters;
mod minority_failover;
#[cfg(test)]
mod model;
mod ownership;
mod phases;
mod reservations;
mod search;
mod session;
mod small_dialects;
mod successors;
mod task_cycle;
#[cfg(test)]
mod tests;
mod third_party;
mod usage;

pub use adjustment::WorkerAdjustment;
pub use lending_policy::LendingBlock;
pub use lifetime::{LifetimeLimits, WorkerExitReason};
pub use ownership::OwnershipView;
pub use phases::WorkerMachine;

type WorkerEffect = mutirao_state_machine::Effect<WorkerNotice>;

/// Notices from [`WorkerMachine`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum WorkerNotice {
    /// The result of a third-party master's task has been sent on this link. The node may resume the heartbeats that it
    /// had paused there.
    TaskReported(LinkId),
    /// Start this run if the master is permitted to assign it, and call `finished` when it ends. Run ids allocated by
    /// the worker are always even.
    Start(Box<Run>),
    /// Fetch the inputs of this job into the cache, because it will probably start soon.
    Prefetch(Box<mutirao_wire::JobOrder>),
    /// Send heartbeats to this master, and report whether it answers by calling `master_alive` or `master_timeout`.
    Watch(Address),
    /// The third-party master at this address has accepted the worker.
    AcceptedBy(Address),
    /// The third-party master at this address may push tasks on any connection, so none of them may be closed.
    MasterPushes(Address),
    /// Stop the heartbeats to this master.
    Unwatch(Address),
    /// One of the worker's [`LifetimeLimits`] has been reached. The node acts as if it had been told to stop.
    LifetimeEnded,
    /// The worker has finished draining and has signed off from its master. The node should stop.
    Drained,
    /// Persist the state that the worker reports to a home master of generation 2026/2.
    StoreCourseState(mutirao_state_machine::course_state::CourseWorkerState),
    /// Send this message of generation 2026/2 once every earlier [`WorkerNotice::StoreCourseState`] has been persisted.
    SendCourse(LinkId, Box<mutirao_wire::course::Envelope>),
    /// Resend this unacknowledged `task_result` on a separate connection.
    Deliver(Address, Box<mutirao_wire::course::Envelope>),
}

/// The worker's state, for display.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerStateView {
    pub phase: WorkerPhase,
    /// The master that the worker serves or is connecting to.
    pub master: Option<Address>,
    /// The number of running jobs, calls and tasks.
    pub(crate) running: usize,
    /// The reason for this state, as one sentence.
    pub(crate) reason: String,
}

/// What a worker is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum WorkerPhase {
    /// Collecting answers to a discovery, or waiting before the next one.
    Discovering,
    /// No master could be reached. Waiting before trying all of them again.
    BackingOff,
    /// Connecting to a master, or waiting for the answer to the first ALIVE.
    Connecting,
    /// Working for a master.
    Serving,
    /// The link to the master is lost. Reconnecting until the master is TIMEOUT.
    Reconnecting,
    /// Finishing the running jobs and accepting no new ones.
    Draining,
    Gone,
}

impl WorkerPhase {
    /// The phase's display name.
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            WorkerPhase::Discovering => "discovering",
            WorkerPhase::BackingOff => "pausing",
            WorkerPhase::Connecting => "connecting",
            WorkerPhase::Serving => "serving",
            WorkerPhase::Reconnecting => "away",
            WorkerPhase::Draining => "draining",
            WorkerPhase::Gone => "gone",
        }
    }
}
