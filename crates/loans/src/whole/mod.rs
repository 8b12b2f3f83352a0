//! Loans of whole workers: a master whose queue overflows borrows workers from its peers and later sends them back.
//! Only the state machine of these loans belongs here.
//!
//! ```text
//!        as borrower A                                            as lender B
//!   saturated ──> starts a round ── RequestWorkers ───────────> decides ── Reserve, Propose
//!                    │   5 s, then the next peer                          │ agreed, or 1 s
//!            promised <───────────────────────── Answer accepted ─────────┤
//!                    │ 10 s: did not arrive                               └ MoveWorker
//!   worker arrives > active ── Renew at a third of the lease ─> restarts the lease
//!                    │                                                    │
//!   idle, recalled ──┤ Release: finish, then grace, then Stop             ├ saturated ── Recall
//!   lease expired ───┘ NotifyReturned                                     ├ not arrived, lease expired, borrower TIMEOUT
//!   worker leaves                                                         └ worker returns: the loan ends immediately
//! ```
//!
//! Every master can both borrow and lend, so one state machine, [`WorkerLoans`], plays both roles. A worker's own
//! master is its *home master* or *owner*. The state machine has no access to links, the registry or the farm: the node
//! supplies the inputs and executes the [`LoanEffect`]s in order.
//!
//! A *native* master or worker runs this program and supports leases and epochs. A *third-party* one runs another
//! program and supports neither.
//!
//! # Rules
//!
//! - **Only the lender decides where its worker moves.** Each move command, and each return home, has its own
//!   [`Epoch`]. The epoch's counter is `boot << 24 | n`. The boot number is incremented and persisted at startup,
//!   before anything is sent, so no epoch is reused and no command needs its own disk write.
//! - **A borrower may only send a borrowed worker home.** That command carries the epoch and the
//!   [`NativeMove::loan_id`](mutirao_wire::NativeMove) of the loan that it ends. The lender then welcomes the worker
//!   with a new epoch ([`LoanNotice::AtHome`]), which supersedes any older command that arrives late.
//! - **A borrower stops using a worker before the lender expects it to.** The borrower measures the lease from when it
//!   *sent* the request or renewal, the worker from when it *asked* the borrower for the lease terms, and the lender
//!   from when it *answered*. The lender also adds a margin of 5% for clock drift. The worker takes its lease from the
//!   borrower's welcome, not from the move command.
//! - **Every loan ends.** The lender ends it at once, without asking the group, when the worker returns or does not
//!   arrive, when the lease runs out, or when the borrower dies. The ledger is corrected later
//!   ([`WorkerLoans::reconcile_with_ledger`]).
//! - **Third-party masters do not renew leases.** Their heartbeats renew the loan ([`WorkerLoans::peer_alive`]). If no
//!   heartbeats arrive and the worker is third-party, the loan is open-ended but ends after [`UNMONITORED_LOAN_LIMIT`].
//!
//! # What the worker must do
//!
//! The model check assumes this behaviour:
//!
//! - The worker obeys a move command from its home master, or one that announces its adoption, if the epoch is higher
//!   than any it has seen.
//! - While lent, the worker obeys a [`MoveKind::Return`](mutirao_wire::MoveKind::Return) from its borrower if the epoch
//!   is at least the highest it has seen and the command names its current loan. As an orphan, it obeys a return that
//!   names no loan. It then connects to the home address it already knows, and does not record the epoch, which only
//!   its home master may raise. It ignores all other commands.
//! - The worker may finish its running jobs before it follows a move command. A command with a higher epoch that
//!   arrives meanwhile supersedes it: a worker at home that is told to return stays there.
//! - The worker records the epoch in its home master's welcome, which arrives before the first job. It ignores the
//!   owner, home address and epoch in a borrower's welcome.
//! - The worker measures a welcome's `LEASE_MS` from when it sent its request, and returns home when the lease expires
//!   or the borrower is lost. If the move command marks the borrower as third-party, the worker leaves after
//!   [`third_party_loan_limit`] regardless.
//!
//! The ledger ignores the `LEND` record of a loan that has already ended. A late proposal can produce one.
//!
//! # Timing
//!
//! The node calls [`WorkerLoans::needs_round`] after each input.

mod address;
mod borrower;
mod config;
mod context;
mod deadlines;
mod lender;
#[cfg(test)]
mod model;
mod state_machine;
#[cfg(test)]
mod tests;
mod views;

