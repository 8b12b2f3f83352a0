//! Loans of whole workers: the messages between lender and borrower, and the move commands that tell a worker which
//! master to go to. The protocol calls a worker's home master, the lender, its *owner*.
//!
//! ```text
//!   borrower A                      lender B                    worker w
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

use crate::declaration::codecs::{
    AtMost, BoundedEpoch, END_RESERVE, InRange, LoanDirection, LoanIds, MAX_LEASE_MS, RaftNumber,
};
use crate::declaration::declare::{
    Codec, Declared, FieldValue, MAX_TEXT_BYTES, MessageText, MoreFlag, OrDefault, PlainCodec, declare, words,
};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::encode::ObjectWriter;
use crate::facts::{Facts, InFacts, PageWithFacts};
use crate::{Address, MAX_ADOPTED, MAX_LINE_BYTES, ServerId, ServiceName};

/// The format of a program's loan messages.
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

/// `EPOCH`, `[generation, counter]`: the version of a move command for a worker. Epochs are compared by generation
/// first, then by counter.
///
/// A worker's home master increments the counter with every command. Only the group's ledger increments the generation,
/// and only when another master adopts the worker. So the commands of a master that was cut off and replaced always
/// lose to those of the new home master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct Epoch {
    /// The number of times that a new home master has adopted the worker. At most 2^53 - 1, like all numbers in the
    /// protocol.
    pub generation: u64,
    /// Counts the home master's move commands. It may skip numbers.
    pub counter: u64,
}

impl Epoch {
    /// The number of low bits of an epoch's counter in which a native master counts its move commands. The higher bits
    /// hold the master's boot number, which rises each time it starts.
    pub const ORDER_BITS: u32 = 24;
}

/// Formats the epoch as `GENERATION.BOOT.COMMAND`, such as `0.1.5`, or as `GENERATION.COUNTER` if the counter has no
/// boot number.
impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let order = self.counter % (1 << Epoch::ORDER_BITS);
        match self.counter >> Epoch::ORDER_BITS {
            0 => write!(f, "{}.{order}", self.generation),
            start => write!(f, "{}.{start}.{order}", self.generation),
        }
    }
}

/// The id of a loan: 1 to 64 printable ASCII characters without blanks. A native lender builds it from the first eight
/// characters of its own id and the epoch's counter.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LoanId(SmolStr);

impl LoanId {
    /// Returns `None` if `text` is not a valid loan id.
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
    /// A native worker's home master and lease, as sent in a master's welcome.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Terms {
        /// `OWNER`: `SERVER_ID` of the worker's home master. That is the sender for its own workers, the lender for a
        /// borrowed worker, or the lost home master for an orphaned worker.
        pub owner: ServerId = "OWNER",
        /// `OWNER_ADDRESS`: the address of the worker's home master, if known.
        pub owner_address: Option<Address> = "OWNER_ADDRESS",
        /// `EPOCH` of the latest move command for the worker that this master knows of.
        pub epoch: Epoch = "EPOCH",
        /// `LOAN_ID`, if the worker is lent.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `LEASE_MS`: how much longer the worker may work here, counted from when it sent its request. `None` if the
        /// worker is at its home master or is borrowed without a lease.
        pub lease: Option<Duration> = "LEASE_MS" as InRange<0, MAX_LEASE_MS>,
    }
}

