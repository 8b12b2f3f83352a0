//! Commands that look at a running cluster, or talk to a node by hand.

pub(super) mod doctor;
pub(super) mod history;
pub(super) mod member_list;
pub(super) mod nodes;
pub(super) mod send;
pub(super) mod status;
pub(super) mod top;
pub(super) mod why;
