//! Describes where a command finds the user's directories, so that its client can tell what the paths in its report
//! stand for.

use std::path::{Path, PathBuf};

use mutirao_wire::observation::{Surroundings, escape_path};

use super::PreparedCommand;

impl PreparedCommand {
    /// `root` is where the command sees its private directory.
    pub(super) fn surroundings(&self, root: Option<&Path>) -> Surroundings {
        let directory = |name: &str| {
            let dir = self.variable(name).map(PathBuf::from).filter(|dir| dir.is_absolute())?;
            // A directory that only the command's view has cannot be resolved here, and has no links.
            Some(escape_path(&dir.canonicalize().unwrap_or(dir)))
        };
        Surroundings {
            root: root.map(escape_path),
            home: directory("HOME"),
            temporary: directory("TMPDIR"),
            ..Surroundings::default()
        }
    }
}