/// `request_help`, `WORKER_REQUEST`: a saturated master asks for workers. The receiver answers [`LoanAnswer`] on the
/// same connection within five seconds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LoanRequest {
    /// `master_id`, `master_uuid` or `SERVER_UUID`: the requester's id. Programs of generation 2025/2 omit it.
    pub master: Option<ServerId>,
    /// `master_name`: the requester's name.
    pub name: Option<String>,
    /// `master_address`: the address at which the requester says that it can be reached. The receiver trusts it only if
    /// its host is the connection's remote host or a configured one.
    ///
    /// Some programs send it as `master_host` and `master_port`, `host` and `port`, `target_host` and `target_port`,
    /// `reply_address`, or `REQUESTOR_INFO`.
    pub address: Option<Address>,
    /// The requester's port, if it sent a port but no host.
    pub port: Option<u16>,
    /// `current_load`: pending jobs of the requester.
    pub load: u64,
    /// `capacity`: the requester is saturated when it has more pending jobs than this.
    pub capacity: u64,
    /// `workers_needed`, `WORKERS_NEEDED`, `needed`: how many workers the requester wants. Default 1, at most
    /// [`crate::MAX_WORKERS_NEEDED`].
    pub needed: u32,
    /// The wire format of the request.
    ///
    /// In a received request, `None` means [`LoanForm::Envelope`]. A third-party worker that is lent to the requester
    /// gets its move command in the same format.
    ///
    /// In an outgoing request, `Some` selects the format. `None` selects the format that the peer has used on this
    /// connection, or else the one configured for the peer, or else an envelope.
    pub dialect: Option<LoanForm>,
    /// Fields that only native masters send.
    pub native: Option<NativeLoanRequest>,
}

/// Fields that a native master adds to `request_help`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NativeLoanRequest {
    /// `SERVICES`: services that the pending jobs of the requester need, at most 256 names.
    pub services: Vec<ServiceName>,
    /// `GROUP`: name of the requester's group.
    pub group: String,
}

/// The answer to a [`LoanRequest`]. It gets no reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LoanAnswer {
    /// `response_accepted`, `AVAILABLE`: the lender is sending these workers. Fewer may arrive, and the borrower does
    /// not wait for them.
    Accepted {
        /// `SERVER_UUID` or `master_id`: the lender's id, if it sent one.
        master: Option<ServerId>,
        /// `workers_offered`: the number of workers offered.
        offered: u32,
        /// `worker_details`, `WORKERS_UUID`: the offered workers, at most [`crate::MAX_WORKERS_NEEDED`].
        workers: Vec<OfferedWorker>,
        /// The form of a received answer: `Some(LoanForm::Older)` for `AVAILABLE`, `None` for an envelope. A lender
        /// that answers `AVAILABLE` expects a [`Release`] before its workers return, and does not understand
        /// [`Returned`]. An outgoing answer always has the form of the request, so `None` is enough there.
        dialect: Option<LoanForm>,
    },
    /// `response_rejected`, `UNAVAILABLE`: the lender sends no workers. A later request may succeed.
    Rejected {
        /// `SERVER_UUID` or `master_id`: the lender's id, if it sent one.
        master: Option<ServerId>,
        /// `reason`: `high_load`, `no_workers_available`, `refused`, or a sentence.
        reason: String,
    },
}

/// A worker offered in a loan answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct OfferedWorker {
    /// The worker's id, sent as `id` or `worker_uuid`.
    pub worker: ServerId,
    /// `address` of the worker, if given. Nothing depends on it.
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
        /// `EPOCH` of the move command that lends the worker.
        pub epoch: Epoch = "EPOCH",
        /// `LEASE_MS`: how long the loan lasts, counted from this answer.
        pub lease: Duration = "LEASE_MS" as InRange<0, MAX_LEASE_MS>,
        /// `AGREED`: whether the loan is recorded in the ledger of the lender's group. Without a majority, the lender
        /// lends on its own authority and sends false.
        pub agreed: bool = "AGREED",
    }
}