use std::net::IpAddr;
use std::time::Duration;

pub use address::borrower_address;
pub use config::{Lend, LoanConfig};
pub use lender::{LendRefusal, RecallRefusal, WorkerOffer};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::LoanPeer;
use mutirao_wire::facts::Facts;
use mutirao_wire::slots::LoanSide;
use mutirao_wire::{
    Address, Epoch, EventKind, LoanAction, LoanId, LoanRecord, LoanRequest, Release, ReleaseAnswer, RequestId,
    Returned, ServerId, ServiceName, WorkerMove,
};
pub use state_machine::{LoanCounts, WorkerLoans};

/// How long a lender waits for its group to agree on a loan. After that it lends on its own authority.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay before a proposal that the group did not agree on is repeated.
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of outstanding proposals to the group.
const MAX_PROPOSED: usize = 64;

/// Maximum number of ended loans waiting to be recorded in the ledger. [`WorkerLoans::reconcile_with_ledger`]
/// rediscovers any that are dropped.
const MAX_UNRECORDED: usize = 4096;

/// Maximum number of loan requests awaiting the group's agreement. Each also reserves at least one worker.
const MAX_PENDING_GRANTS: usize = 256;

/// Maximum number of borrowers in cooldown. A borrower evicted from the table may borrow again slightly early.
const MAX_COOLDOWNS: usize = 1024;

/// Maximum number of `COMMAND_RELEASE`s for which a `RELEASE_COMPLETED` is pending. Any further ones get no such
/// report, which is harmless because the borrower sees its workers leave.
const MAX_RELEASES: usize = 256;

/// Maximum number of concurrent loans in each direction, equal to a farm's worker limit.
const MAX_LOANS: usize = mutirao_state_machine::MAX_WORKERS;

/// Maximum number of ended loans kept for display.
const MAX_SHOWN_ENDED: usize = 64;

/// Maximum number of peers that are asked in one round. If there are more, the next round begins with those that were
/// not asked.
const MAX_ROUND: usize = 16;

/// Maximum number of workers that lenders have promised but that have not arrived yet.
const MAX_PROMISED: usize = 256;

/// Maximum number of services listed in [`Saturation::needs`] and in a loan request. Those with the most waiting jobs
/// take priority.
pub const MAX_NEEDS: usize = 256;

/// The only service that third-party classroom workers and masters support.
pub const THIRD_PARTY_SERVICE: &str = "query";

/// The maximum duration of a loan to a third-party master from which no heartbeats arrive. Otherwise the loan would
/// last forever if the worker never returned.
pub(crate) const UNMONITORED_LOAN_LIMIT: Duration = Duration::from_secs(3600);

/// The maximum duration of a native worker's loan to a third-party master. A limit is needed because such a master has
/// no leases, may forget who owns the worker, and does not report when the worker leaves. The master can ask again if
/// it still needs workers.
const THIRD_PARTY_LOAN_LIMIT: Duration = Duration::from_secs(600);

/// The maximum duration of a native worker's loan to a third-party master, given the lease duration.
pub fn third_party_loan_limit(lease: Duration) -> Duration {
    lease.max(THIRD_PARTY_LOAN_LIMIT)
}

/// A loan of a whole worker, as counted for the lending credit.
#[derive(Clone, Copy, Debug)]
pub struct WholeLoan<'a> {
    /// Whether this master is the lender or the borrower.
    pub side: LoanSide,
    pub worker: &'a ServerId,
    /// The other master's id and name.
    pub partner: (&'a ServerId, &'a str),
}

/// This master's identity, as sent to other masters.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LocalMasterInfo {
    pub server_id: ServerId,
    pub name: String,
    pub group: String,
    /// The advertised address.
    pub address: Address,
}

/// Identifies a request to another master. Tokens are never reused. The node reports exactly one result for each,
/// unless [`LoanNotice::CancelRequest`] cancels it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LoanRequestToken(pub u64);

/// Identifies a proposal to the group. Ids are never reused. The node reports one result for each with
/// [`WorkerLoans::on_proposal_result`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProposalId(pub u64);

/// Why the group has not agreed on a proposal. Each variant holds a one-sentence explanation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ProposalFailure {
    /// The group will never agree: there is none, or the proposal was not sent.
    Never(String),
    /// The group may still agree: the leader is gone, or has not answered.
    Unknown(String),
}

