//! `mutirao class`: checks, records and watches the programs of other teams.

pub(super) mod check;
pub(super) mod course;
pub(super) mod partner;
pub(super) mod record;
pub(super) mod replay;
pub(super) mod supervisor;
