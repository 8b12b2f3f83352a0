//! Error answers and their codes.

/// An error answer: `{"TASK":"...","RESPONSE":"ERROR","ERROR":"<code>","DETAIL":"...","RETRY":true|false}`.
///
/// A request is either carried out completely or not at all. After [`ErrorCode::TimedOut`], [`ErrorCode::Lost`],
/// [`ErrorCode::Failed`] and [`ErrorCode::StoreSlow`] it may have been carried out. Every other code means that nothing
/// has changed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ErrorAnswer {
    /// `TASK` of the request. Empty if the line had none.
    pub task: String,
    /// `ERROR`: the code, for programs.
    pub code: ErrorCode,
    /// `DETAIL`: one sentence for people. It names the field and what was expected.
    pub detail: String,
    /// `RETRY`: whether the same line may succeed later.
    pub retry: bool,
}

impl ErrorAnswer {
    /// Makes an error answer. The code determines `RETRY`.
    pub fn new(task: impl Into<String>, code: ErrorCode, detail: impl Into<String>) -> ErrorAnswer {
        let retry = code.retry();
        ErrorAnswer { task: task.into(), code, detail: detail.into(), retry }
    }
}

/// Declares the codes, each with its word on the wire and its `RETRY`.
macro_rules! codes {
    ($( $(#[$doc:meta])* $code:ident = ($word:literal, $retry:literal), )+) => {
        /// What went wrong, and what the asker should do.
        #[derive(Clone, Debug, PartialEq, Eq, Hash)]
        pub enum ErrorCode {
            $( $(#[$doc])* $code, )+
            /// An unknown code from another program, unchanged.
            Other(String),
        }

        impl ErrorCode {
            /// The word on the wire.
            pub fn as_str(&self) -> &str {
                match self {
                    $( ErrorCode::$code => $word, )+
                    ErrorCode::Other(code) => code,
                }
            }

            /// The code for a word on the wire.
            pub fn parse(text: &str) -> ErrorCode {
                match text {
                    $( $word => ErrorCode::$code, )+
                    _ => ErrorCode::Other(text.to_owned()),
                }
            }

            /// Whether the same line may succeed later.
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
    /// The line is not JSON, or not UTF-8. The asker must correct the line.
    BadJson = ("BAD_JSON", false),
    /// The line is JSON but not an object. The asker must correct the line.
    NotAnObject = ("NOT_AN_OBJECT", false),
    /// A required field is missing; `DETAIL` names it. The asker must add it.
    MissingField = ("MISSING_FIELD", false),
    /// A field has a wrong type or value; `DETAIL` names it. The asker must correct it.
    BadField = ("BAD_FIELD", false),
    /// This node does not know the task. `protocol.md` lists all tasks.
    UnknownTask = ("UNKNOWN_TASK", false),
    /// The line is longer than [`super::MAX_LINE_BYTES`]. The node closes the connection after this answer.
    LineTooLong = ("LINE_TOO_LONG", false),
    /// The line did not end within [`super::LINE_DEADLINE`]. The node closes the connection after this answer.
    LineTooSlow = ("LINE_TOO_SLOW", true),
    /// The requested thing is not here. It may be here later.
    NotFound = ("NOT_FOUND", true),
    /// Only a native peer may send this message, and only on its own connection.
    NotNative = ("NOT_NATIVE", false),
    /// This node cannot take another connection or stream now. The asker should wait.
    Busy = ("BUSY", true),
    /// This node is stopping. The asker should use another node.
    Stopping = ("STOPPING", true),
    /// The queue has reached its limit of jobs or bytes; `DETAIL` says which. The job was not accepted. The asker
    /// should wait.
    QueueFull = ("QUEUE_FULL", true),
    /// The disk refused to write; `DETAIL` says why. The job was not accepted. Jobs that were accepted before are not
    /// lost. The asker should wait.
    StoreFailed = ("STORE_FAILED", true),
    /// The disk is so slow that the result is not known yet; `DETAIL` says how long it has taken. The request may have
    /// been carried out. The asker should send it again, and give a job the same `KEY`.
    StoreSlow = ("STORE_SLOW", true),
    /// Nobody offers that service or method here now. A bare `CALL` shows what is offered.
    NoService = ("NO_SERVICE", true),
    /// The time limit of the call is over; `DETAIL` says what the call waited for. The call may have been carried out.
    TimedOut = ("TIMED_OUT", false),
    /// The service answered with an error. `DETAIL` comes from the service.
    Failed = ("FAILED", false),
    /// The node or worker that served the call is gone, and the call may have been carried out. The asker may repeat it
    /// if doing it twice is harmless.
    Lost = ("LOST", false),
    /// The job's status does not allow this; `DETAIL` names the status. Nothing has changed.
    WrongState = ("WRONG_STATE", false),
    /// This node is a worker and keeps no jobs. The asker should use its master, which `DETAIL` names.
    NotAMaster = ("NOT_A_MASTER", false),
    /// Fewer than a majority of the voters answer, so the group cannot decide anything. `DETAIL` says how many are
    /// missing and which. Nothing has changed, as far as this node knows. The asker should wait, or restart one of the
    /// missing voters.
    NoQuorum = ("NO_QUORUM", true),
    /// The group has no leader at the moment, though a majority may be there. The asker should wait a moment.
    NoLeader = ("NO_LEADER", true),
    /// This node does not belong to a group yet; `DETAIL` says what it waits for. The asker should wait, or use a
    /// member.
    NoGroup = ("NO_GROUP", true),
    /// Somebody else holds the lease; `DETAIL` names the holder. The asker should wait and ask again.
    Held = ("HELD", true),
    /// Only members of this group may send this message, and this connection has not proved the group key. The asker
    /// must prove the key, or not send the message.
    NotAMember = ("NOT_A_MEMBER", false),
    /// The lease is no longer the asker's: it was released, has expired, or belongs to somebody else. The asker must
    /// stop whatever the lease protects, and acquire the lease again.
    Over = ("OVER", false),
    /// This tick of a timetable, or a later one, was already claimed. The asker must not run it.
    Claimed = ("CLAIMED", false),
    /// This node is protected, and the connection has shown no valid token. The asker must send one in `HELLO`.
    Unauthorized = ("UNAUTHORIZED", false),
    /// The token is valid but does not allow this; `DETAIL` says what is missing. The asker needs another token.
    Forbidden = ("FORBIDDEN", false),
}
