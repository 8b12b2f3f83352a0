//! Reads the versions that an [`Observation`] holds, so that the worker
//! that records them and the client that compares them agree.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use mutirao_primitives::fingerprint::digest;
use mutirao_primitives::observation::{Observation, Version, escape_path, is_module, unescape_path};

use crate::fingerprints::directory_id;
use crate::{FileStamp, locked};

/// How many bytes of the outside files of one job are compared by their content.
pub const MAX_CHECKSUM_BYTES: u64 = 64 << 20;

/// How many checksums are remembered, because all jobs of a batch tend to read the same files.
const MAX_CHECKSUMS: usize = 10_000;

/// What is at `path`, without following a link at its end.
pub fn version_at(path: &Path) -> Version {
    version_from(path, path.symlink_metadata())
}

/// Like [`version_at`], but also shows what other machines have just done.
pub fn current_version(path: &Path) -> Version {
    version_from(path, crate::current_metadata(path, Path::symlink_metadata))
}

fn version_from(path: &Path, found: io::Result<Metadata>) -> Version {
    match found {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Version::Denied,
        Err(_) => Version::Missing,
        Ok(found) if found.is_dir() => Version::Directory,
        Ok(found) if found.is_symlink() => Version::Link(escape_path(&fs::read_link(path).unwrap_or_default())),
        Ok(found) if found.is_file() => {
            let stamp = FileStamp::of(&found);
            Version::Stamp(stamp.size, stamp.modified_nanoseconds(), stamp.changed)
        }
        Ok(_) => Version::Special,
    }
}

/// The checksum of the file at `path`, if that has this `version` and at most [`MAX_CHECKSUM_BYTES`].
pub fn content_checksum(path: &Path, version: &Version) -> Option<u64> {
    static KNOWN: Mutex<BTreeMap<PathBuf, (Version, u64)>> = Mutex::new(BTreeMap::new());
    if !matches!(version, Version::Stamp(..=MAX_CHECKSUM_BYTES, ..)) || version_at(path) != *version {
        return None;
    }
    if let Some((_, checksum)) = locked(&KNOWN).get(path).filter(|(known, _)| known == version) {
        return Some(*checksum);
    }
    // Numbers of 48 bits survive every JSON parser.
    let checksum = digest([fs::read(path).ok()?]) >> 16;
    if version_at(path) != *version {
        return None;
    }
    let mut known = locked(&KNOWN);
    if known.len() >= MAX_CHECKSUMS {
        known.clear();
    }
    known.insert(path.to_owned(), (version.clone(), checksum));
    Some(checksum)
}

/// The names in a directory. With `only_modules`, these are the [modules](is_module) among them.
pub fn names_in(dir: &Path, only_modules: bool) -> io::Result<Vec<OsString>> {
    let mut names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    if only_modules {
        names.retain(|name| is_module(name.as_encoded_bytes(), || dir.join(name).join("__init__.py").exists()));
    }
    Ok(names)
}

/// Fills in [`directories`](mutirao_primitives::observation::Surroundings::directories). The caller must have the job's
/// mounts.
pub fn identify_directories(Observation { outside, surroundings, .. }: &mut Observation) {
    let mut visited = HashSet::new();
    for (path, used) in outside.iter() {
        let path = unescape_path(path);
        for dir in path.ancestors().skip(usize::from(used.before != Version::Directory)) {
            if !visited.insert(dir.to_owned()) {
                break;
            }
            let name = escape_path(dir);
            let has_existed = outside.get(&name).is_none_or(|used| used.before == Version::Directory);
            if has_existed && let Some(id) = directory_id(dir) {
                surroundings.directories.insert(name, id);
                break;
            }
        }
    }
}
