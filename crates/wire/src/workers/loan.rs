//! Loans: messages in which masters lend each other workers, and orders that tell a worker which master to go to.
//!
//! ```text
//!   borrower A                      owner B                     worker w
//!      │ request_help                  │                           │
//!      │ ────────────────────────────> │                           │
//!      │ <── response_accepted ─────── │ command_redirect          │
//!      │                               │ ────────────────────────> │
//!      │ <──────────────────────────────────────────── WORKER ALIVE, or register_temporary_worker
//!      │ LOANS RENEW (native)          │                           │
//!      │ ────────────────────────────> │                           │
//!      │ command_release               │                           │
//!      │ ────────────────────────────────────────────────────────> │
//!      │ notify_worker_returned        │ <──────── WORKER ALIVE    │
//!      │ ────────────────────────────> │                           │
//! ```
//!
//! Classroom programs use two forms: 2025/2 (`WORKER_REQUEST`, `REDIRECT`, `RETURN`, `COMMAND_RELEASE`) and 2026/1
//! (envelopes with `type`, `request_id` and `payload`). Both are decoded to the same messages. Native nodes send 2026/1
//! envelopes and add fields of their own. The `request_id` of an envelope is the [`crate::RequestId`] of its message.

use std::fmt;
use std::time::Duration;

use smol_str::SmolStr;

use crate::declaration::codecs::{AtMost, Count, Direction, END_ROOM, LEASE_MS, LoanIds, Order, Within};
use crate::declaration::declare::{
    Codec, Declared, More, OrDefault, Page, Plain, SENTENCE, Sentence, Value, declare, words,
};
use crate::declaration::parts::{Fault, Parts};
use crate::encode::Object;
use crate::{Address, MAX_ADOPTED, MAX_LINE_BYTES, ServerId, ServiceName};

/// The form in which a program writes messages about loans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum LoanForm {
    /// Envelopes of 2026/1, with native fields if the message has any.
    Envelope,
    /// Envelopes of 2026/1 with keys in upper case.
    UpperEnvelope,
    /// The form of 2025/2: `WORKER_REQUEST`, `REDIRECT`, `RETURN`, `COMMAND_RELEASE`.
    Older,
    /// The draft of the 2025/2 form, in which the answer is a `WORKER_RESPONSE`.
    Draft,
    /// The form of 2025/2 in lower case.
    LowerOlder,
    /// The draft of the 2025/2 form in lower case.
    LowerDraft,
}

impl LoanForm {
    /// Whether the form is an envelope. The other forms have no `register_temporary_worker` and no
    /// `notify_worker_returned`.
    pub const fn is_envelope(self) -> bool {
        matches!(self, LoanForm::Envelope | LoanForm::UpperEnvelope)
    }
}

/// `EPOCH`, `[generation, counter]`: how recent an order about a worker is. Epochs are compared by generation first,
/// then by counter.
///
/// The owner of a worker increases the counter with every order. Only the ledger of a group increases the generation,
/// and only when another master adopts the worker. So orders of an owner that was cut off and replaced always lose
/// against those of the new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Epoch {
    /// How often the worker was adopted. At most 2^53 - 1, like all numbers of the protocol.
    pub generation: u64,
    /// Counts the orders of the owner. It may skip numbers.
    pub counter: u64,
}

impl Epoch {
    /// A native owner counts its orders in this many low bits of the counter, and its starts in the bits above them.
    #[doc(hidden)]
    pub const ORDER_BITS: u32 = 24;
}

/// `GENERATION.START.ORDER`, such as `0.1.5`, or `GENERATION.COUNTER` if the counter holds no start.
impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = self.counter % (1 << Epoch::ORDER_BITS);
        match self.counter >> Epoch::ORDER_BITS {
            0 => write!(f, "{}.{order}", self.generation),
            start => write!(f, "{}.{start}.{order}", self.generation),
        }
    }
}

/// The id of a loan: 1 to 64 printable ASCII characters without blanks. A native owner builds it from the first eight
/// characters of its own id and the counter of the epoch.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LoanId(SmolStr);

impl LoanId {
    /// Makes an id. `None` if `text` is not a valid one.
    pub fn new(text: impl AsRef<str>) -> Option<LoanId> {
        let text = text.as_ref();
        let fits = (1..=64).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        fits.then(|| LoanId(text.into()))
    }

