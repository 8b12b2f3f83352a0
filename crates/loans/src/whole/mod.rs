//! Loans of whole workers: a master whose queue overflows borrows workers from its neighbours and later sends them
//! back. Only the state machine of these loans belongs here.
//!
//! ```text
//!        as borrower A                                            as owner B
//!   load ──> wants neighbours ── Ask ─────────────────────────> asked ── decide ── Reserve, Propose
//!                    │   5 s, then the next                               │ agreed, or 1 s
//!            promised <───────────────────────── Answer accepted ─────────┤
//!                    │ 10 s: did not arrive                               └ Order: the worker goes
//!   came ────────> active ── Renew at a third of the lease ───> renew: the lease starts again
//!                    │                                                    │
//!   load, recalled ──┤ Release: finish, then grace, then Stop             ├ saturated ── Recall
//!   lease over ──────┘ Notify                                             ├ not arrived, lease over, borrower TIMEOUT
//!   gone                                                                  └ home: the loan is over at once
//! ```
//!
//! A master is both borrower and owner, so one state machine, [`Loans`], plays both roles. It knows nothing of links,
//! the registry or the farm: the node passes in facts and carries out the [`Effect`]s in order.
//!
//! A *native* master or worker runs this program and knows leases and epochs. A *stranger* is a master that runs
//! another program and knows neither. A *foreign* worker runs another program, too.
//!
//! # Rules
//!
//! - **Only the owner gives orders about its worker.** Each order, and each return home, has its own [`Epoch`]. The
//!   epoch's counter is `boot << 24 | n`. The boot number is advanced durably at each start, before anything is sent,
//!   so no epoch is used twice and no order needs a write of its own.
//! - **A borrower may only send a guest home.** That order carries the epoch of the loan that it ends and its
//!   [`NativeMove::loan_id`](mutirao_wire::NativeMove). The owner then welcomes the worker with a new epoch
//!   ([`Notice::AtHome`]), which outranks any older order that arrives late.
//! - **The user of a worker stops before its owner expects it to.** The borrower counts the lease from when it *sent*
//!   the request or renewal, the worker from when it *asked* the borrower for its terms, and the owner from when it
//!   *answered*. The owner also adds a margin of a twentieth, because clocks run at different speeds. The worker takes
//!   its lease from the borrower's welcome, not from the order that sent it there.
//! - **Every loan ends.** The owner ends it at once, without asking the group, when the worker returns or does not
//!   arrive, when the lease runs out, or when the borrower dies. The ledger is corrected later ([`Loans::in_ledger`]).
//! - **Strangers do not renew leases.** Their heartbeats renew the loan ([`Loans::peer_alive`]). If no heartbeats
//!   arrive and the worker is foreign, the loan is open-ended but ends after [`UNHEARD_FOR`].
//!
//! # What the worker must do
//!
//! The model check assumes this behaviour:
//!
//! - It obeys an order from its owner, or one that announces its adoption, if the epoch is higher than the highest that
//!   it has seen.
//! - As a guest, it obeys a [`MoveKind::Return`](mutirao_wire::MoveKind::Return) from its borrower if the epoch is not
//!   lower than the highest that it has seen and the order names its current loan. As an orphan, it obeys a return that
//!   names no loan. It then goes to the home address that it already knows, and does not record the epoch, because only
//!   the owner may raise it. It obeys nothing else.
//! - It may finish its running jobs before it follows an order. If a higher order arrives meanwhile, only the higher
//!   one counts: a worker at home that is told to return stays there.
//! - It records the epoch of a welcome at home, which arrives before the first job. It ignores what a borrower's
//!   welcome says about its owner, home and epoch.
//! - It counts `LEASE_MS` of a welcome from when it asked, and goes home when that time is over or the borrower is
//!   lost. If its order says that the borrower is a stranger, it leaves after the longest stay ([`longest_stay`]),
//!   whatever the stranger says.
//!
//! The ledger ignores the `LEND` record of a loan that has already ended. A late proposal can produce one.
//!
//! # Timing
//!
//! The node calls [`Loans::wants_neighbours`] after each input.

