//! Hashes the metadata of a directory tree. Two machines compare the hashes to check that they see the same files.
//!
//! A shared directory is recognised by its inode, because a marker file would change the output of `ls -A` and need
//! write access.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::UNIX_EPOCH;

use mutirao_primitives::fingerprint::digest;

use crate::{FileStamp, current_entry, current_metadata};

/// Hashes the names, sizes and modification times of all files under `path` into 16 hexadecimal digits. Follows
/// symbolic links.
///
/// # Errors
/// Fails if the path is missing, a directory cannot be listed, or `may_see` rejects a canonical path.
pub fn version_of(path: &Path, may_see: &dyn Fn(&Path) -> bool) -> io::Result<String> {
    let mut sum: u64 = 0;
    current_metadata(path, Path::metadata)?;
    // Each pending entry carries the real paths of its ancestors, to detect cycles.
    let mut pending = vec![(path.to_owned(), Vec::new())];
    let mut add = |entry: &Path, description: &str| {
        let name = entry.strip_prefix(path).unwrap_or(entry).as_os_str();
        sum = sum.wrapping_add(digest([name.as_encoded_bytes(), description.as_bytes()]));
    };
    while let Some((next, mut ancestors)) = pending.pop() {
        let real = match next.canonicalize() {
            Ok(real) if may_see(&real) => real,
            Ok(_) => return Err(ErrorKind::PermissionDenied.into()),
            Err(error) if next == path => return Err(error),
            Err(_) => {
                add(&next, "lost");
                continue;
            }
        };
        let found = current_entry(&real, real.metadata()?)?;
        add(&next, &describe_file(&found));
        if !found.is_dir() || ancestors.contains(&real) {
            continue;
        }
        ancestors.push(real);
        for entry in fs::read_dir(&next)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                add(&entry.path(), &describe_file(&current_entry(&entry.path(), entry.metadata()?)?));
            } else if entry.file_name() != "lost+found" {
                pending.push((entry.path(), ancestors.clone()));
            }
        }
    }
    Ok(format!("{sum:016x}"))
}

fn describe_file(found: &Metadata) -> String {
    if !found.is_file() {
        return String::new();
    }
    let (size, modified) = FileStamp::of(found).size_and_time();
    format!("{size} {}", modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos())
}