/// A master's command to a worker to move to another master. It gets no reply. The worker obeys a native command if its
/// epoch is higher than any seen before, and a third-party command if it comes from the worker's current master.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WorkerMove {
    /// Whether the worker is being lent or returned. This selects the message type.
    pub kind: MoveKind,
    /// `new_master_address`, `SERVER_REDIRECT`; `original_master_address`, `SERVER_RETURN`: the address to move to. In
    /// a return command, `None` means the worker's home master.
    pub target: Option<Address>,
    /// The id of the target master, if known: `new_master_id` or `original_master_id`, and also `SERVER_ID`.
    pub target_id: Option<ServerId>,
    /// `new_master_name`: the name of the target master.
    pub target_name: Option<String>,
    /// The wire format of a command to a third-party worker. The sender must choose it, because the worker's ALIVE
    /// looks the same in all formats. `None` selects the format that the worker has used for loan messages on this
    /// connection, or else an envelope.
    ///
    /// A received `REDIRECT` or `RETURN` has [`LoanForm::Older`].
    pub dialect: Option<LoanForm>,
    /// Whether the worker must send a [`Registration`] to the new master before it asks for work, as 2026/1 programs
    /// expect. True if a third-party master sent the command as an envelope, or a native master set `REGISTER`. Always
    /// false in a return command.
    pub registers: bool,
    /// Fields that only native masters send.
    pub native: Option<NativeMove>,
}

/// Why a worker moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MoveKind {
    /// `command_redirect`, `REDIRECT`: the worker is lent, or has a new home master.
    Redirect,
    /// `command_release`, `RETURN`: the loan has ended, and the worker returns to its home master.
    Return,
}

declare! {
    /// Fields that a native master adds to a move command.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct NativeMove {
        /// `OWNER`: the master to which the worker belongs from now on.
        pub owner: ServerId = "OWNER",
        /// `EPOCH` of this move command.
        pub epoch: Epoch = "EPOCH",
        /// `LOAN_ID` of the loan that begins or ends.
        pub loan_id: Option<LoanId> = "LOAN_ID",
        /// `LEASE_MS`: how long the worker may stay with the new master, from now.
        pub lease: Option<Duration> = "LEASE_MS" as InRange<0, MAX_LEASE_MS>,
        /// `STAY_MS`: the maximum time that the worker may stay with a third-party borrower, regardless of that
        /// borrower's commands. `None` if the borrower is native.
        pub stay: Option<Duration> = "STAY_MS" as InRange<0, MAX_LEASE_MS>,
        /// `GRACE_MS`: how long the worker may continue its running jobs. `None` means until they are done.
        pub grace: Option<Duration> = "GRACE_MS" as InRange<0, MAX_LEASE_MS>,
    }
}

/// `register_temporary_worker`: a borrowed worker has arrived. Classroom programs do not agree on the answer: some send
/// `ACK`, others a task or NO_TASK.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Registration {
    /// The worker's id, sent as `worker_id` or `worker_uuid`.
    pub worker: ServerId,
    /// `original_master_address`: the lender's address.
    pub home: Option<Address>,
    /// `original_master_id`: the lender's id.
    pub owner: Option<String>,
    /// `worker_address`: where the worker itself listens, for masters that connect to their workers.
    pub listens: Option<Address>,
    /// Whether the worker expects an `ACK`. This is assumed if its message contains `worker_address` or
    /// `original_master_id`.
    pub wants_ack: bool,
}

/// `COMMAND_RELEASE`: a 2025/2 borrower returns workers. It sends them back only once the lender has answered with
/// [`ReleaseAnswer`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Release {
    /// `SERVER_UUID` of the borrower.
    pub master: Option<ServerId>,
    /// `WORKERS_UUID`: the workers being returned.
    pub workers: Vec<ServerId>,
}

/// `RELEASE_ACK`, `RELEASE_COMPLETED`: the lender's answer to a [`Release`]. It gets no reply.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReleaseAnswer {
    /// `SERVER_UUID` of the lender.
    pub master: Option<ServerId>,
    /// `WORKERS_UUID`: the workers being returned.
    pub workers: Vec<ServerId>,
    /// True for `RELEASE_COMPLETED`: the workers have returned. False for `RELEASE_ACK`: the workers may be sent back.
    pub completed: bool,
}

