//! The time type that all modules share.

#[doc(inline)]
pub use mutirao_wire::time::{Seconds, Time, micros};
