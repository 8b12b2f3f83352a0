//! What a job needs from the user, and how to say so.

use std::path::{Path, PathBuf};

use mutirao_wire::shell::shell_word;
use mutirao_wire::text::printable;

/// A path of the user that a job has needed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need {
    pub kind: NeedKind,
    /// The absolute path to send or to save. It may be the directory around the file that the job has used, because the
    /// next job usually needs the next file there.
    pub path: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NeedKind {
    /// The job has lacked it, or has found another version.
    Input,
    /// The job has written there on its worker, or has tried to.
    Output,
    /// The job has lacked it, but it is never offered: it may hold credentials, or is as broad as the home directory.
    Withheld,
    /// Like `Withheld`, but it cannot have been more than the cause of a failure.
    Credential,
}

impl Need {
    /// What has happened, as a clause that follows "the job".
    pub fn describe(&self) -> String {
        let path = typed(&self.path);
        match self.kind {
            NeedKind::Input | NeedKind::Withheld => format!("needs your {path}, which its worker does not have"),
            NeedKind::Output => format!("writes to {path}, which would stay on its worker"),
            NeedKind::Credential => format!("did not get the credential {path}"),
        }
    }
}

/// A path as the user can type it.
pub(super) fn typed(path: &Path) -> String {
    shell_word(&printable(&path.to_string_lossy()))
}
