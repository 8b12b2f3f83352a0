//! Slot lending: a master runs its waiting jobs on free slots of other masters' workers.
//!
//! ```text
//!        as borrower                                         as lender
//!   a job has waited 25 ms ── WANT ────────────────────> records the slot request
//!                                                           │ a slot is free, and no local job needs it
//!   starts an attempt <─────────────────────────── OFFER ───┘
//!        └── RUN, or returns the slot at once ─────────> assigns the job to its worker, as a guest
//!   records the result <──────────── ENDED, and perhaps the next offer
//! ```
//!
//! The worker stays with the lender, and takes assignments only from it. As a result, a slot serves one master at a
//! time, a worker is never oversubscribed, and the lender decides afresh each time a slot becomes free. The job stays
//! in the borrower's queue. Whole workers are lent by the module `whole`.
//!
//! A *partner* is the master at the other end of a link. A *guest* is a partner's attempt running on a local worker. A
//! *neighbour* is a partner from another cluster, identified only by a token (see [`NeighbourGrant`]).
//!
//! # Rules
//!
//! - **The lender comes first.** The node gives free slots to its own jobs before it calls [`SlotLoans::lend`]. If one
//!   of its jobs has waited for the grace period, the youngest guest that blocks it is preempted.
//! - **A neighbour gets no job that must stay in the lab.** [`SlotLoans::may_run_at`] decides that for every way in
//!   which a job reaches a lender. A lender never passes a guest on.
//! - **Borrowers share equally.** A free slot goes to the borrower with the fewest slots. Ties go to the one that has
//!   lent the most.
//! - **Offers are specific to resource needs.** A job with needs uses only an offer made for exactly those needs. If it
//!   fits on no worker now, other guests leave capacity for it on one.
//! - **Nobody polls.** A lender remembers a borrower's request for slots (its *want*) until the borrower changes it.
//! - **A broken link loses nothing.** Guests keep running and results are kept. On the next link the lender lists the
//!   attempts that it has, and the borrower requeues the rest. If the link stays down for the timeout, both abandon the
//!   attempts, which do not count against the job. In a lab, both wait longer for older attempts.
//! - **A clean restart is like a broken link.** A lender persists its guests when it stops.
//!
//! # What the node must do
//!
//! [`SlotLoans`] has no access to the queue or the farm. Each time the node has assigned its own jobs, it must
//! therefore take these steps and then execute the effects:
//!
//! 1. Start a job on each slot from [`SlotLoans::next_offer`], or decline the slot.
//! 2. When [`SlotLoans`] asks for them, report the waiting jobs with [`SlotLoans::set_waiting_jobs`], and the potential
//!    lenders with [`SlotLoans::ask_candidates`].
//! 3. Call [`SlotLoans::preempt_blocking_guest`] to stop guests that delay local jobs, and [`SlotLoans::lend`] to offer
//!    free slots.
//! 4. Finally, call [`SlotLoans::flush`].

mod borrower;
mod config;
mod credit;
mod lender;
mod links;
mod loan_table;
mod refusals;
mod shortage;
mod state_machine;
#[cfg(test)]
mod tests;

pub use borrower::{OfferedPython, SlotOffer};
pub use config::{LendingRule, NeighbourConfig, NeighbourGrant, SlotConfig, SlotPolicy};
pub use credit::CreditAccount;
pub use lender::{GuestOrigin, GuestRun, SpareWorker};
pub use links::{FileRoute, KnownPeerInfo, LenderCandidate};
use mutirao_state_machine::attempts::AttemptLoss;
use mutirao_state_machine::{LinkId, Outcome};
use mutirao_wire::cause::Cause;
use mutirao_wire::facts::Facts;
use mutirao_wire::setup::NeighbourOrigin;
use mutirao_wire::slots::QualifiedMethod;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, EventKind, JobOrder, JobOutput, LoanId, Needs, OutputTaken, ServerId};
pub use state_machine::SlotLoans;

/// Describes a ready queue: waiting jobs that have the same method and needs, and may use the same workers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReadyQueueInfo {
    pub method: QualifiedMethod,
    /// Identifies the ready queue for as long as it has jobs.
    pub number: u32,
    /// Whether the jobs may run only on this master's workers.
    pub is_local: bool,
    /// Whether the jobs must not go to a neighbour.
    pub is_lab_only: bool,
    pub needs: Needs,
}