    /// The whole id.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

declare! {
    /// To whom a native worker belongs, and how long it may stay, as the master that welcomes it says.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Terms {
        /// `OWNER`: `SERVER_ID` of the master to which the worker belongs. This is the speaker, the master that has
        /// lent the worker, or a former owner that is gone.
        pub owner: ServerId = "OWNER",
        /// `OWNER_ADDRESS`: address of the owner, if it is known.
        pub owner_address: Option<Address> = "OWNER_ADDRESS",
        /// `EPOCH` of the latest order about the worker that this master knows.
        pub epoch: Epoch = "EPOCH",
        /// `LOAN_ID`, if the worker is lent.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `LEASE_MS`: how much longer the worker may work here, counted from when it sent its request. `None` if the
        /// worker is at home or is a guest without a lease.
        pub lease: Option<Duration> = "LEASE_MS" as Within<0, LEASE_MS>,
    }
}

/// `request_help`, `WORKER_REQUEST`: a saturated master asks for workers. The receiver answers [`LoanAnswer`] on the
/// same connection within five seconds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoanRequest {
    /// `master_id`, `master_uuid`, `SERVER_UUID`: the master that asks. Programs of 2025/2 leave it out.
    pub master: Option<ServerId>,
    /// `master_name`.
    pub name: Option<String>,
    /// `master_address`, or one of its other spellings: the address at which the asker says that it can be reached. The
    /// others are `master_host` and `master_port`, `host` and `port`, `target_host` and `target_port`, `reply_address`,
    /// and `REQUESTOR_INFO`. The receiver believes it only if the host is that of the connection or a configured one.
    pub address: Option<Address>,
    /// The port of the asker, if it says a port but no host.
    pub port: Option<u16>,
    /// `current_load`: pending jobs of the asker.
    pub load: u64,
    /// `capacity`: the asker is saturated when it has more pending jobs than this.
    pub capacity: u64,
    /// `workers_needed`, `WORKERS_NEEDED`, `needed`: how many workers the asker wants. Default 1, at most
    /// [`crate::MAX_WORKERS_NEEDED`].
    pub needed: u32,
    /// The form of the request. In a received request, `None` means [`LoanForm::Envelope`]. A foreign worker that is
    /// lent to the asker gets its order in the same form. In a request to send, `Some` selects the form. `None` then
    /// means the form that the peer has used on the connection, else the one that was configured for it, else an
    /// envelope.
    pub dialect: Option<LoanForm>,
    /// Fields that only native masters send.
    pub native: Option<NativeLoanRequest>,
}

/// Fields that a native master adds to `request_help`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NativeLoanRequest {
    /// `SERVICES`: services that the pending jobs of the asker need, at most 256 names.
    pub services: Vec<ServiceName>,
    /// `GROUP`: name of the asker's group.
    pub group: String,
}

/// The answer to a [`LoanRequest`]. Nobody answers it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoanAnswer {
    /// `response_accepted`, `AVAILABLE`: the owner sends these workers. Fewer may arrive, and the borrower does not
    /// wait for them.
    Accepted {
        /// `SERVER_UUID`, `master_id`: the master that answers, if it says so.
        master: Option<ServerId>,
        /// `workers_offered`.
        offered: u32,
        /// `worker_details`, `WORKERS_UUID`: the offered workers, at most [`crate::MAX_WORKERS_NEEDED`].
        workers: Vec<OfferedWorker>,
        /// The form of a received answer: `Some(LoanForm::Older)` for `AVAILABLE`, `None` for an envelope. An owner
        /// that says `AVAILABLE` expects a [`Release`] before its workers go home, and does not know [`Returned`]. An
        /// answer to send always has the form of the request, so `None` is enough there.
        dialect: Option<LoanForm>,
    },
    /// `response_rejected`, `UNAVAILABLE`: the owner sends no workers. A later request may succeed.
    Rejected {
        /// `SERVER_UUID`, `master_id`: the master that answers, if it says so.
        master: Option<ServerId>,
        /// `reason`: `high_load`, `no_workers_available`, `refused`, or a sentence.
        reason: String,
    },
}

/// A worker that is offered.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OfferedWorker {
    /// `id`, `worker_uuid`.
    pub worker: ServerId,
    /// `address` of the worker, if it is said. Nothing depends on it.
    pub address: Option<Address>,
    /// The terms of the loan. Only between native masters.
    pub terms: Option<OfferTerms>,
}

