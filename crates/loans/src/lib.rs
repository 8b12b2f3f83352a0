//! The state machines for loans between masters: `slots` lends free slots (the default), `whole` lends whole workers,
//! and `course` lends workers with the course's protocol generation 2026/2.
//!
//! This crate depends on `state-machine` and `wire`. It uses no sockets, clocks, threads or sources of randomness.

pub mod course;
pub mod slots;
pub mod whole;
