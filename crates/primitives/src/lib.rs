//! Building blocks below the protocol messages: time and durations, text decoding, shell text analysis, line framing,
//! digests, and the protocol limits.
//!
//! Code belongs here if it does not depend on any message type. This crate uses no sockets, clocks, threads or
//! randomness. Crates that handle messages reach it through `wire`; the others depend on it directly.

pub mod changed_paths;
pub mod fingerprint;
mod invalid_input;
mod json_hints;
mod json_stream;
pub mod limits;
pub mod line;
pub mod name_filter;
pub mod observation;
pub mod shell;
mod stream;
pub mod text;
pub mod time;

pub use invalid_input::InvalidInput;
pub use json_hints::json_mistake;
pub use json_stream::JsonStream;
// That crate only enables Cargo features. This import keeps Cargo from reporting it as unused.
use mutirao_dependency_features as _;
pub use stream::Stream;
