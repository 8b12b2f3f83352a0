//! Identifies the current content of a path on the user's disk.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use mutirao_files::local::hash_file;
use mutirao_files::{Object, TreeNode};
use mutirao_os::current_metadata;
use serde::{Deserialize, Serialize};

/// The type and content hash of the entry at a path. It is stored in logs.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub enum FileVersion {
    Absent,
    Directory,
    /// The content and the permission bits.
    File(Object, u32),
    /// The hash of the link's target path.
    Link(Object),
    /// A device, a pipe, or something that cannot be read.
    Unknown,
}

impl FileVersion {
    pub fn of(node: &TreeNode) -> FileVersion {
        match node {
            TreeNode::Directory(_) => FileVersion::Directory,
            TreeNode::File(file) => FileVersion::File(file.content, file.mode),
            TreeNode::Link(text) => FileVersion::Link(Object::of(text)),
        }
    }

    /// Reads and hashes the entry at `path`. A symlink in the last component is not followed.
    pub fn at(path: &Path) -> FileVersion {
        let read = current_metadata(path, Path::symlink_metadata).and_then(|found| match found.file_type() {
            kind if kind.is_dir() => Ok(FileVersion::Directory),
            kind if kind.is_file() => hash_file(path).map(|(content, stamp)| FileVersion::File(content, stamp.mode)),
            _ => fs::read_link(path).map(|text| FileVersion::Link(Object::of(text.as_os_str().as_encoded_bytes()))),
        });
        read.unwrap_or_else(|error| match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => FileVersion::Absent,
            _ => FileVersion::Unknown,
        })
    }

    pub fn content(self) -> Option<Object> {
        if let FileVersion::File(content, _) | FileVersion::Link(content) = self { Some(content) } else { None }
    }

    pub fn mode(self) -> Option<u32> {
        if let FileVersion::File(_, mode) = self { Some(mode) } else { None }
    }

    pub fn without_mode(self) -> FileVersion {
        if let FileVersion::File(content, _) = self { FileVersion::File(content, 0) } else { self }
    }

    /// Whether the two are known to be equal apart from their permissions.
    pub fn matches(self, other: FileVersion) -> bool {
        self != FileVersion::Unknown && self.without_mode() == other.without_mode()
    }
}

/// Caches the exact names in each directory, because a case-insensitive disk also finds a file under other names.
#[derive(Default)]
pub struct DirListingCache(HashMap<PathBuf, Option<HashSet<OsString>>>);

impl DirListingCache {
    /// Like [`FileVersion::at`], but an entry whose name is spelled differently does not count.
    pub fn exact_version(&mut self, path: &Path) -> FileVersion {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return FileVersion::at(path) };
        if path.symlink_metadata().is_err() {
            return FileVersion::at(path);
        }
        let list = |dir: &PathBuf| Some(fs::read_dir(dir).ok()?.flatten().map(|entry| entry.file_name()).collect());
        let names = self.0.entry(dir.to_owned()).or_insert_with_key(list);
        if names.as_ref().is_none_or(|names| names.contains(name)) {
            FileVersion::at(path)
        } else {
            FileVersion::Absent
        }
    }
}

/// Returns an absolute path with symlinks resolved. The path need not exist.
pub fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(Path::new(".").join(path)).unwrap_or_else(|_| canonical_parent(path))
}

/// Like [`canonical`], but a link at the end is not followed.
pub fn canonical_parent(path: &Path) -> PathBuf {
    path.parent().zip(path.file_name()).map_or_else(|| path.to_owned(), |(dir, last)| canonical(dir).join(last))
}
