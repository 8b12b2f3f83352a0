//! Error answers and their codes.

use crate::cause::Cause;
use crate::{MAX_QUOTE, quote};

/// The length to which another program's error code is shortened for display.
const MAX_CODE_QUOTE: usize = 40;

/// An error answer: `{"TASK":"...","RESPONSE":"ERROR","ERROR":"<code>","DETAIL":"...","RETRY":true|false}`.
///
/// A request is either carried out completely or not at all. After [`ErrorCode::TimedOut`], [`ErrorCode::Lost`],
/// [`ErrorCode::Failed`] and [`ErrorCode::StoreSlow`] it may have been carried out. Every other code means that nothing
/// has changed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ErrorAnswer {
    /// `TASK` of the request. Empty if the line had none.
    pub task: String,
    /// `ERROR`: the machine-readable code.
    pub code: ErrorCode,
    /// `DETAIL`: one human-readable sentence. It names the field and what was expected.
    pub detail: String,
    /// `RETRY`: whether the same request may succeed later.
    pub retry: bool,
    /// `CAUSE`: stated if `ERROR` alone does not tell the client what to do.
    pub cause: Option<Cause>,
}

impl ErrorAnswer {
    /// Creates an error answer, deriving `RETRY` from the code.
    pub fn new(task: impl Into<String>, code: ErrorCode, detail: impl Into<String>) -> ErrorAnswer {
        let retry = code.retry();
        ErrorAnswer { task: task.into(), code, detail: detail.into(), retry, cause: None }
    }

    /// States the cause.
    #[doc(hidden)]
    pub fn with_cause(self, cause: Cause) -> ErrorAnswer {
        ErrorAnswer { cause: Some(cause), ..self }
    }

    /// The code and the sentence on one short line, for logs. A third-party program may send neither.
    #[doc(hidden)]
    pub fn summary(&self) -> String {
        let code = quote(self.code.as_str(), MAX_CODE_QUOTE);
        let detail = quote(&self.detail, MAX_QUOTE);
        match (code.is_empty(), detail.is_empty()) {
            (false, false) => format!("{code}: {detail}"),
            (false, true) => code,
            (true, false) => format!("an error: {detail}"),
            (true, true) => "an error without ERROR or DETAIL".to_owned(),
        }
    }
}

