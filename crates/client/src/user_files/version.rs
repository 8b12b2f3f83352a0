//! What is at a path on the user's disk.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mutirao_files::local::hash_file;
use mutirao_files::{Node, Object};
use serde::{Deserialize, Serialize};

/// What is at a path. Logs store it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum Version {
    Absent,
    Directory,
    /// The content and the permission bits.
    File(Object, u32),
    /// The hash of the link's target path.
    Link(Object),
    /// A device, a pipe, or something that cannot be read.
    Unknown,
}

impl Version {
    pub fn of(node: &Node) -> Version {
        match node {
            Node::Directory => Version::Directory,
            Node::File(file) => Version::File(file.content, file.mode),
            Node::Link(text) => Version::Link(Object::of(text)),
        }
    }

    /// Reads and hashes what is there. A link at the end is not followed.
    pub fn at(path: &Path) -> Version {
        let read = path.symlink_metadata().and_then(|found| match found.file_type() {
            kind if kind.is_dir() => Ok(Version::Directory),
            kind if kind.is_file() => hash_file(path).map(|(content, stamp)| Version::File(content, stamp.mode)),
            _ => fs::read_link(path).map(|text| Version::Link(Object::of(text.as_os_str().as_encoded_bytes()))),
        });
        read.unwrap_or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Version::Absent,
            _ => Version::Unknown,
        })
    }

    pub fn content(self) -> Option<Object> {
        if let Version::File(content, _) | Version::Link(content) = self { Some(content) } else { None }
    }

    pub fn mode(self) -> Option<u32> {
        if let Version::File(_, mode) = self { Some(mode) } else { None }
    }

    pub fn without_mode(self) -> Version {
        if let Version::File(content, _) = self { Version::File(content, 0) } else { self }
    }

    /// Whether the two are known to be equal apart from their permissions.
    pub fn matches(self, other: Version) -> bool {
        self != Version::Unknown && self.without_mode() == other.without_mode()
    }
}

/// Caches the exact names in each directory, because a case-insensitive disk also finds a file under other names.
#[derive(Default)]
pub struct Listings(HashMap<PathBuf, Option<HashSet<OsString>>>);

impl Listings {
    /// Like [`Version::at`], but an entry whose name is spelled differently does not count.
    pub fn exact_version(&mut self, path: &Path) -> Version {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Version::at(path) };
        if path.symlink_metadata().is_err() {
            return Version::at(path);
        }
        let list = |dir: &PathBuf| Some(fs::read_dir(dir).ok()?.flatten().map(|entry| entry.file_name()).collect());
        let names = self.0.entry(dir.to_owned()).or_insert_with_key(list);
        if names.as_ref().is_none_or(|names| names.contains(name)) { Version::at(path) } else { Version::Absent }
    }
}

/// The absolute path without links. It need not exist.
pub fn real(path: &Path) -> PathBuf {
    fs::canonicalize(Path::new(".").join(path)).unwrap_or_else(|_| real_parent(path))
}

/// Like [`real`], but a link at the end is not followed.
pub fn real_parent(path: &Path) -> PathBuf {
    path.parent().zip(path.file_name()).map_or_else(|| path.to_owned(), |(dir, last)| real(dir).join(last))
}
