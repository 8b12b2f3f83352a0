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

/// A setting of the tests, such as a seed. Panics if the variable is set and is not a number.
#[cfg(test)]
fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}
