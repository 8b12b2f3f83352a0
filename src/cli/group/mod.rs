//! Commands about what the masters of a group share: members, settings, leases, values and apps.

pub(super) mod elect;
pub(super) mod fleet;
pub(super) mod lease;
pub(super) mod lease_timetables;
pub(super) mod members;
pub(super) mod settings;
pub(super) mod shared_values;
