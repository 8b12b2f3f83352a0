//! The farm: a master's workers, both native ones and third-party programs written for the classroom.
//!
//! ```text
//!               ┌────────────── node ──────────────┐
//!      lines    │  alive, request, status          │        native: AWAY keeps its attempts, and resumes
//!   worker ───> │ ───────────> Farm ── Ended ────> │ queue    joined ──> linked <──> away ──> lost
//!          <─── │ <─ Answer,   │ ^ <─ recorded ─── │                        └── LEAVE ──> left
//!               │    Send      │ └─── assign ───── │
//!               │              └──── pick ───────> │        third-party: one job at a time, matched by WORKER_UUID
//!               └──────────────────────────────────┘          asking ──> QUERY ──> working ──> STATUS ──> ACK
//! ```
//!
//! The farm knows nothing of the queue. When [`Farm::take_changed`] is true, the scheduler chooses a worker and
//! [`Farm::assign`]s an attempt to it. The farm reports each attempt exactly once, as [`FinishedAttempt`] or by
//! [`FarmNotice::Lost`], unless the node has called [`Farm::stop_attempt`] first. After each input the node calls
//! [`Farm::end_of_input`], which answers third-party workers that got no job.
//!
//! Every request passed to the farm results in exactly one [`FarmEffect::Answer`] or [`FarmEffect::Unanswered`].

mod desktops;
mod dispatch_gates;
mod drain;
mod enrolled;
mod gpus;
mod guests;
mod index;
mod native;
mod needs;
mod ownership;
mod quarantine;
mod scheduling;
mod state_machine;
mod successors;
mod tables;
#[cfg(test)]
mod tests;
mod third_party;
mod time_left;
mod timeouts;
mod uploads;
mod views;
mod worker;

use std::time::Duration;

use mutirao_state_machine::attempts::{AttemptLoss, WorkerProcessHistory};
use mutirao_state_machine::{LinkId, MAX_WORKERS, Outcome};
use mutirao_wire::{Address, Attempt, JobId, JobOutput, ServerId, WorkerMove};
pub use state_machine::{Farm, FinishedAttempt};
pub use successors::SuccessorOrigin;
pub use worker::FarmWorker;

/// Maximum number of dormant third-party workers (with neither a connection nor a job) that are tracked per host.
/// Without this limit, a host could fill the farm with invented worker ids.
const MAX_DORMANT_PER_HOST: usize = 1024;

/// The maximum number of concurrent calls per worker. Calls use no slots, so they need a separate limit.
const MAX_CALLS: usize = 256;

/// The maximum number of workers that [`Farm::call_candidates`] returns for one call.
const MAX_CANDIDATES: usize = 8;

/// After being silent for this long, a connected third-party worker is assumed to be waiting for a pushed QUERY.
/// Workers that poll do so every second or two.
const PUSH_AFTER_IDLE: Duration = Duration::from_secs(3);

/// The delay between acknowledging a pushed job's result and pushing the next job. Some third-party workers read only
/// the first line if several arrive together.
const PUSH_DELAY: Duration = Duration::from_millis(250);

/// How long a third-party worker may take to report its job after closing its connection. Many programs use a new
/// connection for each message.
const REPORT_TIMEOUT: Duration = Duration::from_secs(8);

/// A worker that has been slow before gets a longer report timeout: this multiple of its longest time between getting a
/// job and reporting on another connection.
const REPORT_TIMEOUT_FACTOR: u32 = 3;

/// Maximum number of third-party workers whose address is known from a heartbeat although they are not in the farm.
const MAX_LISTENING: usize = 1024;

/// A third-party worker with neither a connection nor a job is removed after this many timeouts. Programs that connect
/// for each message are silent for longer than native workers.
const FORGET_AFTER_TIMEOUTS: u32 = 10;

/// A handle for a worker in the farm. Keys are never reused: a lost worker gets a new one if it rejoins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WorkerKey(pub u64);

/// The numbers of workers that offer a service, by state. Used to explain why a job is waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default)]
pub struct ServiceWorkerCounts {
    /// Workers that offer the service, in any state.
    pub offering: u64,
    /// Offering workers that are connected, or third-party and not yet timed out.
    pub alive: u64,
    /// Connected workers that could take a job now.
    pub idle: u64,
    /// Offering workers that are in quarantine.
    pub quarantined: u64,
    /// Connected workers that take no new jobs and are not in quarantine.
    pub draining: u64,
    /// Connected workers that are reserved for another master, and neither draining nor in quarantine.
    pub reserved: u64,
}

type FarmEffect = mutirao_state_machine::Effect<FarmNotice>;

/// Notifications from [`Farm`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum FarmNotice {
    /// A third-party worker has joined. Unlike a native worker, it does not list its running jobs, so no `Claim`
    /// follows.
    ThirdPartyJoined { worker: ServerId },
    /// A worker has left or is lost.
    WorkerRemoved { worker: ServerId },
    /// Connect to this third-party worker and send it a move command. Report the result with
    /// [`Farm::on_connect_result`], unless [`FarmNotice::Disconnect`] cancels the connection.
    Connect {
        worker: ServerId,
        /// The worker's listening address. The host is the worker's own, or one that the operator has configured.
        address: Address,
        order: Box<WorkerMove>,
    },
    /// Cancel the connection to this worker: its answer is not needed any more.
    Disconnect { worker: ServerId },
    /// This third-party worker has left: its link closed after a move command was pushed to it.
    MovedAway { worker: ServerId },
    /// An attempt was lost with its worker. The node returns the job to the queue.
    Lost {
        attempt: Attempt,
        worker: ServerId,
        /// Why the worker was lost, in one sentence.
        reason: String,
        loss: AttemptLoss,
    },
    /// An assignment has been sent, so the attempt's time limit starts now. Only raised if the queue cannot predict
    /// that moment, such as for a job that waited to have the worker to itself.
    AssignmentSent { attempt: Attempt },
    /// A worker has reconnected, and its list of attempts shows what became of this successor.
    SlotReport { worker: ServerId, attempt: Attempt, report: mutirao_wire::series::SlotReport },
    /// A desktop worker is running this attempt, and may not know which user submitted it. The node calls
    /// [`Farm::set_attempt_user`].
    UserNeeded { worker: WorkerKey, attempt: Attempt },
    /// A native worker has reconnected. All its `Claim` notices have been raised, and its ALIVE has been answered.
    Reconnected { worker: ServerId, process: WorkerProcessHistory },
    /// A native worker claims to be running an attempt that is not currently assigned to it. The node must call
    /// [`Farm::resolve_claim`] immediately.
    Claim { worker: WorkerKey, attempt: Attempt },
    /// A call has ended.
    CallEnded {
        call: JobId,
        /// The worker that served the call.
        worker: ServerId,
        outcome: Outcome,
    },
    /// The worker serving a call was lost. The call may have been executed.
    CallLost {
        call: JobId,
        /// Why the worker was lost, in one sentence.
        reason: String,
    },
    /// Console output from a job or call, which the node forwards to the clients following it.
    Output(LinkId, JobOutput),
}

impl FarmNotice {
    /// Reports an attempt that was lost through no fault of its job.
    fn preempted(attempt: Attempt, worker: ServerId, reason: String) -> FarmNotice {
        FarmNotice::Lost { attempt, worker, reason, loss: AttemptLoss::Preempted }
    }
}
