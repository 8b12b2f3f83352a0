//! Detects whether the program was invoked as `node` or as `mutirao`.

use std::env;

use clap::ValueEnum;
use mutirao_os::PROGRAM;

/// Names under which the program is installed. Node.js also uses the name `node`, hence the second one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ProgramName {
    /// `node`
    Node,
    /// `mutirao`
    Mutirao,
}

impl ProgramName {
    /// The name as typed on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            ProgramName::Node => "node",
            ProgramName::Mutirao => "mutirao",
        }
    }

    /// The name under which this process was started; `node` for any other name.
    pub fn current() -> ProgramName {
        if PROGRAM.as_str() == ProgramName::Mutirao.as_str() { ProgramName::Mutirao } else { ProgramName::Node }
    }

    /// The command that starts this program again: its path if it was started by path, as `cargo run` does.
    pub fn invocation() -> String {
        let path = env::args_os()
            .next()
            .and_then(|path| path.into_string().ok())
            .filter(|path| path.contains(['/', '\\']) && !path.contains(char::is_whitespace));
        path.unwrap_or_else(|| PROGRAM.to_string())
    }
}
