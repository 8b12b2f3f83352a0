//! Tells whether two machines see the same files at a path, without reading them.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::UNIX_EPOCH;

use mutirao_wire::batch::digest;

use crate::{Stamp, is_on_network};

/// 16 hexadecimal digits that depend on the names, sizes and times of the files at and below `path`. Links are followed.
///
/// # Errors
/// If the path is missing, a directory cannot be listed, or `may_see` refuses a real path.
pub fn version_of(path: &Path, may_see: &dyn Fn(&Path) -> bool) -> io::Result<String> {
    let mut sum: u64 = 0;
    // Each has the real paths of the directories on the way to it.
    let mut open = vec![(path.to_owned(), Vec::new())];
    let mut add = |entry: &Path, facts: &str| {
        let name = entry.strip_prefix(path).unwrap_or(entry).as_os_str();
        sum = sum.wrapping_add(digest([name.as_encoded_bytes(), facts.as_bytes()]));
    };
    while let Some((next, mut above)) = open.pop() {
        let real = match next.canonicalize() {
            Ok(real) if may_see(&real) => real,
            Ok(_) => return Err(ErrorKind::PermissionDenied.into()),
            Err(error) if next == path => return Err(error),
            Err(_) => {
                add(&next, "lost");
                continue;
            }
        };
        let is_remote = is_on_network(&real);
        let found = real.metadata()?;
        add(&next, &facts_of(&real, &found, is_remote));
        if !found.is_dir() || above.contains(&real) {
            continue;
        }
        above.push(real);
        for entry in fs::read_dir(&next)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                add(&entry.path(), &facts_of(&entry.path(), &entry.metadata()?, is_remote));
            } else if entry.file_name() != "lost+found" {
                open.push((entry.path(), above.clone()));
            }
        }
    }
    Ok(format!("{sum:016x}"))
}

fn facts_of(path: &Path, listed: &Metadata, is_remote: bool) -> String {
    if !listed.is_file() {
        return String::new();
    }
    let current = if is_remote { current_metadata(path).ok() } else { None };
    let (size, modified) = Stamp::of(current.as_ref().unwrap_or(listed)).size_and_time();
    format!("{size} {}", modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos())
}

/// The metadata of a regular file as its server has it. NFS answers from a cache for a minute, unless the file is opened.
pub fn current_metadata(path: &Path) -> io::Result<Metadata> {
    File::open(path)?.metadata()
}
