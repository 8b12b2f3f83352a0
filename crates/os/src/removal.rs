//! Deletes the files that a job leaves behind, even if the job has removed their permissions.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Deletes a file, link or directory tree, restoring directory permissions where necessary. Does not follow links.
/// Succeeds if the path does not exist.
pub fn remove_all(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {}
        _ => return Ok(()),
    }
    fs::remove_dir_all(path).or_else(|_| {
        path.parent().into_iter().for_each(unlock);
        let mut dirs = vec![path.to_owned()];
        while let Some(dir) = dirs.pop() {
            if dir.symlink_metadata().is_ok_and(|it| it.is_dir()) {
                unlock(&dir);
                dirs.extend(fs::read_dir(&dir).into_iter().flatten().flatten().map(|entry| entry.path()));
            }
        }
        fs::remove_file(path).or_else(|_| fs::remove_dir_all(path))
    })
}

/// Gives the owner of a directory all permissions.
#[cfg(unix)]
fn unlock(dir: &Path) {
    use std::os::unix::fs::PermissionsExt;
    if let Some(mode) = dir.metadata().ok().map(|it| it.permissions().mode()).filter(|mode| mode & 0o700 != 0o700) {
        let _: io::Result<()> = fs::set_permissions(dir, fs::Permissions::from_mode(mode | 0o700));
    }
}

/// Does nothing, because on this system the standard library deletes read-only files by itself.
#[cfg(not(unix))]
fn unlock(_: &Path) {}