/// `notify_worker_returned`: a borrower has sent a worker back. The lender answers `ACK` only if the message has a
/// `request_id` or the borrower is native. The lender counts the worker as returned only once the worker itself
/// reconnects.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Returned {
    /// The worker's id, sent as `worker_id` or `worker_uuid`.
    pub worker: ServerId,
    /// `LOAN_ID`. Only between native masters.
    pub loan_id: Option<LoanId>,
}

declare! {
    /// `LOANS` with `ACTION`: a request between native masters. The receiver answers [`LoanDone`], or an error.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum LoanAction by "ACTION" of "RENEW, RECALL, RECORD or ADOPT" {
        /// `RENEW`: a borrower asks the lender to extend loans. A loan that the answer does not list has ended, and its
        /// worker returns.
        Renew {
            /// `LOANS`: ids of the loans, at most [`crate::MAX_WORKERS_NEEDED`].
            loans: Vec<LoanId> = "LOANS" as LoanIds,
        } = "RENEW",
        /// `RECALL`: the lender wants a worker back. The borrower forwards the command to the worker.
        Recall {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `WORKER_UUID`.
            worker: ServerId = "WORKER_UUID",
            /// `EPOCH` of the move command.
            epoch: Epoch = "EPOCH",
            /// `GRACE_MS`: how long the worker may continue its running jobs.
            grace: Duration = "GRACE_MS" as InRange<0, MAX_LEASE_MS>,
        } = "RECALL",
        /// `RECORD`: a member asks its leader to write this record into the ledger.
        Record(record: LoanRecord) = "RECORD",
        /// `ADOPT`: workers whose home master is gone have registered at this master, which asks its leader to choose a
        /// new home master for them.
        Adopt {
            /// `SERVER_ID` of the requesting master.
            master: ServerId = "SERVER_ID",
            /// `WORKERS`: objects with `WORKER_UUID`, `OWNER` and `GENERATION`, at most [`crate::MAX_ADOPTED`].
            workers: Vec<Orphan> = "WORKERS" as AtMost<MAX_ADOPTED>,
        } = "ADOPT",
    }
}

declare! {
    /// A worker whose home master is gone.
    #[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct Orphan {
        /// `WORKER_UUID`.
        pub worker: ServerId = "WORKER_UUID",
        /// `OWNER`: the master to which the worker belonged.
        pub owner: ServerId = "OWNER",
        /// `GENERATION`: the highest epoch generation (the number of adoptions) that the worker has seen.
        pub generation: u64 = "GENERATION" as RaftNumber,
    }
}

declare! {
    /// A change of a loan that a member asks its leader to write into the ledger.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum LoanRecord by "KIND" of "LEND or END" {
        /// `LEND`: the loan begins.
        Lend(lent: LentWorker) = "LEND",
        /// `END`: the loan has ended.
        End {
            /// `LOAN_ID`.
            loan_id: LoanId = "LOAN_ID",
            /// `REASON` why the loan ended.
            reason: String = "REASON" as MessageText,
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
        /// `OWNER`: the lender.
        pub owner: ServerId = "OWNER",
        /// `BORROWER`: the borrower's id.
        pub borrower: ServerId = "BORROWER",
        /// `EPOCH` of the move command.
        pub epoch: Epoch = "EPOCH" as BoundedEpoch,
        /// `LEASE_MS`: how long the loan lasts without a renewal.
        pub lease: Duration = "LEASE_MS" as InRange<0, MAX_LEASE_MS>,
    }
}

