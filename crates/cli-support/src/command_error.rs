//! The error with which any command ends: an exit code, a cause and hints.
//!
//! Commands return it, and the program's entry point prints it. Crates keep their own typed errors, because code
//! decides by type; a `CommandError` is only for people. `?` turns any error into one with [`exit::FAILURE`].

use std::fmt::Display;
use std::io::{self, Write};

use mutirao_wire::text::printable_with_tabs;

use crate::exit;

/// The result of a command. By default its value is the exit code, which need not be 0: a command that has reported a
/// failed job has no error of its own.
pub type CliResult<T = u8> = Result<T, CommandError>;

/// Why a command has stopped. It does not implement `Display`, so that `?` can convert everything that does.
#[derive(Debug)]
pub struct CommandError {
    code: u8,
    cause: String,
    hints: Vec<String>,
    is_before_any_change: bool,
}

impl CommandError {
    /// An error with one of the codes in [`exit`].
    pub fn new(code: u8, cause: impl Display) -> CommandError {
        CommandError { code, cause: cause.to_string(), hints: Vec::new(), is_before_any_change: false }
    }

    /// The command line, environment or configuration file is invalid, and nothing was started.
    pub fn usage(cause: impl Display) -> CommandError {
        CommandError::new(exit::USAGE, cause)
    }

    /// Adds what the user can do, or should know about the state, as a clause without a full stop.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Display) -> CommandError {
        self.hints.push(hint.to_string());
        self
    }

    /// Makes the message end by saying that nothing was changed.
    #[must_use]
    pub fn before_any_change(self) -> CommandError {
        CommandError { is_before_any_change: true, ..self }
    }

    /// What has happened, for a command in which this error is only one step's.
    pub fn cause(&self) -> &str {
        &self.cause
    }

    pub fn exit_code(&self) -> u8 {
        self.code
    }

    /// The cause and the hints as one sentence, and then whether nothing was changed.
    pub fn message(&self) -> String {
        let message = self.hints.iter().fold(self.cause.clone(), |message, hint| format!("{message}; {hint}"));
        if self.is_before_any_change { message + ". Nothing was changed" } else { message }
    }

    /// The error as it is printed, with its newline and without control characters.
    pub fn line(&self) -> String {
        format!("error: {}\n", printable_with_tabs(&self.message()))
    }

    /// Prints the error on standard error, and returns its exit code.
    pub fn report(self) -> u8 {
        // Ignore write errors: the exit code must be returned even if standard error is a closed pipe.
        let _: io::Result<()> = io::stderr().write_all(self.line().as_bytes());
        self.code
    }
}

impl<E: Display> From<E> for CommandError {
    fn from(cause: E) -> CommandError {
        CommandError::new(exit::FAILURE, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_follow_the_cause_and_other_errors_are_failures() {
        let error = CommandError::usage("no inputs").with_hint("nothing was sent").with_hint("see --help");
        assert_eq!((error.exit_code(), &*error.message()), (exit::USAGE, "no inputs; nothing was sent; see --help"));
        let error = CommandError::usage("no port").before_any_change();
        assert_eq!((error.cause(), &*error.message()), ("no port", "no port. Nothing was changed"));
        assert_eq!(CommandError::from(io::Error::other("no disk")).exit_code(), exit::FAILURE);
    }
}
