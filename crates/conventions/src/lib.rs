//! The rules that clients, masters and workers must apply in the same way, such as which batch a name refers to.
//!
//! A rule belongs here only if it has no single owner: a decision that one crate makes stays in that crate, and the
//! encoding of its result is in `wire`. This crate keeps no state, and uses no sockets, clocks, threads or randomness.

pub mod batch_names;
pub mod expiry;
pub mod outside_paths;
pub mod own_workers;
pub mod software;
pub mod time_limits;
pub mod variables;
