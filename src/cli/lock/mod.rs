//! `node lock` and `node schedule`. Both rest on a named lease of the group.

pub(super) mod lease;
pub(super) mod run;
pub(super) mod timetables;