/// Declares the error codes, each with its wire name and whether it is retryable.
macro_rules! codes {
    ($( $(#[$doc:meta])* $code:ident = ($word:literal, $retry:literal), )+) => {
        /// What went wrong, and what the requester should do.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $( $(#[$doc])* $code, )+
            /// An unknown code from another program, unchanged.
            Other(String),
        }

        impl ErrorCode {
            /// The name used on the wire.
            pub fn as_str(&self) -> &str {
                match self {
                    $( ErrorCode::$code => $word, )+
                    ErrorCode::Other(code) => code,
                }
            }

            /// The code for a name on the wire.
            pub fn parse(text: &str) -> ErrorCode {
                match text {
                    $( $word => ErrorCode::$code, )+
                    _ => ErrorCode::Other(text.to_owned()),
                }
            }

            /// Whether the same request may succeed later.
            pub fn retry(&self) -> bool {
                match self {
                    $( ErrorCode::$code => $retry, )+
                    ErrorCode::Other(_) => false,
                }
            }
        }
    };
}

codes! {
    /// The line is not JSON, or not UTF-8. The requester must correct the line.
    BadJson = ("BAD_JSON", false),
    /// The line is JSON but not an object. The requester must correct the line.
    NotAnObject = ("NOT_AN_OBJECT", false),
    /// A required field is missing; `DETAIL` names it. The requester must add it.
    MissingField = ("MISSING_FIELD", false),
    /// A field has a wrong type or value; `DETAIL` names it. The requester must correct it.
    BadField = ("BAD_FIELD", false),
    /// This node does not know the task. `protocol.md` lists all tasks.
    UnknownTask = ("UNKNOWN_TASK", false),
    /// The line is longer than [`super::MAX_LINE_BYTES`]. The node closes the connection after this answer.
    LineTooLong = ("LINE_TOO_LONG", false),
    /// The line did not end within [`super::LINE_DEADLINE`]. The node closes the connection after this answer.
    LineTooSlow = ("LINE_TOO_SLOW", true),
    /// The requested item was not found on this node. It may appear later.
    NotFound = ("NOT_FOUND", true),
    /// Only a native peer may send this message, and only on its own connection.
    NotNative = ("NOT_NATIVE", false),
    /// This node cannot take another connection or stream now. The requester should wait.
    Busy = ("BUSY", true),
    /// This node is stopping. The requester should use another node.
    Stopping = ("STOPPING", true),
    /// The queue has reached its limit of jobs or bytes; `DETAIL` says which. The job was not accepted. The requester
    /// should wait.
    QueueFull = ("QUEUE_FULL", true),
    /// The disk refused to write; `DETAIL` says why. The job was not accepted. Jobs that were accepted before are not
    /// lost. The requester should wait.
    StoreFailed = ("STORE_FAILED", true),
    /// The disk is so slow that the result is not known yet; `DETAIL` says how long it has taken. The request may have
    /// been carried out. The requester should send it again, and give a job the same `KEY`.
    StoreSlow = ("STORE_SLOW", true),
    /// The service or method is not currently offered here. A `CALL` without fields lists what is.
    NoService = ("NO_SERVICE", true),
    /// The call timed out; `DETAIL` says what it was waiting for. The call may have been carried out.
    TimedOut = ("TIMED_OUT", false),
    /// The service answered with an error. `DETAIL` comes from the service.
    Failed = ("FAILED", false),
    /// The node or worker that served the call is gone, and the call may have been carried out. The requester may
    /// repeat it if doing it twice is harmless.
    Lost = ("LOST", false),
    /// The job's status does not allow this; `DETAIL` names the status. Nothing has changed.
    WrongState = ("WRONG_STATE", false),
    /// This node is a worker and keeps no jobs. The requester should use its master, which `DETAIL` names.
    NotAMaster = ("NOT_A_MASTER", false),
    /// Fewer than a majority of the voters answer, so the group cannot decide anything. `DETAIL` says how many are
    /// missing and which. Nothing has changed, as far as this node knows. The requester should wait, or restart one of
    /// the missing voters.
    NoQuorum = ("NO_QUORUM", true),
    /// The group has no leader at the moment, though a majority may be reachable. The requester should retry shortly.
    NoLeader = ("NO_LEADER", true),
    /// This node does not belong to a group yet; `DETAIL` says what it waits for. The requester should wait, or use a
    /// member.
    NoGroup = ("NO_GROUP", true),
    /// Somebody else holds the lease; `DETAIL` names the holder. The requester should wait and ask again.
    Held = ("HELD", true),
    /// Only members of this group may send this message, and the requester has not proved on this connection that it
    /// knows the group key. It must do so first.
    NotAMember = ("NOT_A_MEMBER", false),
    /// The lease is no longer the requester's: it was released, has expired, or belongs to somebody else. The requester
    /// must stop whatever the lease protects, and acquire the lease again.
    Over = ("OVER", false),
    /// This tick of a schedule, or a later one, was already claimed. The client must not run it.
    Claimed = ("CLAIMED", false),
    /// This node requires authentication, and the connection has no valid token. The requester must send one in
    /// `HELLO`.
    Unauthorized = ("UNAUTHORIZED", false),
    /// The token is valid but does not allow this; `DETAIL` says what is missing. The requester needs another token.
    Forbidden = ("FORBIDDEN", false),
    /// The two programs have different protocol numbers. `DETAIL` says which of them must be upgraded.
    OtherProtocol = ("OTHER_PROTOCOL", false),
}
