//! Messages of a group of masters, the entries of its ledger, and the settings that it agrees on.

pub mod exercise;
pub(crate) mod group;
pub(crate) mod ledger;
pub(crate) mod ledger_json;
pub mod non_voters;
pub(crate) mod settings;