declare! {
    /// The terms of a loan between native masters.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct OfferTerms {
        /// `LOAN_ID`.
        pub loan_id: LoanId = "LOAN_ID",
        /// `EPOCH` of the order that lends the worker.
        pub epoch: Epoch = "EPOCH",
        /// `LEASE_MS`: how long the loan lasts, counted from this answer.
        pub lease: Duration = "LEASE_MS" as Within<0, LEASE_MS>,
        /// `AGREED`: whether the ledger of the owner's group has the loan. Without a majority the owner lends on its
        /// own authority, and says false.
        pub agreed: bool = "AGREED",
    }
}

/// A master orders a worker to move to another master. Nobody answers. The worker obeys a native order if its epoch is
/// higher than any that the worker has seen. It obeys a foreign order if that comes from its current master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerMove {
    /// Whether the worker is lent or goes home. This selects the message.
    pub kind: MoveKind,
    /// `new_master_address`, `SERVER_REDIRECT`; `original_master_address`, `SERVER_RETURN`: the address to go to.
    /// `None` in an order to return means the worker's home.
    pub target: Option<Address>,
    /// `new_master_id`, `original_master_id`, and `SERVER_ID` beside them: the master at that address, if it is known.
    pub target_id: Option<ServerId>,
    /// `new_master_name`.
    pub target_name: Option<String>,
    /// The form of an order to a foreign worker. `None` means the form that the worker has used for loans on this
    /// connection, else an envelope. The sender must choose, because ALIVE looks alike in all forms. A received
    /// `REDIRECT` or `RETURN` has [`LoanForm::Older`].
    pub dialect: Option<LoanForm>,
    /// Whether the worker sends a [`Registration`] to the new master before it asks for work, as programs of 2026/1
    /// expect. An envelope from a foreign master implies it. A native master says it with `REGISTER`. An order to go
    /// home never asks for it.
    pub registers: bool,
    /// Fields that only native masters send.
    pub native: Option<NativeMove>,
}

/// Why a worker moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MoveKind {
    /// `command_redirect`, `REDIRECT`: the owner lends the worker, or the worker has a new owner.
    Redirect,
    /// `command_release`, `RETURN`: the loan is over and the worker goes home.
    Return,
}

declare! {
    /// Fields that a native master adds to an order to move.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NativeMove {
        /// `OWNER`: the master to which the worker belongs from now on.
        pub owner: ServerId = "OWNER",
        /// `EPOCH` of this order.
        pub epoch: Epoch = "EPOCH",
        /// `LOAN_ID` of the loan that begins or ends.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `LEASE_MS`: how long the worker may stay with the new master, from now.
        pub lease: Option<Duration> = "LEASE_MS" as Within<0, LEASE_MS>,
        /// `STAY_MS`: longest stay with a foreign borrower, from now, whatever that borrower says. `None` if the
        /// borrower is native.
        pub stay: Option<Duration> = "STAY_MS" as Within<0, LEASE_MS>,
        /// `GRACE_MS`: how long the worker may continue its running jobs. `None` means until they are done.
        pub grace: Option<Duration> = "GRACE_MS" as Within<0, LEASE_MS>,
    }
}

/// `register_temporary_worker`: a borrowed worker has arrived. Classroom programs do not agree on the answer: some send
/// `ACK`, others a task or NO_TASK.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Registration {
    /// `worker_id`, `worker_uuid`.
    pub worker: ServerId,
    /// `original_master_address`: address of the worker's owner.
    pub home: Option<Address>,
    /// `original_master_id`: the worker's owner.
    pub owner: Option<String>,
    /// `worker_address`: where the worker itself listens, for masters that connect to their workers.
    pub listens: Option<Address>,
    /// Whether the worker waits for an `ACK`. It does if it says `worker_address` or `original_master_id`.
    pub wants_ack: bool,
}

/// `COMMAND_RELEASE`: a borrower that speaks 2025/2 gives workers back. The owner answers [`ReleaseAnswer`]. Only then
/// does the borrower send the workers home.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Release {
    /// `SERVER_UUID` of the borrower.
    pub master: Option<ServerId>,
    /// `WORKERS_UUID`.
    pub workers: Vec<ServerId>,
}

