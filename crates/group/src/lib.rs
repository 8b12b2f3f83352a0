//! The consensus state machines of masters: the Raft engine (`election`), the replicated state (`ledger`), membership
//! and requests (`group`), and the apps that the leader keeps running (`apps`).
//!
//! This crate depends on `state-machine` and `wire`. It uses no sockets, clocks, threads or sources of randomness.

pub mod apps;
pub mod election;
pub mod group;
mod ledger;

pub use group::{AgreementConfig, GroupStanding, GroupView};
pub use ledger::{HeldLease, is_reserved, may_hold_apps};

/// Reads a numeric test setting, such as a seed, from the environment. Panics if the value is not a number.
#[cfg(test)]
fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}
