//! The state machines that manage jobs on a master: the job queue, replication to a second master, and the history of
//! finished jobs and events.
//!
//! This crate depends on `state-machine` and `wire`, and uses no socket, clock, thread or source of randomness.

pub mod history;
pub mod queue;
pub mod replication;

pub use queue::ServiceCounts;
