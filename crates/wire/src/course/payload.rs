//! The message types of the 2026/2 course protocol.

// Field names are the JSON keys, which are documented in docs/protocol/2026-2.md.
#![allow(missing_docs)]

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::identity::bounded_text;
use super::{Master, Party};
use crate::{LoanId, MAX_ID_BYTES, Permission};

/// The only `task_kind`, and the service that runs it.
pub const SUM_RANGE: &str = "sum_range";

macro_rules! payloads {
    ($($(#[$about:meta])* $kind:literal $name:ident $fields:tt)+) => {
        /// `type` and `payload` of a message.
        #[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        pub enum Payload {
            $($(#[$about])* #[serde(rename = $kind)] $name $fields,)+
            /// A line that could not be parsed. It is answered with a `protocol_error`, unless `is_error` says that the
            /// line itself looks like an error message.
            #[serde(rename = "unreadable")]
            Unreadable { code: String, detail: String, is_error: bool },
        }

        impl Payload {
            /// All values of `type`.
            pub const KINDS: &[&str] = &[$($kind),+];

            /// The value of `type`.
            pub fn kind(&self) -> &'static str {
                match self {
                    $(Payload::$name { .. } => $kind,)+
                    Payload::Unreadable { .. } => "unreadable",
                }
            }
        }
    };
}

payloads! {
    /// A worker registers with its home master. A `loan_id` proves that it has returned from that loan.
    "register_worker" Register { home_master: Master, #[serde(default, deserialize_with = "epoch")] assignment_epoch: u64, loan_id: Option<Uuid> }
    /// A lent worker registers with its borrower.
    "register_temporary_worker" RegisterGuest { loan: Box<Loan> }
    "registration_ack" Registered { accepted: bool, #[serde(default, deserialize_with = "epoch")] assignment_epoch: u64, reason: Option<String> }
    "heartbeat" Heartbeat { sequence: u64, #[serde(default, deserialize_with = "epoch")] assignment_epoch: u64 }
    "heartbeat_ack" HeartbeatAck { sequence: u64, #[serde(default)] status: String }

    "task_submit" Submit { #[serde(deserialize_with = "id")] task_id: String, task_kind: String, parameters: Value }
    "task_submit_ack" Submitted { task_id: String, task_label: String, accepted: bool, reason: Option<String> }
    "task_request" TaskRequest { #[serde(default, deserialize_with = "epoch")] assignment_epoch: u64, loan_id: Option<Uuid> }
    "task_assignment" Assignment(Assignment)
    "no_task" NoTask { retry_after_ms: u64 }
    "task_result" Result(TaskResult)
    "task_ack" TaskAck { task_id: String, attempt_id: String, accepted: bool, reason: Option<String> }

    "request_help" RequestHelp { requester_master: Master, workers_needed: u32, #[serde(default)] tasks_pending: u64 }
    "response_accepted" Offer { loan: Box<Loan>, #[serde(default)] reservation_timeout_ms: u64 }
    "response_rejected" Rejected { reason: String }
    "confirm_loan" Confirm { loan_id: Uuid, assignment_epoch: u64 }
    "loan_committed" Committed { loan: Box<Loan>, loan_state: LoanState }
    "command_redirect" Redirect { loan: Box<Loan> }
    "command_release" Release { loan_id: Uuid, assignment_epoch: u64, #[serde(default)] reason: String }
    /// The lender tells the borrower that the worker has returned.
    "notify_worker_returned" Returned { loan_id: Uuid, loan_label: String, worker: Party, assignment_epoch: u64, loan_state: LoanState }
    "return_ack" ReturnAck { loan_id: Uuid, loan_state: LoanState }
    "get_loan_status" GetStatus { loan_id: Uuid }
    "cancel_loan" Cancel { loan_id: Uuid }
    "loan_status" Status { loan_id: Uuid, loan_state: LoanState, loan: Option<Box<Loan>> }

    "performance_report" Report(Value)
    /// A protocol error. It is never answered.
    "protocol_error" Error { error_code: String, #[serde(default)] error_message: String }
}

/// The assignment of one attempt of a task to a worker.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Assignment {
    #[serde(deserialize_with = "id")]
    pub task_id: String,
    #[serde(deserialize_with = "id")]
    pub task_label: String,
    #[serde(deserialize_with = "id")]
    pub attempt_id: String,
    pub task_kind: String,
    pub parameters: Value,
    pub assignment_epoch: u64,
    pub loan_id: Option<Uuid>,
}

/// The result of an attempt. `status` is `ok` or `nok`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TaskResult {
    #[serde(deserialize_with = "id")]
    pub task_id: String,
    #[serde(default)]
    pub task_label: String,
    #[serde(deserialize_with = "id")]
    pub attempt_id: String,
    pub assignment_epoch: u64,
    pub loan_id: Option<Uuid>,
    pub status: String,
    pub result: Option<Value>,
    pub error_code: Option<String>,
}

/// `home_master` lends `worker` to `target_master`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Loan {
    pub loan_id: Uuid,
    #[serde(deserialize_with = "id")]
    pub loan_label: String,
    pub worker: Party,
    pub home_master: Master,
    pub target_master: Master,
    /// A counter of the worker's moves between masters, as it stands during the loan. It is incremented when the loan
    /// starts, and again when it ends.
    pub assignment_epoch: u64,
}

/// The state of a loan. Only borrowers use `waiting_worker`, `active` and `returning`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoanState {
    Offered,
    Committed,
    WaitingWorker,
    Active,
    Returning,
    Closed,
    Cancelled,
    Expired,
    Unknown,
}

/// The parameters of [`SUM_RANGE`]. Both ends are inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    pub start: u64,
    pub end: u64,
}

impl Range {
    /// Parses and validates a task's parameters.
    pub fn of(parameters: &Value) -> Result<Range, &'static str> {
        let range = Range::deserialize(parameters).ok().filter(|it| it.start <= it.end && it.end <= 10_000_000);
        range.ok_or("invalid_range: expected whole numbers `start` and `end` with 0 <= start <= end <= 10000000")
    }

    /// The sum of all numbers in the range, which must have been validated by [`Range::of`].
    pub fn sum(self) -> u64 {
        (self.start + self.end) * (self.end - self.start + 1) / 2
    }
}

impl Loan {
    /// The loan id as a native id.
    pub fn id(&self) -> LoanId {
        LoanId::new(self.loan_id.to_string()).expect("a UUID is a valid id")
    }
}

impl LoanState {
    /// Whether the loan has not ended.
    pub fn is_open(self) -> bool {
        !matches!(self, LoanState::Closed | LoanState::Cancelled | LoanState::Expired | LoanState::Unknown)
    }
}

impl Payload {
    /// A `protocol_error`. The message repeats the code, because some programs look for it there.
    pub fn error(code: &str, detail: &str) -> Payload {
        Payload::Error { error_code: code.to_owned(), error_message: format!("{code}: {detail}") }
    }

    /// Whether this is a `protocol_error` that has this code in either field.
    pub fn is_error(&self, code: &str) -> bool {
        matches!(self, Payload::Error { error_code, error_message } if error_code == code || error_message.starts_with(code))
    }

    /// Serialises the `payload` object.
    pub fn json(&self) -> String {
        let tagged = serde_json::to_string(self).expect("all keys are strings");
        tagged[r#"{"":"#.len() + self.kind().len()..tagged.len() - 1].to_owned()
    }

    /// The permission needed to send this payload to a protected node.
    pub(crate) fn permission(&self) -> Permission {
        use Payload::*;
        match self {
            Submit { .. } => Permission::Submit,
            Register { .. } | TaskRequest { .. } | Result(_) => Permission::Work,
            Heartbeat { .. } | HeartbeatAck { .. } | Error { .. } | Unreadable { .. } => Permission::Work,
            _ => Permission::Node,
        }
    }
}

/// Deserialises `assignment_epoch`, reading null as 0. Some programs send null for a worker's first epoch, although
/// others refuse null.
fn epoch<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

fn id<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    bounded_text::<MAX_ID_BYTES, D>(from)
}
