//! `mutirao lock` and `mutirao schedule`. Both are built on named leases held in the consensus group.

pub(super) mod lease;
pub(super) mod run;
pub(super) mod schedules;
