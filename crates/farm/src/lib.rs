//! The state machines of workers: a master's `farm`, the `worker` itself, `slots` that masters lend each other,
//! the loans of generation 2026/2 (`course`), and `calls` of services.
//!
//! It uses `loans`, `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod calls;
pub mod farm;
pub mod worker;

pub use worker::AssignmentView;
