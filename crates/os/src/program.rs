//! The program name to use in messages that suggest a command.
//!
//! The wheel and the Debian package put only `mutirao` on the PATH, where `node` is missing or is Node.js. Messages
//! that a node sends to other processes say `mutirao`, which works in every installation.

use std::path::Path;
use std::sync::LazyLock;
use std::{env, fmt};

/// Displays as `mutirao` if this process was started under that name, and otherwise as `node`.
pub const PROGRAM: InvokedName = InvokedName;

/// The type of [`PROGRAM`].
#[derive(Clone, Copy, Debug)]
pub struct InvokedName;

impl InvokedName {
    /// `mutirao` or `node`.
    pub fn as_str(self) -> &'static str {
        static NAME: LazyLock<&str> = LazyLock::new(|| name_of(env::args_os().next().unwrap_or_default().as_ref()));
        *NAME
    }

    /// Replaces `mutirao` with the invoked name in each command in backticks. Only static text is accepted, so user
    /// input is never rewritten.
    pub fn substitute(self, text: &'static str) -> String {
        text.replace("`mutirao ", &format!("`{self} "))
    }
}

impl fmt::Display for InvokedName {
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
