//! The state machines by which masters know of each other: the `registry` with its heartbeats, `gossip`, and shared
//! `values`.
//!
//! It uses `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod gossip;
mod heartbeat;
pub mod peer;
pub mod registry;
pub mod values;
