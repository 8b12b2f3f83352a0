//! `mutirao member`: lists, drains and changes the masters and workers of a cluster.

pub(super) mod drain;
pub(super) mod gpus;
pub(super) mod group;
pub(super) mod ls;
pub(super) mod masters;
pub(super) mod workers;
