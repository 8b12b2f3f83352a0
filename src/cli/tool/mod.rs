//! `node tool`: commands for those who test a cluster or talk to a node by hand.

pub(super) mod bridge;
pub(super) mod load;
pub(super) mod send;
pub(super) mod simulate;
