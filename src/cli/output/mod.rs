//! Formats and prints command output as text, tables or JSON.

pub(super) mod command_output;
pub(super) mod pretty;
pub(super) mod table;
pub(crate) mod tagged;
