//! The farm: the workers of a master, both native ones and those of the classroom.
//!
//! ```text
//!               ┌────────────── node ──────────────┐
//!      lines    │  alive, request, status          │        native: AWAY keeps its attempts, and resumes
//!   worker ───> │ ───────────> Farm ── Ended ────> │ queue    joined ──> linked <──> away ──> lost
//!          <─── │ <─ Answer,   │ ^ <─ recorded ─── │                        └── LEAVE ──> left
//!               │    Send      │ └─── assign ───── │
//!               │              └──── pick ───────> │        foreign: one job at a time, matched by WORKER_UUID
//!               └──────────────────────────────────┘          asking ──> QUERY ──> working ──> STATUS ──> ACK
//! ```
//!
//! The farm knows nothing of the queue. When [`Farm::changed`] is true, the node [`Farm::pick`]s a worker and
//! [`Farm::assign`]s an attempt to it. The farm reports each attempt exactly once, as [`Ended`] or by
//! [`Notice::Lost`], unless the node has called [`Farm::unwanted`] before. After each input the node calls
//! [`Farm::end_of_input`], which answers foreign workers that got no job.
//!
//! Each reply that the farm takes comes back in exactly one [`Effect::Answer`] or [`Effect::Unanswered`].

mod deliveries;
mod desktops;
mod drain;
mod enrolled;
mod foreign;
mod gates;
mod guests;
mod index;
mod memory;
mod native;
mod needs;
mod ownership;
mod quarantine;
mod silence;
mod software;
mod state_machine;
mod tables;
#[cfg(test)]
mod tests;
mod time_left;
mod views;
mod worker;

use std::time::Duration;

use mutirao_state_machine::attempts::{Loss, Process};
use mutirao_state_machine::{LinkId, MAX_WORKERS, Outcome};
use mutirao_wire::{Address, Attempt, JobId, JobOutput, ServerId, WorkerMove};
pub use needs::{Demand, Outlook};
pub use state_machine::{Ended, Farm};

/// Maximum number of foreign workers without a connection and a job that are remembered for one host. Without this
/// limit, a host could invent any number of names.
const MAX_LEFT_BEHIND: usize = 1024;

/// Maximum number of calls that one worker has at a time. Calls need a limit of their own, because they use no slots.
const MAX_CALLS: usize = 256;

/// Maximum number of workers that [`Farm::call_candidates`] returns. A call is not tried at more of them.
const MAX_CANDIDATES: usize = 8;

/// After this silence, a connected foreign worker is assumed to wait for a pushed QUERY. Workers that ask again by
/// themselves do so every second or two.
const WAITS_FOR_PUSH: Duration = Duration::from_secs(3);

/// The pause before the next push to a worker that has finished a pushed job. The ACK was sent just before, and some
/// programs read only the first line of what arrives together.
const PAUSE_BEFORE_PUSH: Duration = Duration::from_millis(250);

/// How long a foreign worker may take to report its job after it has closed its connection. Many programs use a new
/// connection for each message.
const REPORTS_WITHIN: Duration = Duration::from_secs(8);

/// A worker that was slow before gets more time: this many times the longest time between its job and a report on
/// another connection.
const REPORTS_WITHIN_TIMES: u32 = 3;

/// Maximum number of foreign workers whose address is known from a heartbeat although they are not in the farm.
const MAX_LISTENING: usize = 1024;

/// A foreign worker without a connection and a job is forgotten after this many timeouts. Programs that connect for
/// each message pause longer than native heartbeats do.
const FORGET_AFTER: u32 = 10;

/// Identifies a worker as long as it is known. Keys are never reused: a lost worker that comes back gets a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerKey(pub u64);

/// Counts the workers for a service, to explain why a job waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct Census {
    /// Workers that offer the service, in any state.
    pub offering: u64,
    /// Those of them that are connected, or foreign and not forgotten.
    pub alive: u64,
    /// Those of the connected ones that could take a job now.
    pub idle: u64,
    /// Those of the offering ones that are in quarantine.
    pub quarantined: u64,
    /// Those of the connected ones that take no new jobs and are not in quarantine.
    pub draining: u64,
    /// Those of the connected ones that are reserved for another master, and neither draining nor in quarantine.
    pub promised: u64,
}

type Effect = mutirao_state_machine::Effect<Notice>;

/// What [`Farm`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// A foreign worker has joined. It does not list its running jobs, so it can claim none.
    ForeignJoined { worker: ServerId },
    /// A worker has left or is lost.
    Gone { worker: ServerId },
    /// Connect to this foreign worker, and order it to go. The result comes as [`Farm::called`], unless
    /// [`Notice::HangUp`] cancels it.
    Call {
        worker: ServerId,
        /// Where it listens. The host is the worker's own, or one that the operator has configured.
        address: Address,
        order: Box<WorkerMove>,
    },
    /// Cancel the connection to this worker: its answer is not needed any more.
    HangUp { worker: ServerId },
    /// This foreign worker has left: it was pushed an order to go, and its link has closed.
    WentAway { worker: ServerId },
    /// The worker of an attempt is lost. The queue takes the job back.
    Lost {
        attempt: Attempt,
        /// The lost worker.
        worker: ServerId,
        /// One sentence.
        reason: String,
        loss: Loss,
    },
    /// An order whose wait the queue could not foresee has gone to its worker, so its time limit begins.
    Ordered { attempt: Attempt },
    /// A desktop runs this attempt, and may not know whose it is. The node calls [`Farm::name_person`].
    Unnamed { worker: WorkerKey, attempt: Attempt },
    /// A native worker has resumed on a new link. It was welcomed, and all its attempts are claimed.
    Welcomed { worker: ServerId, process: Process },
    /// A native worker reports an attempt that the farm did not give to it, or has taken back. The node calls
    /// [`Farm::claimed`] at once.
    Claim { worker: WorkerKey, attempt: Attempt },
    /// A call has ended.
    CallEnded {
        call: JobId,
        /// The worker that ran it.
        worker: ServerId,
        outcome: Outcome,
    },
    /// The worker of a call is lost. The call may have been carried out.
    CallLost {
        call: JobId,
        /// One sentence.
        reason: String,
    },
    /// A job or a call has printed something. The node passes it on to those who watch it.
    Printed(LinkId, JobOutput),
}
