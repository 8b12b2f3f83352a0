//! What lies below the messages: time and durations, text as people save it, shell text, the splitting of bytes into
//! lines, and the limits of the protocol.
//!
//! Something belongs here if it needs no message. It knows no socket, clock, thread or source of randomness. Other
//! crates reach it through `wire`.

mod documents;
pub mod limits;
pub mod line;
mod mistake;
pub mod shell;
pub mod text;
pub mod time;

pub use documents::Documents;
pub use mistake::json_mistake;
