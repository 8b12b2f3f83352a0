//! Messages about workers: their work, their services, their loans, and what operators order.

pub mod apps;
pub(crate) mod control;
pub(crate) mod farm;
pub mod favours;
pub mod guests;
pub mod inner_call;
pub(crate) mod loan;
pub(crate) mod service;
pub mod slots;
