//! The wire format: lines, messages, limits, errors, and the dialects of the classroom programs.
//!
//! [`Message`] documents the protocol: each line that a node reads or writes is one of its variants. `protocol.md`
//! describes the same protocol for people who write clients or type lines into netcat.
//!
//! A [`Session`] turns bytes into messages and back. There is one for each connection. It does no I/O: it maps
//! `(bytes, now)` to messages and a deadline. It keeps answers in the order of their requests, and says when the
//! connection must not be read because too many of them wait. Its [`Edge`] splits the bytes into lines, recognises other
//! protocols by their first bytes, and writes answers in the dialect that the other side speaks. The code behind them
//! never handles bytes or dialects.
//!
//! ```text
//!   socket bytes ──> Session ──> Message, Turn ──> core ──> Turn, Message ──> Session ──> socket bytes
//!                     │ malformed, unknown, too long: answered here
//!                     └ bare heartbeat: answered here, and only counted
//! ```

mod access;
mod address;
mod codecs;
mod control;
mod copies;
pub mod course;
mod datagram;
mod declare;
mod decode;
mod dialect;
pub mod doctor;
mod documents;
mod encode;
mod error;
mod event;
mod farm;
mod fields;
pub mod files;
pub mod fleet;
pub mod gossip;
mod group;
mod history;
mod job;
mod job_options;
mod json;
mod json_object;
mod ledger;
mod ledger_json;
mod limits;
mod line;
mod literal;
mod loan;
mod message;
mod mistake;
mod nodes;
mod parts;
mod piggyback;
mod records;
mod report;
mod scan;
pub mod schema;
mod service;
mod session;
mod settings;
pub mod shared;
mod stats;
mod target;
mod tasks;
pub mod text;
pub mod time;
mod values;
pub mod version1;
mod why;

pub use access::*;
pub use address::{Address, AddressError, Host};
pub use control::*;
pub use copies::*;
pub use datagram::{Undecodable, decode_datagram, encode_datagram};
pub use decode::{Undecoded, decode};
pub use dialect::opening::judge;
pub use dialect::{CloseReason, Decoded, Dialect, DialectMemory, Edge, ErrorCounts, Opening, Prepared};
pub use documents::Documents;
pub use encode::{Object, encode, encode_report, push_number};
pub use error::{ErrorAnswer, ErrorCode};
pub use event::*;
pub use farm::*;
pub use group::*;
pub use history::*;
pub use job::*;
pub use job_options::*;
pub use json::Json;
pub use json_object::{JsonReader, push_object};
pub use ledger::*;
pub use ledger_json::{group_id, raft_ids};
pub use limits::*;
pub use literal::{HasTwin, Twin};
pub use loan::*;
pub use message::*;
pub use mistake::json_mistake;
pub use nodes::*;
pub use piggyback::Piggyback;
pub use records::*;
pub use report::{
    BorrowedWorker, Iso8601, MachineReport, MasterReport, NeighbourReport, Report, TasksReport, ThresholdsReport,
    WorkersReport,
};
pub use schema::{http_task, is_text_field};
pub use service::*;
pub use session::{MAX_WAITING, Session, Turn};
pub use settings::SettingName;
pub use stats::*;
pub use target::*;
pub use why::*;