/// `RELEASE_ACK`, `RELEASE_COMPLETED`: the owner answers a [`Release`]. Nobody answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseAnswer {
    /// `SERVER_UUID` of the owner.
    pub master: Option<ServerId>,
    /// `WORKERS_UUID`.
    pub workers: Vec<ServerId>,
    /// True for `RELEASE_COMPLETED`: the workers are home. False for `RELEASE_ACK`: the workers may come home.
    pub completed: bool,
}

/// `notify_worker_returned`: a borrower has sent a worker home. The owner answers `ACK` if the notice has a
/// `request_id` or the borrower is native, and nothing otherwise. Only the arrival of the worker proves its return.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Returned {
    /// `worker_id`, `worker_uuid`.
    pub worker: ServerId,
    /// `LOAN_ID`. Only between native masters.
    pub loan_id: Option<LoanId>,
}

declare! {
    /// `LOANS` with `ACTION`: a request between native masters. The receiver answers [`LoanDone`], or an error.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum LoanAction by "ACTION" of "RENEW, RECALL, RECORD or ADOPT" {
        /// `RENEW`: a borrower asks the owner to extend loans. A loan that the answer does not list is over, and its
        /// worker goes home.
        Renew {
            /// `LOANS`: ids of the loans, at most [`crate::MAX_WORKERS_NEEDED`].
            loans: Vec<LoanId> = "LOANS" as LoanIds,
        } = "RENEW",
        /// `RECALL`: the owner wants a worker back. The borrower passes the order on to the worker.
        Recall {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `EPOCH` of the order.
            epoch: Epoch = "EPOCH",
            /// `GRACE_MS`: how long the worker may continue its running jobs.
            grace: Duration = "GRACE_MS" as Within<0, LEASE_MS>,
        } = "RECALL",
        /// `RECORD`: a member asks its leader to write this record into the ledger.
        Record(record: LoanRecord) = "RECORD",
        /// `ADOPT`: workers whose owner is gone have registered at a master. That master asks its leader to give them a
        /// new owner, which the leader chooses.
        Adopt {
            /// `SERVER_ID` of the master that asks.
            master: ServerId = "SERVER_ID",
            /// `WORKERS`: objects with `WORKER_UUID`, `OWNER` and `GENERATION`, at most [`crate::MAX_ADOPTED`].
            workers: Vec<Orphan> = "WORKERS" as AtMost<MAX_ADOPTED>,
        } = "ADOPT",
    }
}

declare! {
    /// A worker whose owner is gone.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Orphan {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `OWNER`: the master to which the worker belonged.
        pub owner: ServerId = "OWNER",
        /// `GENERATION`: the highest generation that the worker has seen.
        pub generation: u64 = "GENERATION" as Count,
    }
}

declare! {
    /// A change of a loan that a member asks its leader to write into the ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum LoanRecord by "KIND" of "LEND or END" {
        /// `LEND`: the loan begins.
        Lend(lent: LentWorker) = "LEND",
        /// `END`: the loan is over.
        End {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `REASON`: one sentence.
            reason: String = "REASON" as Sentence,
        } = "END",
    }
}

declare! {
    /// A loan, as the ledger stores it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LentWorker {
        /// `LOAN_ID`.
        pub loan_id: LoanId = "LOAN_ID",
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `OWNER`.
        pub owner: ServerId = "OWNER",
        /// `BORROWER`.
        pub borrower: ServerId = "BORROWER",
        /// `EPOCH` of the order.
        pub epoch: Epoch = "EPOCH" as Order,
        /// `LEASE_MS`.
        pub lease: Duration = "LEASE_MS" as Within<0, LEASE_MS>,
    }
}

/// `LOANS` / `OK` with `ACTION`: the answer to a [`LoanAction`]. Nobody answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoanDone {
    /// `ACTION` of the request: `RENEW`, `RECALL`, `RECORD` or `ADOPT`.
    pub action: String,
    /// `INDEX` of the ledger entry, if there is one.
    pub index: Option<u64>,
    /// `RENEWED`: the loans that a renewal extended, each with its `LEASE_MS` counted from this answer.
    pub renewed: Vec<(LoanId, Duration)>,
}

