//! Commands for a class: they check, record and watch the programs of other teams.

pub(super) mod check;
pub(super) mod course;
pub(super) mod listen;
pub(super) mod load;
pub(super) mod partner;
pub(super) mod replay;
pub(super) mod supervisor;