/// `LOANS` / `OK` with `ACTION`: the answer to a [`LoanAction`]. It gets no reply.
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

    fn read(parts: &JsonParts<'_>) -> Result<LoanDone, FieldError> {
        Ok(LoanDone {
            action: PlainCodec::read(parts, "ACTION")?,
            index: RaftNumber::read(parts, "INDEX")?,
            renewed: OrDefault::read(parts, "RENEWED")?,
        })
    }

    fn write<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let object = RaftNumber::write(&self.index, "INDEX", object.text("ACTION", &self.action));
        // The answer to `RENEW` always includes the list, even if it is empty.
        match self.renewed.is_empty() && self.action != "RENEW" {
            true => object,
            false => object.list("RENEWED", MAX_LINE_BYTES - END_RESERVE, &self.renewed, FieldValue::write_json).0,
        }
    }
}

declare! {
    /// The answer to `LOANS`: at most [`crate::LOANS_PAGE`] loans, sorted by id.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct LoansAnswer {
        /// `SERVER_ID` of the responding node.
        pub server_id: ServerId = "SERVER_ID",
        /// `LOCAL`: the number of this master's own workers that are not lent out.
        pub local: u64 = "LOCAL",
        /// `LENT`: the number of this master's own workers that are at other masters.
        pub lent: u64 = "LENT",
        /// `BORROWED`: the number of other masters' workers that are at this master.
        pub borrowed: u64 = "BORROWED",
        /// `ASKED`: which masters this node has outstanding loan requests to, or why it is not requesting workers.
        pub asks: String = "ASKED" as MessageText<MAX_TEXT_BYTES>,
        /// `LOANS`.
        pub loans: Vec<LoanView> = "LOANS" as PageWithFacts,
        /// `MORE`: whether more loans follow. To get them, ask again with the last `LOAN_ID` as `AFTER`.
        pub more: bool = "MORE" as MoreFlag,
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
        pub out: bool = "DIRECTION" as LoanDirection,
        /// `PEER`: the other master, by its id or by the name that it gives itself.
        pub peer: String = "PEER" as MessageText<MAX_TEXT_BYTES>,
        /// `STATUS`.
        pub status: LoanState = "STATUS",
        /// `EPOCH`. `None` if the other master is third-party.
        pub epoch: Option<Epoch> = "EPOCH",
        /// `LEASE_MS`: the remaining lease time. `None` if the loan does not expire.
        pub lease: Option<Duration> = "LEASE_MS",
        /// `AGREED`: whether the loan is recorded in the ledger.
        pub agreed: bool = "AGREED",
        /// `AGE_MS`: the age of the loan.
        pub age: Duration = "AGE_MS" as OrDefault,
        /// `DONE`: the number of jobs that the worker has finished for the borrower. Always 0 if `DIRECTION` is `OUT`.
        pub done: u64 = "DONE",
        /// `REASON` why the loan has this status.
        pub reason: String = "REASON" as MessageText<MAX_TEXT_BYTES>,
        /// The values that `reason` mentions.
        pub facts: Box<Facts> = "" as InFacts,
    }
}

impl LoanView {
    /// The prefix of a slot loan's id. It is followed by a number that the listing master assigns.
    pub const SLOT_LOAN_PREFIX: &str = "slots-";

    /// Whether only slots are lent. The worker then stays with the lender, and may be part of several loans at once.
    pub fn is_slot_loan(&self) -> bool {
        self.epoch.is_none() && self.loan_id.as_str().starts_with(LoanView::SLOT_LOAN_PREFIX)
    }
}

words! {
    /// The state of a loan.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum LoanState of "PROPOSED, MOVING, ACTIVE, RECALLED, RETURNING or ENDED" {
        /// The loan is not in the ledger yet. `PROPOSED`.
        Proposed = "PROPOSED",
        /// The worker has been told to move, and has not reached the borrower yet. `MOVING`.
        Moving = "MOVING",
        /// The worker works for the borrower. `ACTIVE`.
        Active = "ACTIVE",
        /// The lender wants the worker back. `RECALLED`.
        Recalled = "RECALLED",
        /// The borrower has released the worker, which has not reached the lender yet. `RETURNING`.
        Returning = "RETURNING",
        /// The loan has ended. `ENDED`.
        Ended = "ENDED",
    }
}
