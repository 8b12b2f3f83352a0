//! `mutirao job`: lists, shows and changes single jobs.

pub(super) mod change;
mod inspect;
pub(super) mod ls;
pub(super) mod retry;
pub(crate) mod show;