mod address;
mod agenda;
mod borrower;
mod config;
mod context;
#[cfg(test)]
mod model;
mod owner;
mod show;
mod state_machine;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

pub use address::of_borrower;
pub use config::{Lend, LoanConfig};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::Neighbour;
use mutirao_wire::slots::Side;
use mutirao_wire::{
    Address, Epoch, EventKind, LoanAction, LoanId, LoanRecord, LoanRequest, Release, ReleaseAnswer, RequestId,
    Returned, ServerId, ServiceName, WorkerMove,
};
pub use owner::Offer;
pub use state_machine::{Counts, Loans};

/// How long an owner waits for its group to agree on a loan. After that it lends on its own authority.
const AGREE_WITHIN: Duration = Duration::from_secs(1);

/// Pause before a proposal that the group did not agree on is repeated.
const PROPOSE_AGAIN: Duration = Duration::from_secs(5);

/// Maximum number of records that are proposed to the group at a time.
const MAX_PROPOSED: usize = 64;

/// Maximum number of ended loans that wait to be recorded in the ledger. [`Loans::in_ledger`] finds any others again.
const MAX_UNRECORDED: usize = 4096;

/// Maximum number of requests for workers that wait for the group's agreement. Each also reserves at least one worker.
const MAX_DEALS: usize = 256;

/// Maximum number of borrowers that are cooling down. If one is dropped from the table, it may borrow again a little
/// early.
const MAX_COOLING: usize = 1024;

/// Maximum number of `COMMAND_RELEASE`s whose completion is reported. Later ones are not reported; the borrower sees
/// its workers leave anyway.
const MAX_RELEASES: usize = 256;

/// Maximum number of workers that are lent at a time, and of those that are borrowed: as many as a farm can hold.
const MAX_LOANS: usize = mutirao_state_machine::MAX_WORKERS;

/// Maximum number of ended loans that are still shown.
const MAX_SHOWN_ENDED: usize = 64;

/// Maximum number of neighbours that are asked in one round. If there are more, the next round begins with those that
/// were not asked.
const MAX_ROUND: usize = 16;

/// Maximum number of workers that all other masters together may have promised to this master at a time.
const MAX_PROMISED: usize = 256;

/// Maximum number of services that [`Saturation::needs`] and a request for workers name. If there are more, those with
/// the most waiting jobs.
pub const MAX_NEEDS: usize = 256;

/// The only service of the classroom's programs, both workers and masters.
pub const FOREIGN_SERVICE: &str = "query";

/// A loan to a stranger whose heartbeats are not heard ends after this time. Otherwise it would last forever if the
/// worker never came home.
pub(crate) const UNHEARD_FOR: Duration = Duration::from_secs(3600);

/// The longest stay of a native worker at a stranger. A stranger knows no leases, may forget who owns the worker, and
/// does not report when the worker leaves. If it still needs help, it can ask again.
const STRANGER_STAY: Duration = Duration::from_secs(600);

/// The longest stay of a native worker at a stranger, if leases last `lease`.
pub fn longest_stay(lease: Duration) -> Duration {
    lease.max(STRANGER_STAY)
}

/// A worker that works for another master than its owner.
#[derive(Clone, Copy, Debug)]
pub struct WholeLoan<'a> {
    /// The side of this master.
    pub side: Side,
    pub worker: &'a ServerId,
    /// The other master, and its name.
    pub partner: (&'a ServerId, &'a str),
}

/// What others are told about this master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LocalMaster {
    pub server_id: ServerId,
    pub name: String,
    pub group: String,
    /// The address that it gives to others.
    pub address: Address,
}

/// Identifies a request to another master. Tokens are never reused. The node reports exactly one result for each,
/// unless [`Notice::Drop`] cancels it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(pub u64);

/// Identifies a proposal to the group. Proposals are never reused. The node reports one result for each with
/// [`Loans::agreed`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Proposal(pub u64);

