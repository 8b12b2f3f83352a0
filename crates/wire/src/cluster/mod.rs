//! Messages about the nodes themselves: identity and load, gossip, access control, shared values, events and
//! diagnostics.

pub(crate) mod access;
pub mod doctor;
pub(crate) mod event;
pub mod expiry;
pub mod gossip;
pub(crate) mod nodes;
pub mod shared;
pub mod third_party;
pub(crate) mod why;
