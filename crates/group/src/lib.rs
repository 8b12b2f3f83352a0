//! The state machines by which masters agree: the Raft engine (`election`), the replicated state (`ledger`), membership
//! and requests (`group`), and the apps that the leader keeps running (`apps`).
//!
//! It uses `state-machine` and `wire`, and knows no socket, clock, thread or source of randomness.

pub mod apps;
pub mod election;
pub mod group;
mod ledger;

pub use group::{AgreementConfig, GroupStanding, GroupView};
pub use ledger::{HeldLease, is_reserved};
