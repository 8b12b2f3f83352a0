//! Messages that only programs of the classroom use, beside generation 2026/2 in `course`.

pub(crate) mod piggyback;
pub(crate) mod report;
pub mod version1;
