//! Commands about the workers of a master and their loans.

pub(super) mod control;
pub(super) mod loans;
mod totals;
pub(super) mod workers;
