//! Walks a directory tree for callers that need the standard library's metadata of each entry.

use std::fs::Metadata;
use std::io;
use std::path::Path;

use walkdir::WalkDir;

/// A job can nest directories more deeply than a process can keep them open.
const MAX_OPEN_DIRECTORIES: usize = 32;

/// Visits the entries below `top` in the order of their names, each directory before its entries. No symlink below
/// `top` is followed.
///
/// `visit` gets the path relative to `top`, and returns whether to descend. A directory is read only after its visit,
/// and completely before the visit of its first entry, so `visit` may change or remove the entry.
pub fn walk(top: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<bool>) -> io::Result<()> {
    let mut entries = WalkDir::new(top).min_depth(1).max_open(MAX_OPEN_DIRECTORIES).sort_by_file_name().into_iter();
    while let Some(entry) = entries.next() {
        let entry = entry.map_err(walk_error)?;
        let found = entry.path().symlink_metadata().map_err(|error| error_at(entry.path(), &error))?;
        if !visit(entry.relative_path(), &found)? && entry.file_type().is_dir() {
            entries.skip_current_dir();
        }
    }
    Ok(())
}

/// Converts an error of `walkdir`, whose own message lacks the cause.
pub fn walk_error(error: walkdir::Error) -> io::Error {
    match (error.path(), error.io_error()) {
        (Some(path), Some(cause)) => error_at(path, cause),
        _ => error.into(),
    }
}

fn error_at(path: &Path, cause: &io::Error) -> io::Error {
    io::Error::new(cause.kind(), format!("{}: {cause}", path.display()))
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn entries_come_in_order_and_may_be_skipped_or_removed() {
        let top = tempfile::tempdir().unwrap();
        for dir in ["z", "skipped/a", "removed/a", "a.b", "a/c", "a/b"] {
            fs::create_dir_all(top.path().join(dir)).unwrap();
        }
        std::os::unix::fs::symlink("a", top.path().join("link")).unwrap();
        fs::write(top.path().join("file"), "").unwrap();
        let mut visited = Vec::new();
        walk(top.path(), |path, found| {
            visited.push(path.display().to_string());
            if path == "removed" {
                return fs::remove_dir_all(top.path().join(path)).map(|()| false);
            }
            Ok(path != "skipped" && !found.is_file())
        })
        .unwrap();
        assert_eq!(visited, ["a", "a/b", "a/c", "a.b", "file", "link", "removed", "skipped", "z"]);
    }

    #[test]
    fn an_error_has_the_path_and_the_cause() {
        let top = tempfile::tempdir().unwrap();
        let error = walk(&top.path().join("absent"), |_, _| Ok(true)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(error.to_string().contains("absent: No such file"), "{error}");
    }
}
