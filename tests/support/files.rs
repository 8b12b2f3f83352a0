//! Lists and copies directories. An unreadable directory counts as empty, because the node may be creating or deleting
//! it.

use std::fs;
use std::path::{Path, PathBuf};

/// The entries of a directory, sorted.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect();
    all.sort();
    all
}

/// The files below a directory, at any depth.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    entries(directory).into_iter().flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// Copies the state directory of a running node, giving the state that it would recover after `kill -9`.
pub(crate) fn copy_of_live_state(state: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("a temporary directory can be made");
    for file in files(state) {
        let target = copy.path().join(file.strip_prefix(state).expect("it is below the state"));
        fs::create_dir_all(target.parent().expect("it is below the copy")).expect("the copy is writable");
        // The node may have replaced the file meanwhile.
        let _ = fs::copy(&file, target);
    }
    copy
}

/// The contents of all files in a directory whose names begin with `prefix`. A job that is repeated after a lost attempt
/// cannot append to a log, so each attempt leaves a file of its own.
pub(crate) fn joined(directory: &Path, prefix: &str) -> String {
    let has_prefix = |path: &PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix));
    entries(directory).into_iter().filter(has_prefix).filter_map(|path| std::fs::read_to_string(path).ok()).collect()
}
