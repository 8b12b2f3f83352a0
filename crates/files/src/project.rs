//! Recognises the entries of a user's directory that are not data: the client's bookkeeping files, package environments,
//! caches and `.git`. Clients and workers must agree on these.

use std::path::Path;

use crate::TreePath;

/// A directory in the user's project. It has a folder for each job whose outputs could not be merged back into the
/// project.
pub const CONFLICTS_DIR: &str = ".mutirao-conflicts";

/// The name prefix of a trash directory, used for files on a different file system from the state directory. The user
/// id follows the prefix.
pub const TRASH_PREFIX: &str = ".mutirao-trash-";

/// The directory among a job's outputs that contains the files which the job wrote to `..`.
pub const PARENT: &str = ".mutirao-parent";

/// The values of `LABEL` in backup file names of the form `.NAME.LABEL-N`. Each says why the client moved the file
/// aside.
const LABELS: [&str; 4] = ["edited", "deleted", "earlier", "outdated"];

/// A directory that contains one of these entries is a Python or conda environment, which cannot be relocated.
pub const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];

/// The names of directories that are managed by package managers.
const ENVIRONMENTS: [&str; 5] = [".venv", ".pixi", "node_modules", ".tox", ".nox"];

/// Caches that tools write even when they only read or run a project.
const CACHES: [&str; 6] =
    ["__pycache__", ".pytest_cache", ".mypy_cache", ".ruff_cache", ".ipynb_checkpoints", ".DS_Store"];

/// The cache files inside `.git`. The other files there count as inputs, because a job may read the current commit.
const GIT_CACHES: [&str; 2] = ["index", "FETCH_HEAD"];

/// The directories inside `.git` that even `git status` may write: Git LFS stores each edited file that it hashes.
const GIT_CACHE_DIRECTORIES: [&str; 2] = ["lfs", "fsmonitor--daemon"];

/// Whether this relative path is a tool's cache, or inside one.
pub fn is_cache(path: &Path) -> bool {
    let has = |name: &str| path.iter().any(|part| part == name);
    let in_git = || path.iter().skip_while(|part| *part != ".git").skip(1);
    let is_git_cache = || {
        in_git().any(|part| GIT_CACHE_DIRECTORIES.iter().any(|name| part == *name))
            || in_git().last().is_some_and(|last| {
                GIT_CACHES.iter().any(|name| last == *name) || last.as_encoded_bytes().starts_with(b"sharedindex.")
            })
    };
    // A branch or a submodule may have the name of a cache.
    let is_users_name = || {
        in_git().any(|part| part == "refs")
            || in_git().zip(in_git().skip(1)).any(|it| it.0 == "modules" && it.1 == "lfs")
    };
    CACHES.into_iter().any(has) || (is_git_cache() && !is_users_name())
}

/// Whether this is the file name of one of the client's partial downloads.
pub fn is_partial(name: &str) -> bool {
    let digits = name.strip_prefix('.').and_then(|rest| rest.strip_suffix(".part"));
    digits.is_some_and(|digits| digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether this is the name of a file that the client manages: a partial download, a backup version or a trash
/// directory.
pub fn is_bookkeeping(name: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let suffix = name.strip_prefix('.').and_then(|rest| rest.rsplit_once('.')?.1.split_once('-'));
    suffix.is_some_and(|(label, number)| LABELS.contains(&label) && is_number(number))
        || is_partial(name)
        || name == CONFLICTS_DIR
        || name.starts_with(TRASH_PREFIX)
}

/// The directories at or above the canonical path `start` that could be a project, innermost first. A repository of
/// dotfiles does not make the home directory one.
pub fn possible_roots(start: &Path) -> Vec<&Path> {
    let home = std::env::home_dir().and_then(|home| home.canonicalize().ok()).unwrap_or_default();
    start.ancestors().take_while(|dir| !home.starts_with(dir) && dir.parent().is_some()).collect()
}

/// The nearest of the [`possible_roots`] that has `.git`, or else the nearest that has one of the `markers`.
pub fn nearest_root<'a>(start: &'a Path, markers: &[&str]) -> Option<&'a Path> {
    let above = possible_roots(start);
    let nearest = |names: &[&str]| above.iter().copied().find(|dir| names.iter().any(|name| dir.join(name).exists()));
    nearest(&[".git"]).or_else(|| nearest(markers))
}

/// Whether this path is a directory of installed packages.
pub fn is_environment(dir: &Path) -> bool {
    ENVIRONMENTS.iter().any(|name| dir.ends_with(name)) && dir.is_dir()
        || ENVIRONMENT_MARKERS.iter().any(|marker| dir.join(marker).exists())
}

/// Whether a path is `.git` or inside it. Writing there could make Git run hooks or commands, so other spellings of
/// `.git` count too: some file systems ignore case or invisible characters, or have 8.3 short names.
pub fn is_in_git(path: &Path) -> bool {
    let is_invisible =
        |it| matches!(it, '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{206a}'..='\u{206f}' | '\u{feff}');
    path.iter()
        .any(|part| matches!(&*part.to_string_lossy().to_lowercase().replace(is_invisible, ""), ".git" | "git~1"))
}

/// The outermost directory at or above `name` for which `predicate` holds.
pub fn outermost(name: &TreePath, mut predicate: impl FnMut(&TreePath) -> bool) -> Option<TreePath> {
    let above = std::iter::successors(Some(name.clone()), |name| Some(name.parent()));
    Vec::from_iter(above.take_while(|name| !name.is_empty())).into_iter().rev().find(|dir| predicate(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_git_writes_while_it_only_reads_is_a_cache() {
        for path in [".git/index", ".git/lfs/objects/ab", "a/.git/common/lfs/tmp/1", ".git/modules/m/sharedindex.0f"] {
            assert!(is_cache(Path::new(path)), "{path}");
        }
        for path in ["lfs/a", "index", ".git/refs/heads/index", ".git/logs/refs/heads/lfs", ".git/modules/lfs/HEAD"] {
            assert!(!is_cache(Path::new(path)), "{path}");
        }
    }

    #[test]
    fn only_names_generated_by_the_client_are_bookkeeping() {
        let partial = format!(".{}.part", "0f".repeat(16));
        for name in [".a.s.edited-1", "..env.deleted-12", ".mutirao-trash-1000", CONFLICTS_DIR, &partial] {
            assert!(is_bookkeeping(name), "{name}");
        }
        for name in ["a.edited-1", ".edited-1", ".a.edited-", ".a.edited-x", ".a.part", ".mutiraoignore"] {
            assert!(!is_bookkeeping(name), "{name}");
        }
    }
}
