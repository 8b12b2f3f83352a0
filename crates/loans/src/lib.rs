//! The state machines of loans between masters: of free `slots`, which is the default, of `whole` workers, and of
//! workers in generation 2026/2 of the `course`.
//!
//! It uses `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod course;
pub mod slots;
pub mod whole;
