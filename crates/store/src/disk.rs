//! Operations on files that may not exist.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Converts a `NotFound` error to `Ok(None)`.
pub(super) fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a file or a directory, if it exists.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    if_found(if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }).map(drop)
}

/// The first of the paths `candidate(1)`, `candidate(2)` and so on at which nothing exists.
pub(super) fn unused_path(candidate: impl Fn(u32) -> PathBuf) -> PathBuf {
    (1..).map(candidate).find(|path| !path.exists()).expect("there is no end of numbers")
}
