//! Counts the threads and disk usage of a sandboxed command, and makes its files removable afterwards.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_primitives::text::bytes_text;
use rustix::fs::{Dir, Mode, OFlags};

use crate::sandbox::SandboxSpec;

/// The interval between disk measurements is this many times as long as one measurement takes, up to [`MAX_INTERVAL`].
pub(super) const COST_DIVISOR: u32 = 50;
pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// An empty file counts as this many bytes, because a disk can also run out of inodes.
const MIN_FILE_BYTES: u64 = 4096;

/// The maximum directory depth of outputs, and the longest path to which any file name can still be appended.
const MAX_DEPTH: usize = 256;
const MAX_PATH_BYTES: usize = 3800;

/// The value that follows `name` in a `/proc` file.
pub(super) fn proc_field(file: &Path, name: &str) -> Option<String> {
    let bytes = fs::read(file).ok()?;
    String::from_utf8_lossy(&bytes).lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

pub(super) fn threads(members: &[i32]) -> u64 {
    members
        .iter()
        .filter_map(|id| proc_field(format!("/proc/{id}/status").as_ref(), "Threads:")?.parse::<u64>().ok())
        .sum()
}

/// The number of threads on the machine, or `u64::MAX` if unknown.
pub(super) fn total_threads() -> u64 {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split([' ', '/']).nth(4).and_then(|count| count.parse().ok()).unwrap_or(u64::MAX)
}

/// Fails with the reason if the command exceeds its disk limit. Files that are deleted but still open count too.
pub(super) fn check_disk(sandbox: &SandboxSpec, members: &[i32]) -> Result<(), String> {
    let mut seen = HashSet::new();
    let mut bytes: u64 = 0;
    let mut count = |file: &Metadata| {
        let is_new = file.nlink() == 1 || seen.insert((file.dev(), file.ino()));
        bytes = bytes.saturating_add(if is_new { MIN_FILE_BYTES.max(file.blocks() * 512) } else { MIN_FILE_BYTES });
        if bytes > sandbox.disk {
            Err(format!("the command uses more than {} of disk space", bytes_text(sandbox.disk)))
        } else {
            Ok(())
        }
    };
    let open = members.iter().flat_map(|id| fs::read_dir(format!("/proc/{id}/fd"))).flatten().flatten();
    open.flat_map(|it| it.path().metadata())
        .filter(|it| it.is_file() && it.nlink() == 0)
        .try_for_each(|it| count(&it))?;
    let tops = || sandbox.workspace.iter().chain([&sandbox.home, &sandbox.scratch]);
    let others = sandbox.writable.iter().filter(|dir| !tops().any(|top| dir.starts_with(top)));
    let mut dirs = Vec::from_iter(tops().chain(others).map(|dir| super::namespaces::host_path(dir)));
    while let Some(dir) = dirs.pop() {
        for path in ignore_missing(list_dir(&dir))?.into_iter().flatten() {
            if let Some(found) = ignore_missing(path.symlink_metadata())? {
                count(&found)?;
                dirs.extend(found.is_dir().then_some(path));
            }
        }
    }
    Ok(())
}

/// Lists a directory without updating its access time. The command may rely on access times to learn which directories
/// its own programs have listed.
fn list_dir(dir: &Path) -> io::Result<impl Iterator<Item = PathBuf>> {
    let open = |flags| rustix::fs::open(dir, OFlags::DIRECTORY | OFlags::CLOEXEC | flags, Mode::empty());
    // Only the directory's owner may use `O_NOATIME`.
    let entries = Dir::new(open(OFlags::NOATIME).or_else(|_| open(OFlags::empty()))?)?.map_while(Result::ok);
    let named = entries.filter(|entry| ![c".", c".."].contains(&entry.file_name()));
    Ok(named.map(|entry| dir.join(OsStr::from_bytes(entry.file_name().to_bytes()))))
}

/// Ignores files that have disappeared. Other errors are fatal, because an unreadable or too deep directory could hold
/// any amount of data.
fn ignore_missing<T>(found: io::Result<T>) -> Result<Option<T>, String> {
    match found {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        found => found.map(Some).map_err(|error| format!("the command's disk usage cannot be measured: {error}")),
    }
}

/// Makes a finished command's directory removable. It restores permissions, and moves very deeply nested directories up
/// to `top`, because `remove_dir_all` would overflow the stack on them. Directories that deep cannot be outputs.
pub(super) fn make_removable(top: &Path) {
    let mut dirs = vec![(top.to_owned(), 0)];
    // The command has exited, so nothing can replace a directory with a symlink in the meantime.
    let unlock = |dir: &Path| -> io::Result<()> {
        let mode = dir.symlink_metadata()?.mode();
        if mode & 0o700 == 0o700 { Ok(()) } else { fs::set_permissions(dir, Permissions::from_mode(mode | 0o700)) }
    };
    while let Some((dir, depth)) = dirs.pop() {
        let _ = unlock(&dir);
        if depth > MAX_DEPTH || (depth > 1 && dir.as_os_str().len() > MAX_PATH_BYTES) {
            let moved = top.join(format!("too-deep-{}", uuid::Uuid::new_v4()));
            dirs.extend(fs::rename(dir, &moved).map(|()| (moved, 1)));
        } else {
            let entries = fs::read_dir(dir).into_iter().flatten().flatten();
            let below = entries.filter(|it| it.file_type().is_ok_and(|kind| kind.is_dir()));
            dirs.extend(below.map(|it| (it.path(), depth + 1)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deep_unreadable_directory_is_made_removable() {
        let top = tempfile::tempdir().unwrap();
        fs::create_dir_all(top.path().join("a/".repeat(2 * MAX_DEPTH + 1))).unwrap();
        fs::set_permissions(top.path().join("a"), Permissions::from_mode(0o000)).unwrap();
        make_removable(top.path());
        assert_eq!(fs::read_dir(&top).unwrap().count(), 3);
        top.close().unwrap();
    }
}
