//! Reserves disk space so that a node can start on a full disk. The reserve is a file that is deleted when the space is
//! needed.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use super::StateError;

/// The name of the file in the state directory.
pub(super) const RESERVE: &str = "reserve";

/// The size of the reserve in bytes. Startup writes two small files and an empty batch, a few blocks in total.
const SIZE: usize = 64 * 1024;

/// Calls `open`, which opens state in `dir`. If the disk is full, deletes the reserve and calls `open` a second time.
/// Call this before opening any log, because a log preallocates space and may leave none for the reserve.
pub(super) fn with_reserve<T>(dir: &Path, open: impl Fn() -> Result<T, StateError>) -> Result<T, StateError> {
    create_reserve(dir);
    match open() {
        Err(StateError::Io { error, .. }) if error.kind() == io::ErrorKind::StorageFull && delete_reserve(dir) => {
            log::warn!("state: the disk is full; using the space reserved for startup. Free some disk space");
            open()
        }
        other => other,
    }
}

/// Deletes the reserve. Returns whether there was one.
fn delete_reserve(dir: &Path) -> bool {
    fs::remove_file(dir.join(RESERVE)).is_ok()
}

/// Creates the reserve if it is missing, with up to [`SIZE`] bytes. Errors are ignored: without a reserve, a start on
/// a full disk is refused, and nothing is lost.
fn create_reserve(dir: &Path) {
    let path = dir.join(RESERVE);
    if path.exists() {
        return;
    }
    let Ok(mut file) = File::create(&path) else { return };
    for _ in 0..SIZE / 4096 {
        if file.write_all(&[0; 4096]).is_err() {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_is_created_once_and_deleted_once() {
        let dir = tempfile::tempdir().unwrap();
        create_reserve(dir.path());
        create_reserve(dir.path());
        assert_eq!(fs::metadata(dir.path().join(RESERVE)).unwrap().len(), SIZE as u64);
        assert!(delete_reserve(dir.path()) && !delete_reserve(dir.path()));
    }

    #[test]
    fn only_a_full_disk_uses_the_reserve_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let fails_with = |kind: io::ErrorKind| {
            let mut tries = std::cell::Cell::new(0);
            let opened = with_reserve(dir.path(), || {
                tries.set(tries.get() + 1);
                let error = io::Error::from(kind);
                let had_room = dir.path().join(RESERVE).exists();
                Err::<(), _>(StateError::Io {
                    action: if had_room { "first" } else { "again" },
                    path: dir.path().into(),
                    error,
                })
            });
            (opened.unwrap_err().to_string(), std::mem::take(tries.get_mut()))
        };
        let (error, tries) = fails_with(io::ErrorKind::StorageFull);
        assert!(error.contains("cannot again") && tries == 2, "{error}");
        let (error, tries) = fails_with(io::ErrorKind::PermissionDenied);
        assert!(error.contains("cannot first") && tries == 1, "{error}");
    }
}
