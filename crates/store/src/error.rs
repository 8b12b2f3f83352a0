//! Errors of the state directory.

use std::io;
use std::path::PathBuf;

/// Why the state of a node cannot be used. Nothing was changed, except that an empty directory may have been created.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    /// Another process on this machine holds the lock. Stop it, or give this node another port or data directory.
    #[error(
        "state in use by another process{}: {}; stop it, or give this node another --port or --data-dir",
        holder(*pid), dir.display()
    )]
    InUse {
        /// The locked state directory.
        dir: PathBuf,
        /// The process that holds the lock, if its pid could be read.
        pid: Option<u32>,
    },
    /// A node on another machine uses the directory. Two nodes with one identity would corrupt it.
    #[error(
        "state in use on another machine{}: {}; two nodes cannot share it: stop the other node, or give this one its own --data-dir",
        machine.as_ref().map(|name| format!(" ({name})")).unwrap_or_default(), dir.display()
    )]
    InUseElsewhere {
        /// The shared state directory.
        dir: PathBuf,
        /// The name of the other machine, if it is known.
        machine: Option<String>,
    },
    /// Several unused state directories match this node, so the choice is ambiguous.
    #[error(
        "state ambiguous: these directories all match this node: {}; choose one with --data-dir",
        dirs.iter().map(|dir| dir.display().to_string()).collect::<Vec<_>>().join(", ")
    )]
    Several {
        /// The matching directories.
        dirs: Vec<PathBuf>,
    },
    /// A file has invalid content. The operator must repair it, or discard the state with `--fresh`.
    #[error("state damaged: {}: {what}; {}repair the file, or start once with --fresh to discard all state and get a new id", file.display(), newer_version_advice(what))]
    Damaged {
        /// The path of the damaged file.
        file: PathBuf,
        /// What is wrong with the file, and what was expected.
        what: String,
    },
    /// The operating system reported an error.
    #[error("state unusable: cannot {action} {}: {error}; {}choose another directory with --data-dir, or store nothing with --ephemeral", path.display(), permission_advice(error))]
    Io {
        /// The operation that failed, such as `read`.
        action: &'static str,
        /// The path on which the operation failed.
        path: PathBuf,
        /// The underlying OS error.
        error: io::Error,
    },
    /// There is no home directory from which to derive the default directory.
    #[error("{}", mutirao_os::no_state_directory(.missing))]
    NoHome {
        /// The environment variable that is missing.
        missing: &'static str,
    },
}

/// Extra advice for the error message if the file has an unknown format version. The file is then probably intact, and
/// was written by a newer release.
fn newer_version_advice(what: &str) -> &'static str {
    if what.contains("this version reads") { "if a newer version wrote it, start that version; otherwise " } else { "" }
}

/// Extra advice for the error message if a permission is missing. The usual advice, to choose another directory, would
/// leave the existing state behind.
fn permission_advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied { "give this user read and write access to it, " } else { "" }
}

fn holder(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_format_advises_the_newer_version_first() {
        let text = |what: &str| StateError::Damaged { file: "boot.json".into(), what: what.to_owned() }.to_string();
        assert!(text("format is 7; this version reads format 1").contains("start that version; otherwise repair"));
        assert!(text("boot is 0").contains("boot is 0; repair the file"));
    }
}
