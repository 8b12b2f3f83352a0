//! Messages used only by classroom programs. Those of generation 2026/2 are in `course`.

pub(crate) mod piggyback;
pub(crate) mod report;
pub mod version1;