/// The jobs of a ready queue for which this master has no free slot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WaitingJobs {
    pub ready_queue: ReadyQueueInfo,
    /// The number of jobs that could start now, at least 1.
    pub count: u64,
    /// When the oldest job started waiting.
    pub since: Time,
    /// Whether the jobs are unlikely to start soon on this master, because their service has been slow here or no local
    /// worker can run them.
    pub is_slow: bool,
    /// Whether one of this master's workers can run the jobs once it is free.
    pub can_run_locally: bool,
    /// The workers among [`SlotLoans::offered_workers`] that must not get these jobs.
    pub except: Vec<ServerId>,
    /// The user who submitted the jobs. `None` outside a lab.
    pub user: Option<mutirao_wire::slots::UserShare>,
}

/// Notices from [`SlotLoans`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SlotNotice {
    /// Reserve capacity for `jobs` jobs on a local worker, because those slots have been offered to borrowers. `needs`
    /// lists the requirements of the jobs that have any. Replaces the worker's previous reservation.
    Reserve { worker: ServerId, jobs: u32, needs: Vec<Needs> },
    /// Assign a guest to a local worker. If that is impossible, call [`SlotLoans::guest_lost`].
    Start { worker: ServerId, order: JobOrder, needs: Needs, is_alone: bool, sender: GuestOrigin },
    /// Send a borrower's job ahead to a local worker. If that is impossible, report it as returned with
    /// [`SlotLoans::on_guest_report`].
    Successor { worker: ServerId, order: JobOrder, needs: Needs, series: u64, sender: GuestOrigin },
    /// Add a guest to a series, or recall a borrower's successor.
    SeriesStep { worker: ServerId, attempt: Attempt, step: mutirao_wire::series::SeriesStep, series: u64 },
    /// A lender's worker has reported this about one of this master's attempts.
    SlotReport { worker: ServerId, attempt: Attempt, report: mutirao_wire::series::SlotReport },
    /// Stop a guest. Its slot becomes free immediately.
    Stop { worker: ServerId, attempt: Attempt, reason: String },
    /// Acknowledge to a local worker how much of a guest's output was received.
    OutputAck { worker: ServerId, taken: OutputTaken },
    /// Tell a local worker that the resource limits of one of its guests have been increased.
    RaiseLimits { worker: ServerId, limits: mutirao_wire::schedule::AttemptLimits },
    /// A lender is running an attempt that this master is not tracking. Respond immediately with
    /// [`SlotLoans::resolve_claim`].
    Claim { lender: ServerId, worker: ServerId, name: String, attempt: Attempt },
    /// An attempt on a borrowed slot has finished. `neighbour` is this cluster's name for the lender, if the lender is
    /// a neighbour.
    Finished { worker: ServerId, attempt: Attempt, outcome: Outcome, neighbour: Option<NeighbourOrigin> },
    /// A lender's worker cannot run an attempt, because it lacks something that the job requires.
    Unfit { worker: ServerId, attempt: Attempt, cause: Cause, detail: String },
    /// A lender has abandoned an attempt that this master is not tracking, perhaps because of a restart.
    Abandoned { worker: ServerId, attempt: Attempt },
    /// A loan has begun or ended. The node publishes the event.
    Changed { kind: EventKind, worker: ServerId, loan: LoanId, detail: String, facts: Box<Facts> },
    /// An attempt on a borrowed slot has ended without a result.
    Lost { attempt: Attempt, reason: String, loss: AttemptLoss },
    /// Output from an attempt on a borrowed slot. Acknowledge it with TAKEN on this link.
    Output(LinkId, JobOutput),
    /// A progress report from an attempt on a borrowed slot.
    Progress(mutirao_wire::AttemptProgress),
    /// A neighbour's job has ended on a local worker.
    GuestEnded(GuestRun),
    /// A neighbour has connected to this master, or has disconnected for the reason in `gone`.
    InboundNeighbour { id: ServerId, name: String, gone: Option<String> },
    /// Reports the name of another master's worker.
    WorkerName { worker: ServerId, name: String },
}
