//! HTTP on the event loop: requests, the dashboard and its viewers, and the servers that register as backends.

pub mod class;
pub(crate) mod polls;
pub(crate) mod questions;
pub(crate) mod roll_calls;
pub(crate) mod upward;
pub(crate) mod viewers;
pub(crate) mod web;
