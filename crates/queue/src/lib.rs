//! The state machines of jobs at their master: the `queue`, its `copies` at a second master, and the `history` of what
//! has ended.
//!
//! It uses `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod copies;
pub mod history;
pub mod queue;

pub use queue::ServiceCounts;