/// The waiting jobs of one service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ServiceDemand {
    pub service: ServiceName,
    /// The number of waiting jobs, at least 1.
    pub waiting: u64,
    /// Whether one of this master's own workers is connected, offers the service and accepts jobs. If not, borrowed
    /// workers that offer the service are kept.
    pub has_local_worker: bool,
}

/// The load of this master's queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Saturation {
    /// Whether the number of pending jobs exceeded `capacity` for the duration `hold`, and has not stayed below
    /// `release` for that long since.
    pub saturated: bool,
    /// Whether the queue is unsaturated with fewer than `release` jobs pending, so that unneeded borrowed workers are
    /// returned.
    pub released: bool,
    /// Whether the queue is unsaturated, but borrowed workers have left behind jobs that no local worker can run.
    /// `needs` then lists only those jobs.
    pub has_stranded_jobs: bool,
    pub pending: u64,
    /// The queue becomes saturated above this number of pending jobs.
    pub capacity: u64,
    /// The saturation ends below this number of pending jobs.
    pub release: u64,
    /// How long the pending count must stay above `capacity`, or below `release`, for the state to change.
    pub hold: Duration,
    /// The number of this master's own workers that are connected and healthy.
    pub workers: u64,
    /// The pending jobs of each service, sorted by name, at most [`MAX_NEEDS`] services. Empty if this master neither
    /// borrows workers nor needs to.
    pub needs: Vec<ServiceDemand>,
    /// The borrowed workers that have stopped asking for work, and so provide no capacity.
    pub absent: Vec<ServerId>,
}

impl Saturation {
    /// Whether `other` is equal apart from the number of pending jobs and their services.
    pub fn differs_only_in_jobs(&self, other: &Saturation) -> bool {
        let key = |one: &Saturation| (one.saturated, one.released, one.capacity, one.release, one.hold, one.workers);
        key(self) == key(other)
    }
}

/// One of this master's own connected workers, as a candidate for lending.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LendCandidate {
    pub worker: ServerId,
    /// Whether the worker supports epochs and leases.
    pub native: bool,
    /// Whether the worker runs nothing and is not reserved.
    pub idle: bool,
    /// Whether the worker is reserved for another master and gets no new jobs.
    pub promised: bool,
    pub quarantined: bool,
    /// Whether the worker has stopped accepting jobs.
    pub draining: bool,
    pub services: Vec<ServiceName>,
    /// How many times the worker has been adopted by a new home master, according to the ledger.
    pub generation: u64,
    /// The remote address of the worker's connection, which is included in an offer.
    pub address: Option<Address>,
}

/// A worker of another master that has registered here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ArrivingWorker {
    pub worker: ServerId,
    /// The worker's home master, as the worker reports it.
    pub owner: Option<ServerId>,
    /// The known peer that `owner` refers to. `None` if no peer matches or the match is ambiguous.
    pub lender: Option<LoanParty>,
    /// The home master's address, as the worker reports it.
    pub home: Option<Address>,
    /// The worker's loan. Only native workers of native lenders name one.
    pub loan_id: Option<LoanId>,
    /// The highest epoch that the worker has seen.
    pub epoch: Option<Epoch>,
    pub native: bool,
    pub services: Vec<ServiceName>,
}

/// A request for workers from another master, with what is known about that master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IncomingLoanRequest {
    /// Where to send the answer. The reply's `id` is the `request_id`.
    pub reply: Reply,
    /// The address that the request came from.
    pub from: IpAddr,
    pub request: LoanRequest,
    /// The requesting peer: the one authenticated on the link, or the one that `master_id` names if the link comes from
    /// an address known for that peer. An unknown native master is treated as third-party, because its renewals could
    /// not be verified.
    pub known: Option<LoanPeer>,
    /// Addresses of configured peers and members. If the request names a host, that host must be the connection's or
    /// one of these.
    pub trusted: Vec<Address>,
    /// This master's own connected workers.
    pub candidates: Vec<LendCandidate>,
}

/// A master to send a message to. The node uses the native link to `peer`, or else connects to `address`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LoanParty {
    pub peer: ServerId,
    /// The master's address, if known. Only members, configured peers and senders of requests have one.
    pub address: Option<Address>,
}

type LoanEffect = mutirao_state_machine::Effect<LoanNotice>;