impl Declared for LoanDone {
    const KEYS: &'static [&'static str] = &["ACTION", "INDEX", "RENEWED"];

    fn read(parts: &Parts<'_>) -> Result<LoanDone, Fault> {
        Ok(LoanDone {
            action: Plain::read(parts, "ACTION")?,
            index: Count::read(parts, "INDEX")?,
            renewed: OrDefault::read(parts, "RENEWED")?,
        })
    }

    fn write<'o>(&self, object: Object<'o>) -> Object<'o> {
        let object = Count::write(&self.index, "INDEX", object.text("ACTION", &self.action));
        // The answer to a renewal lists what was renewed, even if that is nothing.
        match self.renewed.is_empty() && self.action != "RENEW" {
            true => object,
            false => object.list("RENEWED", MAX_LINE_BYTES - END_ROOM, &self.renewed, Value::write_json).0,
        }
    }
}

declare! {
    /// The answer to `LOANS`: at most [`crate::LOANS_PAGE`] loans, sorted by id.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LoansAnswer {
        /// `SERVER_ID` of the speaker.
        pub server_id: ServerId = "SERVER_ID",
        /// `LOCAL`: how many of the speaker's own workers are with the speaker.
        pub local: u64 = "LOCAL",
        /// `LENT`: how many of the speaker's own workers are with other masters.
        pub lent: u64 = "LENT",
        /// `BORROWED`: how many workers of other masters are with the speaker.
        pub borrowed: u64 = "BORROWED",
        /// `ASKED`: one sentence that names the masters from which the speaker awaits an answer, or says why it does
        /// not ask.
        pub asks: String = "ASKED" as Sentence<SENTENCE>,
        /// `LOANS`.
        pub loans: Vec<LoanView> = "LOANS" as Page,
        /// `MORE`: whether more loans follow. To get them, ask again with the last `LOAN_ID` as `AFTER`.
        pub more: bool = "MORE" as More,
    }
}

declare! {
    /// One loan, as `LOANS` lists it.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LoanView {
        /// `LOAN_ID`.
        pub loan_id: LoanId = "LOAN_ID",
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `DIRECTION`: `OUT` if this master lends the worker, `IN` if it borrows it. `true` is `OUT`.
        pub out: bool = "DIRECTION" as Direction,
        /// `PEER`: the other master, by its id or by the name that it gives itself.
        pub peer: String = "PEER" as Sentence<SENTENCE>,
        /// `STATUS`.
        pub status: LoanState = "STATUS",
        /// `EPOCH`. `None` if the other master is foreign.
        pub epoch: Option<Epoch> = "EPOCH",
        /// `LEASE_MS`: how much of the lease is left. `None` if the loan has no end date.
        pub lease: Option<Duration> = "LEASE_MS",
        /// `AGREED`: whether the ledger has the loan.
        pub agreed: bool = "AGREED",
        /// `AGE_MS`.
        pub age: Duration = "AGE_MS" as OrDefault,
        /// `DONE`: jobs that the worker has finished for the borrower. Always 0 for a loan `OUT`.
        pub done: u64 = "DONE",
        /// `REASON`: one sentence on why the loan has this status.
        pub reason: String = "REASON" as Sentence<SENTENCE>,
    }
}

impl LoanView {
    /// How the id of a loan of slots begins. A number of the master that lists it follows.
    #[doc(hidden)]
    pub const OF_SLOTS: &str = "slots-";

    /// Whether only slots are lent. Then the worker stays with its owner, and may have several loans at once.
    #[doc(hidden)]
    pub fn is_of_slots(&self) -> bool {
        self.epoch.is_none() && self.loan_id.as_str().starts_with(LoanView::OF_SLOTS)
    }
}

words! {
    /// The state of a loan.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum LoanState of "PROPOSED, MOVING, ACTIVE, RECALLED, RETURNING or ENDED" {
        /// The loan is not in the ledger yet. `PROPOSED`.
        Proposed = "PROPOSED",
        /// The worker has its order and has not arrived at the borrower yet. `MOVING`.
        Moving = "MOVING",
        /// The worker works for the borrower. `ACTIVE`.
        Active = "ACTIVE",
        /// The owner wants the worker back. `RECALLED`.
        Recalled = "RECALLED",
        /// The borrower has released the worker, which is not home yet. `RETURNING`.
        Returning = "RETURNING",
        /// The loan is over. `ENDED`.
        Ended = "ENDED",
    }
}
