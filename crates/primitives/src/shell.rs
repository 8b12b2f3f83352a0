//! Splits, quotes and searches shell command lines.
//!
//! The functions take the arguments of a command or a line, accept any text, and never fail. [`ShellLexer`] follows
//! quotes, comments and here-documents as a shell does. The functions that split and search are heuristics: they also
//! look into quoted text, which may be code for another program, and expand nothing. Their answers decide where jobs
//! run and which files they get, so a change can alter the identities of stored jobs.

use crate::InvalidInput;

mod expansion;
mod quoting;
mod search;
mod split;
mod syntax;
mod variables;

pub use expansion::{expanded, is_simple, unexpanded_words};
pub use quoting::{quoted, quoted_line, readable_line, shell_word};
pub use search::{
    appended_paths, created_directories, may_use_variable, mentions_file, mentions_program, mentions_variable,
    runs_python_on_path, words_after,
};
pub use split::{possible_paths, simple_commands, words};
pub use syntax::{HereDoc, ShellLexer, SyntaxContext, is_name_char};
pub use variables::ignores_directory;

/// The shell that runs command lines on the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shell {
    Sh,
    Bash,
    /// The `cmd.exe` of Windows.
    Cmd,
}

impl Shell {
    const ALL: [Shell; 3] = [Shell::Sh, Shell::Bash, Shell::Cmd];

    /// Parses the value of `--shell`.
    pub fn parse(name: &str) -> Result<Shell, InvalidInput> {
        Shell::ALL.into_iter().find(|shell| shell.words()[0] == name).ok_or_else(|| "expected sh, bash or cmd".into())
    }

    /// The program and arguments that precede the command line, such as `sh -c`.
    pub fn words(self) -> &'static [&'static str] {
        match self {
            Shell::Sh => &["sh", "-c"],
            Shell::Bash => &["bash", "-c"],
            Shell::Cmd => &["cmd", "/D", "/V:OFF", "/S", "/C"],
        }
    }

    /// Recognises a command that begins with a shell's [`words`](Shell::words). Returns the shell and the remaining
    /// arguments, starting with the command line.
    pub fn from_command<'a, 'w>(command: &'a [&'w str]) -> Option<(Shell, &'a [&'w str])> {
        Shell::ALL.into_iter().find_map(|shell| Some((shell, command.strip_prefix(shell.words())?)))
    }

    /// The escape character, both for the shell itself and before a placeholder.
    pub fn escape(self) -> char {
        if self == Shell::Cmd { '^' } else { '\\' }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_is_recognised_by_exactly_its_words() {
        for shell in Shell::ALL {
            let command = [shell.words(), &["a | b", "name"]].concat();
            assert_eq!(Shell::from_command(&command), Some((shell, &["a | b", "name"][..])));
        }
        for command in [&["sh", "script"][..], &["bash", "-ec", "a"], &["cmd", "/C", "a"], &[]] {
            assert_eq!(Shell::from_command(command), None);
        }
    }
}
