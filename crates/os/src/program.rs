//! The name of this program in the commands that its messages suggest.
//!
//! The wheel and the Debian package put only `mutirao` on the PATH, where `node` is missing or is Node.js. Messages
//! that a node sends to other processes say `node`, because it does not know how they were started.

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fmt};

/// Displays as `mutirao` if this process was started under that name, and otherwise as `node`.
pub const PROGRAM: Program = Program;

/// The type of [`PROGRAM`].
#[derive(Clone, Copy, Debug)]
pub struct Program;

impl Program {
    /// `mutirao` or `node`.
    pub fn as_str(self) -> &'static str {
        static NAME: LazyLock<&str> = LazyLock::new(|| name_of(env::args_os().next().unwrap_or_default().as_ref()));
        *NAME
    }

    /// Puts this name into each command in backticks. The text is a constant, so users' text is never rewritten.
    pub fn substitute(self, text: &'static str) -> String {
        text.replace("`node ", &format!("`{self} "))
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

fn name_of(path: &Path) -> &'static str {
    if path.file_stem().is_some_and(|stem| stem == "mutirao") { "mutirao" } else { "node" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_but_mutirao_counts_as_node() {
        let paths = ["/usr/bin/mutirao", "mutirao.exe", "target/debug/node", "something-else", ""];
        assert_eq!(paths.map(|path| name_of(path.as_ref())), ["mutirao", "mutirao", "node", "node", "node"]);
    }
}
