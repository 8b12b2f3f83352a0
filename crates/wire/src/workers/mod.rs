//! Messages about workers: their assignments, services and loans, and operator commands.

pub mod apps;
pub(crate) mod control;
pub mod credit;
pub(crate) mod farm;
pub mod guests;
pub mod inner_call;
pub(crate) mod loan;
pub(crate) mod service;
pub mod slots;
