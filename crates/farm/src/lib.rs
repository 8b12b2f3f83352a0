//! The state machines with which a master tracks and uses its workers: the `farm`, and `calls` to services.
//!
//! This crate depends on `loans`, `state-machine` and `wire`, and uses no socket, clock, thread or source of
//! randomness.

pub mod calls;
pub mod farm;
