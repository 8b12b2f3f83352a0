//! The two names of the program.

use std::env;
use std::path::Path;

use clap::ValueEnum;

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
        env::args_os().next().map_or(ProgramName::Node, |path| ProgramName::of(Path::new(&path)))
    }

    /// What to type to start this program again: its path if it was started by path, as `cargo run` does.
    pub fn typed() -> String {
        let path = env::args_os()
            .next()
            .and_then(|path| path.into_string().ok())
            .filter(|path| path.contains(['/', '\\']) && !path.contains(char::is_whitespace));
        path.unwrap_or_else(|| ProgramName::called().as_str().to_owned())
    }

    fn of(path: &Path) -> ProgramName {
        match path.file_stem() {
            Some(stem) if stem == ProgramName::Mutirao.as_str() => ProgramName::Mutirao,
            _ => ProgramName::Node,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_but_mutirao_counts_as_node() {
        assert_eq!(ProgramName::of(Path::new("/usr/bin/mutirao")), ProgramName::Mutirao);
        assert_eq!(ProgramName::of(Path::new("target/debug/node")), ProgramName::Node);
        assert_eq!(ProgramName::of(Path::new("something-else")), ProgramName::Node);
    }
}