/// Why the group has not agreed on a proposal, as one sentence.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Unagreed {
    /// It never will: there is no group, or the proposal was not sent.
    Never(String),
    /// It may still agree: the leader is gone, or has not answered.
    Unknown(String),
}

/// The waiting jobs of one service.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Need {
    pub service: ServiceName,
    /// How many jobs: at least 1.
    pub waiting: u64,
    /// One of this master's workers is here, offers the service and takes jobs. If false, guests that offer the service
    /// are kept.
    pub own: bool,
}

/// The load of this master's queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub struct Saturation {
    /// More jobs than `capacity` were pending for the hold time, and the number has not stayed below `release` since.
    pub saturated: bool,
    /// The queue is not saturated, and fewer jobs than `release` are pending: guests that are not needed go home.
    pub released: bool,
    /// The queue is not saturated, but borrowed workers have left jobs behind that no own worker can run. `needs` has
    /// only these.
    pub has_leftovers: bool,
    pub pending: u64,
    /// The queue becomes saturated above this number of pending jobs.
    pub capacity: u64,
    /// The saturation ends below this number of pending jobs.
    pub release: u64,
    /// How long the number must stay above `capacity`, or below `release`.
    pub hold: Duration,
    /// This master's workers that are here and healthy.
    pub workers: u64,
    /// The pending jobs of each service, sorted by name, at most [`MAX_NEEDS`] services. Empty if this master neither
    /// borrows workers nor needs to.
    pub needs: Vec<Need>,
    /// The guests that have stopped asking for work. They help with no job.
    pub absent: Vec<ServerId>,
}

impl Saturation {
    /// Whether `other` differs in nothing but the number of pending jobs and their services.
    pub fn differs_only_in_jobs(&self, other: &Saturation) -> bool {
        let turns = |one: &Saturation| (one.saturated, one.released, one.capacity, one.release, one.hold, one.workers);
        turns(self) == turns(other)
    }
}

/// A worker of this master that is here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Candidate {
    pub worker: ServerId,
    /// It knows epochs and leases.
    pub native: bool,
    /// It runs nothing and is not reserved.
    pub idle: bool,
    /// It is reserved for another master and gets no new jobs.
    pub promised: bool,
    pub quarantined: bool,
    /// It takes no new jobs.
    pub draining: bool,
    /// The services that it offers.
    pub services: Vec<ServiceName>,
    /// How often it was adopted, according to the ledger.
    pub generation: u64,
    /// Where its connection comes from, for the details of an offer.
    pub address: Option<Address>,
}

/// A worker of another master that has registered here.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Guest {
    pub worker: ServerId,
    /// Its owner, as the worker says.
    pub owner: Option<ServerId>,
    /// The known peer that `owner` refers to. `None`: it refers to no peer, or it is unclear to which.
    pub lender: Option<Party>,
    /// Its owner's address, as the worker says.
    pub home: Option<Address>,
    /// Its loan. Only native workers of native owners name one.
    pub loan_id: Option<LoanId>,
    /// The highest epoch that it has seen.
    pub epoch: Option<Epoch>,
    pub native: bool,
    /// The services that it offers.
    pub services: Vec<ServiceName>,
}

/// A request for workers from another master, with what is known about that master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Asked {
    /// Where to send the answer. The reply's `id` is the `request_id`.
    pub reply: Reply,
    /// The address that the request came from.
    pub from: IpAddr,
    pub request: LoanRequest,
    /// The peer that asks: the one authenticated on the link, or the one that `master_id` names if the link's address
    /// is where that peer is called or heard from. A native master that is unknown here is treated as a stranger,
    /// because nobody could tell whose renewals to believe.
    pub known: Option<Neighbour>,
    /// Addresses of configured peers and members. If the request names a host, that host must be the connection's or
    /// one of these.
    pub trusted: Vec<Address>,
    /// All workers of this master that are here.
    pub candidates: Vec<Candidate>,
}

