//! The wire format: lines, messages, limits, errors, and the dialects of the classroom programs.
//!
//! [`Message`] documents the protocol: each line that a node reads or writes is one of its variants. `protocol.md`
//! describes the same protocol for people who write clients or type lines into netcat.
//!
//! Code belongs here if it says how a value is written, which values are valid, or what a message requires of its
//! sender and of the receiver's release. Code that decides what to do with a value belongs to the crate that acts on
//! it, or to `conventions` if clients and nodes must agree. Code that needs no message type belongs to `primitives`.
//!
//! Each connection has a [`Session`], which converts between bytes and messages. It does no I/O: it maps `(bytes, now)`
//! to messages and a deadline. It keeps answers in request order, and signals when to stop reading because too many are
//! pending. Its [`Edge`] splits the bytes into lines, detects other protocols from their first bytes, and writes
//! answers in the peer's dialect. The rest of the node never deals with bytes or dialects.
//!
//! ```text
//!   socket bytes ──> Session ──> Message, RequestSeq ──> core ──> RequestSeq, Message ──> Session ──> socket bytes
//!                     │ malformed, unknown, too long: answered here
//!                     └ bare heartbeat: answered here, and only counted
//! ```
//!
//! A node never replies to an answer with an error, because two nodes that misunderstand each other would argue for
//! ever.

mod address;
pub mod cause;
mod classroom;
mod cluster;
mod consensus;
pub mod course;
mod declaration;
mod decode;
mod dialect;
mod encode;
mod error;
pub mod facts;
mod framing;
mod jobs;
mod json;
pub mod log_text;
mod message;
mod message_groups;
mod names;
mod protocol;
pub mod stable_text;
mod workers;

pub use address::{Address, AddressError, Host};
pub use classroom::piggyback::Piggyback;
pub use classroom::report::{
    BorrowedWorker, Iso8601, MachineReport, MasterReport, NeighbourReport, Report, TasksReport, ThresholdsReport,
    WorkersReport,
};
pub use classroom::version1;
pub use cluster::access::*;
pub use cluster::event::*;
pub use cluster::nodes::*;
pub use cluster::why::*;
pub use cluster::{doctor, expiry, gossip, shared, third_party};
pub use consensus::group::*;
pub use consensus::ledger::*;
pub use consensus::ledger_json::{group_id, raft_ids};
pub use consensus::settings::SettingName;
pub use consensus::{exercise, non_voters};
pub use declaration::json_object::{JsonReader, push_object};
pub use declaration::schema;
pub use declaration::schema::{http_task, is_text_field};
pub use decode::guess::is_error;
pub use decode::{Undecoded, decode};
pub use dialect::PeerProbe;
pub use dialect::sniff::detect_protocol;
pub use dialect::{CloseReason, Decoded, Dialect, DialectMemory, Edge, ErrorCounts, Prepared, SniffedProtocol};
pub use encode::{ObjectWriter, ReportNames, encode, encode_named_report, encode_report, push_number};
pub use error::{ErrorAnswer, ErrorCode};
pub use framing::datagram::{DISCOVERY_PORT, Undecodable, decode_datagram, encode_datagram};
pub use framing::session::{MAX_WAITING, RequestSeq, Session};
pub use jobs::after::*;
pub use jobs::history::*;
pub use jobs::job::*;
pub use jobs::job_options::*;
pub use jobs::needs::Needs;
pub use jobs::records::*;
pub use jobs::replication::*;
pub use jobs::retry::*;
pub use jobs::stats::*;
pub use jobs::target::*;
pub use jobs::{
    accounting, batch, batch_control, batch_names, checkpoint, command, conda, files, gpus, needs, option_table,
    output_cursor, places, project, schedule, series, setup, software, status_words, terminal, time_left, timeline,
    traffic, usage,
};
pub use json::Json;
pub use message::*;
pub use mutirao_primitives::limits::*;
pub use mutirao_primitives::{
    InvalidInput, JsonStream, Stream, changed_paths, json_mistake, name_filter, observation, shell, text, time,
};
pub use names::*;
pub use protocol::{Protocol, encode_client_greeting};
pub use workers::control::*;
pub use workers::farm::*;
pub use workers::loan::*;
pub use workers::service::*;
pub use workers::{apps, credit, guests, inner_call, slots};
