//! Lets a node talk to each peer in that peer's dialect. Each link has a codec, its *edge*: a state machine that
//! converts between bytes and messages, and does no I/O itself.
//!
//! Other programs in the classroom speak older generations of the protocol, such as 2025/2 and 2026/1. The codec finds
//! out which form the other side understands, and answers in that form.

mod cycle;
mod edge;
mod error_counts;
mod gen2025_2;
pub(super) mod gen2026_1;
mod key_case;
mod loans;
mod memory;
mod native;
mod seed;
pub(super) mod sniff;

pub use edge::{Edge, PeerProbe};
pub use error_counts::ErrorCounts;
pub use memory::DialectMemory;
pub use sniff::SniffedProtocol;

use super::{Body, Message, ServerId};
use crate::declaration::declare::words;

words! {
    /// A generation of the protocol, distinguished by its heartbeats and their answers. Its name is used in
    /// `--peer host:port,dialect=NAME`, in `HELLO` and in the store.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Dialect of "the name of a dialect" {
        /// `native`: the form of this project. `SERVER_ID` with `NAME`, `ADDRESS`, `ROLE`, `GROUP` and the load.
        Native = "native",
        /// `seed`: a bare `{"TASK":"HEARTBEAT"}`, answered with `SERVER_ID`.
        Seed = "seed",
        /// `2025-2`: `SERVER_UUID` in the heartbeat and in its answer.
        Gen2025_2 = "2025-2",
        /// `2026-1`: `SERVER_UUID` in the heartbeat and in its answer, and `type` envelopes for loans.
        Gen2026_1 = "2026-1",
    }
}

/// The result of decoding: an action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// Hand this message to the core.
    Message(Message),
    /// The error answer for an invalid line that came right after a worker's registration. The registration must be
    /// answered first, so the codec leaves writing this error to the [`super::Session`].
    Refused(Box<Message>),
    /// A line on an outbound link that is not a usable answer. Pass it to the core, which logs it, and send no answer.
    Stray {
        /// The beginning of the line: at most [`super::MAX_QUOTE`] characters, without control characters.
        line: String,
        /// What is wrong with the line, if it is a malformed answer or not a JSON object. `None` for any other line,
        /// after which the expected answer may still arrive.
        wrong: Option<&'static str>,
    },
    /// An invalid or unknown line on an accepted link, which the codec answers only if it looks hand-typed. Pass it to
    /// the core as `Input::Ignored`.
    Ignored {
        /// What is wrong with the line, for display.
        why: &'static str,
        /// The beginning of the line: at most [`super::MAX_QUOTE`] characters, without control characters.
        line: String,
        /// If the line is clearly a request for workers, a rejection to send, because the sender is waiting for an
        /// answer. The core adds this node's id.
        refusal: Option<Box<Message>>,
    },
    /// Flush the queued output and close the connection, without reading any more.
    Close(CloseReason),
}

/// Why the codec wants a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseReason {
    /// A line is longer than the limit. An error answer is queued.
    LineTooLong,
    /// A line was not completed in time. An error answer is queued.
    LineTooSlow,
    /// The peer speaks HTTP, which this codec does not serve. If the peer opened the connection, a 501 answer is
    /// queued.
    Http,
    /// The first bytes looked like the beginning of HTTP, and then nothing more came.
    HeadTooSlow,
    /// The other side speaks TLS, and this node has no certificate. If it opened the connection, an error answer is
    /// queued.
    Tls,
}

/// Pre-encoded answers, shared by all links of a node.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The answer to the bare heartbeat, newline included.
    pub bare_heartbeat: Vec<u8>,
}

impl Prepared {
    /// Prepares the answers of the node with this ID.
    pub fn new(server_id: &ServerId) -> Prepared {
        let mut bare_heartbeat = Vec::new();
        seed::heartbeat_answer(server_id, None, &mut bare_heartbeat);
        Prepared { bare_heartbeat }
    }

    fn server_id(&self) -> Option<ServerId> {
        let Body::HeartbeatAnswer(answer) = super::decode(self.bare_heartbeat.trim_ascii_end()).ok()?.body else {
            return None;
        };
        Some(answer.server_id)
    }
}
