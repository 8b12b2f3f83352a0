//! Deletes what a job has left, whatever it has done to it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

/// Deletes a file, a link, or a directory with everything in it, also where a job has taken the permissions away.
/// Links are not followed. It is no error if nothing is there.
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

/// On this system, the standard library deletes read-only files by itself.
#[cfg(not(unix))]
fn unlock(_: &Path) {}