/// Notices from [`WorkerLoans`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoanNotice {
    /// Ask this master for workers. The result comes as [`WorkerLoans::on_loan_answer`] or [`WorkerLoans::on_failed`],
    /// unless [`LoanNotice::CancelRequest`] cancels it.
    RequestWorkers {
        token: LoanRequestToken,
        to: LoanParty,
        /// The native link to the master, if one is open.
        link: Option<LinkId>,
        /// A UUID that identifies the request.
        request_id: RequestId,
        request: LoanRequest,
    },
    /// Send a renewal to a lender, or a recall to a borrower. The result comes as [`WorkerLoans::on_action_done`] or
    /// [`WorkerLoans::on_failed`], unless [`LoanNotice::CancelRequest`] cancels it.
    SendAction {
        token: LoanRequestToken,
        to: LoanParty,
        /// A UUID that identifies the request.
        request_id: RequestId,
        action: LoanAction,
    },
    /// Send `COMMAND_RELEASE` to a lender. The result comes as [`WorkerLoans::on_release_answer`] or
    /// [`WorkerLoans::on_failed`], unless [`LoanNotice::CancelRequest`] cancels it.
    SendRelease { token: LoanRequestToken, to: LoanParty, release: Release },
    /// Cancel a request: its answer is not needed any more. Close the connection if it was opened for this request.
    CancelRequest { token: LoanRequestToken },
    /// Send `notify_worker_returned`. No answer is expected.
    NotifyReturned {
        to: LoanParty,
        /// A UUID for third-party masters, which expect one, or the loan id for native masters.
        request_id: Option<RequestId>,
        returned: Returned,
    },
    /// Send `RELEASE_COMPLETED` on `link`. If the link is gone, send it to the peer `to`, if that is known. Each worker
    /// of a `COMMAND_RELEASE` is reported in exactly one of these.
    ReleaseCompleted {
        link: LinkId,
        /// The self-reported id of the master that returned the workers.
        to: Option<ServerId>,
        answer: ReleaseAnswer,
    },
    /// Ask the group to agree on this record. The result comes as [`WorkerLoans::on_proposal_result`]; without a group
    /// it is an immediate error.
    Propose { proposal: ProposalId, record: LoanRecord },
    /// Reserve this worker: give it no new jobs.
    Reserve { worker: ServerId },
    /// Cancel the reservation of this worker.
    Unreserve { worker: ServerId },
    /// Move this worker to another master. The farm sends the command now, or in response to the worker's next ALIVE.
    MoveWorker { worker: ServerId, order: WorkerMove },
    /// Cancel this worker's last move command. If the worker is still connected, send it a
    /// [`MoveKind::Redirect`](mutirao_wire::MoveKind) with this epoch and no target, so that it stays even if it has
    /// read the command and is finishing its jobs. Otherwise do nothing.
    CancelMove {
        worker: ServerId,
        /// An epoch higher than that of the cancelled command.
        epoch: Epoch,
        /// A one-sentence explanation.
        reason: String,
    },
    /// The worker has registered with its home master: include this epoch in the answer to the registration (the
    /// *welcome*). A [`LoanNotice::MoveWorker`] may follow immediately.
    AtHome {
        worker: ServerId,
        /// An epoch higher than all earlier ones.
        epoch: Epoch,
    },
    /// Give this borrowed worker no new jobs. Send it home with `order` once its jobs finish or the order's grace
    /// period expires.
    Release { worker: ServerId, order: WorkerMove },
    /// Stop using this borrowed worker immediately and requeue its jobs, whether or not it is still connected.
    Stop {
        worker: ServerId,
        /// A one-sentence explanation.
        reason: String,
    },
    /// A loan has changed. The node appends the worker counts to `detail`, and publishes the event.
    Changed {
        kind: EventKind,
        /// The worker concerned, if any.
        worker: Option<ServerId>,
        /// The other master, if any.
        peer: Option<ServerId>,
        /// The loan that begins or ends, if any.
        loan: Option<LoanId>,
        /// A one-sentence description of the change.
        detail: String,
        /// The values that `detail` mentions, as structured fields of the event.
        facts: Box<Facts>,
    },
    /// Log a message between masters, in the log that the course requires.
    Trace {
        /// Whether this master sent the message. If false, it received it.
        out: bool,
        /// The message type, as in protocol 2026/1.
        kind: &'static str,
        request_id: Option<RequestId>,
        /// The other master.
        peer: String,
    },
}

impl LoanParty {
    /// The peer as the other party of a loan.
    fn from_peer(peer: &LoanPeer) -> LoanParty {
        LoanParty { peer: peer.peer.clone(), address: Some(peer.address.clone()) }
    }
}
