//! The state machines through which masters track each other: the peer `registry` with its heartbeats, `gossip`, and
//! the shared key-value store (`values`).
//!
//! This crate depends on `state-machine` and `wire`. It uses no sockets, clocks, threads or sources of randomness.

pub mod gossip;
mod heartbeat;
pub mod peer;
pub mod registry;
pub mod values;
