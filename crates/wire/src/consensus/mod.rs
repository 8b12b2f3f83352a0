//! The consensus group's messages, ledger entries and shared settings.

pub mod exercise;
pub(crate) mod group;
pub(crate) mod ledger;
pub(crate) mod ledger_json;
pub mod non_voters;
pub(crate) mod settings;