/// A master to send a message to. The node uses the native link to `peer`, or else connects to `address`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Party {
    pub peer: ServerId,
    /// Its address, if known. Only members, configured peers and senders of requests have one.
    pub address: Option<Address>,
}

type Effect = mutirao_state_machine::Effect<Notice>;

/// What [`Loans`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// Ask this master for workers. The result comes as [`Loans::answered`] or [`Loans::failed`], unless
    /// [`Notice::Drop`] cancels it.
    Ask {
        token: Token,
        to: Party,
        /// The native link to the master, if one is open.
        link: Option<LinkId>,
        /// A uuid.
        request_id: RequestId,
        request: LoanRequest,
    },
    /// Send a renewal to an owner, or a recall to a borrower. The result comes as [`Loans::done_by`] or
    /// [`Loans::failed`], unless [`Notice::Drop`] cancels it.
    Act {
        token: Token,
        to: Party,
        /// A uuid.
        request_id: RequestId,
        action: LoanAction,
    },
    /// Send `COMMAND_RELEASE` to an owner. The result comes as [`Loans::release_answered`] or [`Loans::failed`], unless
    /// [`Notice::Drop`] cancels it.
    GiveBack { token: Token, to: Party, release: Release },
    /// Cancel a request: its answer is not needed any more. Close the connection if it was opened for this request.
    Drop { token: Token },
    /// Send `notify_worker_returned`. No answer is expected.
    Notify {
        to: Party,
        /// For strangers a uuid, which they expect. For native masters the id of the loan.
        request_id: Option<RequestId>,
        returned: Returned,
    },
    /// Send `RELEASE_COMPLETED` on `link`. If the link is gone, send it to the peer `to`, if that is known. Each worker
    /// of a `COMMAND_RELEASE` is reported in exactly one of these.
    Completed {
        link: LinkId,
        /// The master that gave the workers back, as it names itself.
        to: Option<ServerId>,
        answer: ReleaseAnswer,
    },
    /// Ask the group to agree on this record. The result comes as [`Loans::agreed`]; without a group it is an immediate
    /// error.
    Propose { proposal: Proposal, record: LoanRecord },
    /// Reserve this worker: give it no new jobs.
    Reserve { worker: ServerId },
    /// Cancel the reservation of this worker.
    Free { worker: ServerId },
    /// Order this worker to move to another master. The farm tells it now, or at its next ALIVE.
    Order { worker: ServerId, order: WorkerMove },
    /// Cancel the last order to this worker. If the worker is still here, tell it to stay: send a
    /// [`MoveKind::Redirect`](mutirao_wire::MoveKind) with this epoch and without a target. Then it stays even if it
    /// has read the order and is finishing its jobs. If it is not here, do nothing.
    TakeBack {
        worker: ServerId,
        /// Higher than the epoch of the cancelled order.
        epoch: Epoch,
        /// One sentence.
        reason: String,
    },
    /// This worker is home: put this epoch into its welcome. A [`Notice::Order`] may follow at once.
    AtHome {
        worker: ServerId,
        /// Higher than all epochs before.
        epoch: Epoch,
    },
    /// Give this guest no new jobs. Send it home with this order when its jobs are done or the order's grace period is
    /// over.
    Release { worker: ServerId, order: WorkerMove },
    /// Stop using this guest now and queue its jobs again, whether or not it is still here.
    Stop {
        worker: ServerId,
        /// One sentence.
        reason: String,
    },
    /// A loan has changed. The node adds the numbers of workers to `detail`, and publishes the event.
    Changed {
        kind: EventKind,
        /// The worker that it is about, if any.
        worker: Option<ServerId>,
        /// The other master, if any.
        peer: Option<ServerId>,
        /// The loan that begins or ends, if any.
        loan: Option<LoanId>,
        /// One sentence.
        detail: String,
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

impl Party {
    /// The neighbour as the other party of a loan.
    fn of_neighbour(neighbour: &Neighbour) -> Party {
        Party { peer: neighbour.peer.clone(), address: Some(neighbour.address.clone()) }
    }
}
