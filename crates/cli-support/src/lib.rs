//! What every command of the program needs: exit codes, the types of option values, credentials, signals and the
//! program's name. The command line and the crates with the logic of single commands share it.
//!
//! It may use `client` and what is below that. It defines no command.

pub mod credentials;
pub mod exit;
pub mod interrupts;
pub mod option_types;
pub mod options;
mod program_name;

use std::env;
use std::io::{self, IsTerminal};

pub use program_name::ProgramName;

/// Whether to colour standard output: it is a terminal, and `NO_COLOR` is not set.
pub fn has_colours() -> bool {
    io::stdout().is_terminal() && env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}
