//! Prints the answers of commands, as text, tables or JSON.

pub(super) mod command_output;
pub(super) mod pretty;
pub(super) mod table;
pub(crate) mod tagged;
