//! The state machines by which a master knows and uses its workers: the `farm`, and `calls` of services.
//!
//! It uses `loans`, `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod calls;
pub mod farm;
