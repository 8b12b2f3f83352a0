//! The edge: a state machine for each link that turns bytes into messages and messages into bytes. It does no I/O
//! itself.
//!
//! Other programs in the classroom speak older generations of the protocol, such as 2025/2 and 2026/1. The edge finds
//! out which form the other side understands, and answers in that form.

mod cycle;
mod edge;
mod error_counts;
mod gen2025_2;
pub(super) mod gen2026_1;
mod loans;
mod memory;
mod native;
pub(super) mod opening;
mod seed;
mod spelling;

pub use edge::{Edge, Probe};
pub use error_counts::ErrorCounts;
pub use memory::DialectMemory;
pub use opening::Opening;

use super::{Body, Message, ServerId};
use crate::declaration::declare::words;

words! {
    /// A generation of the protocol, as far as its heartbeats and their answers differ from those of others.
    /// Its word names it in `--peer host:port,dialect=NAME`, in `HELLO` and in the store.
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

/// What the edge asks its caller to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decoded {
    /// Hand this message to the core.
    Message(Message),
    /// The error answer for an invalid line that came right after a registration. It must be written after the answer
    /// to that, so the edge leaves it to the [`super::Session`].
    Refused(Box<Message>),
    /// A line that this node cannot use as an answer, on a link that this node opened. Tell the core, which reports it
    /// to people. Send no answer.
    Stray {
        /// The beginning of the line: at most [`super::MAX_QUOTE`] characters, without control characters.
        line: String,
        /// What is wrong with the line, if it is an answer or no JSON object.
        wrong: Option<&'static str>,
    },
    /// An invalid or unknown line on an accepted link, which the edge answers only if a person may have typed it. Tell
    /// the core as its `Input::Ignored`.
    Ignored {
        /// What is wrong with the line, for people.
        why: &'static str,
        /// The beginning of the line: at most [`super::MAX_QUOTE`] characters, without control characters.
        line: String,
        /// A refusal to send after all, if the line clearly asks for workers. The core adds the ID of this node.
        refusal: Option<Box<Message>>,
    },
    /// Send what is queued, then close the connection. Read nothing more from it.
    Close(CloseReason),
}

/// Why the edge wants a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CloseReason {
    /// A line is longer than the limit. An error answer is queued.
    LineTooLong,
    /// A line was begun but not ended in time. An error answer is queued.
    LineTooSlow,
    /// The other side speaks HTTP, which an edge does not serve. If it opened the connection, a 501 answer is queued.
    Http,
    /// The first bytes looked like the beginning of HTTP, and then nothing more came.
    HeadTooSlow,
    /// The other side speaks TLS, and this node has no certificate. If it opened the connection, an error answer is
    /// queued.
    Tls,
}

/// Answers that are written once and shared by all edges of a node.
#[derive(Clone, Debug)]
pub struct Prepared {
    /// The answer to the bare heartbeat, newline included.
    pub bare_heartbeat: Vec<u8>,
}

impl Prepared {
    /// Prepares the answers of the node with this ID.
    pub fn new(server_id: &ServerId) -> Prepared {
        let mut bare_heartbeat = Vec::new();
        seed::alive(server_id, None, &mut bare_heartbeat);
        Prepared { bare_heartbeat }
    }

    fn server_id(&self) -> Option<ServerId> {
        let Body::HeartbeatAnswer(answer) = super::decode(self.bare_heartbeat.trim_ascii_end()).ok()?.body else {
            return None;
        };
        Some(answer.server_id)
    }
}
