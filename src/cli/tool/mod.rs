//! `mutirao tool`: commands for testing a cluster and for sending raw requests to a node.

pub(super) mod bridge;
pub(super) mod load;
pub(super) mod privacy;
pub(super) mod send;
pub(super) mod simulate;
