//! Support code for all commands: errors, exit codes, option value types, credentials, signals and the program's name.
//! It is shared by the command line and by the crates that implement individual commands.
//!
//! This crate may use `client` and the crates below it. It defines no command.

mod command_error;
pub mod credentials;
pub mod exit;
pub mod interrupts;
pub mod option_types;
pub mod options;
mod program_name;

use std::env;
use std::io::{self, IsTerminal};

pub use command_error::{CliResult, CommandError};
pub use program_name::ProgramName;

/// Whether to colour standard output: it is a terminal, and `NO_COLOR` is not set.
pub fn use_colour() -> bool {
    io::stdout().is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
