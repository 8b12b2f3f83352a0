//! Looking into directories. One that cannot be read counts as empty: the node may be creating or deleting it.

use std::fs;
use std::path::{Path, PathBuf};

/// What a directory holds, sorted.
pub(crate) fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = fs::read_dir(directory).into_iter().flatten().flatten().map(|it| it.path()).collect();
    all.sort();
    all
}

/// The files below a directory, at any depth.
pub(crate) fn files(directory: &Path) -> Vec<PathBuf> {
    entries(directory).into_iter().flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}
