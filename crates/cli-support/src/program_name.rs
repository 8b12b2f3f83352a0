//! The two names of the program.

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
    /// The name as typed.
    pub fn as_str(self) -> &'static str {
        match self {
            ProgramName::Node => "node",
            ProgramName::Mutirao => "mutirao",
        }
    }

    /// The name under which this process was started; `node` for any other name.
    pub fn called() -> ProgramName {
        if PROGRAM.as_str() == ProgramName::Mutirao.as_str() { ProgramName::Mutirao } else { ProgramName::Node }
    }

    /// What to type to start this program again: its path if it was started by path, as `cargo run` does.
    pub fn typed() -> String {
        let path = env::args_os()
            .next()
            .and_then(|path| path.into_string().ok())
            .filter(|path| path.contains(['/', '\\']) && !path.contains(char::is_whitespace));
        path.unwrap_or_else(|| PROGRAM.to_string())
    }
}
