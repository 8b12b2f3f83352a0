//! Recognises what in a user's directory is not data: the client's own leftovers, environments and Git's directory.
//! Clients and workers must agree on these.

use std::path::Path;

use crate::Name;

/// The directory in a project that has a folder for each job whose files could not be merged.
pub const CONFLICTS: &str = ".mutirao-conflicts";

/// The start of the name of a trash on another file system than the state directory. The number of its user follows.
pub const TRASH_PREFIX: &str = ".mutirao-trash-";

/// The directory among a job's outputs that has what the job wrote to `..`.
pub const PARENT: &str = ".mutirao-parent";

/// Why a file was set aside as `.NAME.LABEL-N`.
const LABELS: [&str; 4] = ["edited", "deleted", "earlier", "outdated"];

/// A directory with one of these entries is an environment of Python or conda, which works only where it was made.
pub const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];

/// Package managers own the directories with these names.
const ENVIRONMENTS: [&str; 5] = [".venv", ".pixi", "node_modules", ".tox", ".nox"];

/// Whether the client has given this name to a partial download.
pub fn is_partial(name: &str) -> bool {
    let digits = name.strip_prefix('.').and_then(|rest| rest.strip_suffix(".part"));
    digits.is_some_and(|digits| digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether the client has given this name to a partial download, a version that it has set aside, or a trash.
pub fn is_bookkeeping(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let suffix = name.strip_prefix('.').and_then(|rest| rest.rsplit_once('.')?.1.split_once('-'));
    suffix.is_some_and(|(label, number)| LABELS.contains(&label) && is_number(number))
        || is_partial(name)
        || name == CONFLICTS
        || name.starts_with(TRASH_PREFIX)
}

/// Whether there is a directory with installed packages at this path.
pub fn is_environment(dir: &Path) -> bool {
    ENVIRONMENTS.iter().any(|name| dir.ends_with(name)) && dir.is_dir()
        || ENVIRONMENT_MARKERS.iter().any(|marker| dir.join(marker).exists())
}

/// Whether a path is `.git` or leads through it. Git runs hooks and commands from its configuration, so other spellings
/// count too: some disks ignore case or invisible characters, or have short names.
pub fn is_in_git(path: &Path) -> bool {
    let is_invisible =
        |it| matches!(it, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    path.iter()
        .any(|part| matches!(&*part.to_string_lossy().to_lowercase().replace(is_invisible, ""), ".git" | "git~1"))
}

/// The outermost directory at or above `name` for which `is_meant` holds.
pub fn outermost(name: &Name, mut is_meant: impl FnMut(&Name) -> bool) -> Option<Name> {
    let above = std::iter::successors(Some(name.clone()), |name| Some(name.parent()));
    Vec::from_iter(above.take_while(|name| !name.is_empty())).into_iter().rev().find(|dir| is_meant(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_the_client_gives_are_bookkeeping() {
        let partial = format!(".{}.part", "0f".repeat(16));
        for name in [".a.s.edited-1", "..env.deleted-12", ".mutirao-trash-1000", CONFLICTS, &partial] {
            assert!(is_bookkeeping(name), "{name}");
        }
        for name in ["a.edited-1", ".edited-1", ".a.edited-", ".a.edited-x", ".a.part", ".mutiraoignore"] {
            assert!(!is_bookkeeping(name), "{name}");
        }
    }
}
