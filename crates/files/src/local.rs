//! Portable functions for hashing, reading and writing local files.
//!
//! A file's *stamp* is the metadata by which changes are detected, such as its size and times.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use mutirao_os::FileStamp;
pub use mutirao_os::remove_all;

use crate::listing::ListingMap;
use crate::{Object, ObjectSource, TreePath, refused};

/// How many times a file that keeps changing is read before it is refused.
const MAX_HASH_TRIES: usize = 3;

/// Sets the modification time, ignoring a file system that refuses it.
pub fn set_modified(file: &File, nanoseconds: i64) {
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    let time = if nanoseconds < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) };
    let _: Option<io::Result<()>> = time.map(|time| file.set_modified(time));
}

/// Hashes a file, retrying if it changes meanwhile. Returns its content hash and its stamp.
pub fn hash_file(path: &Path) -> io::Result<(Object, FileStamp)> {
    for _ in 0..MAX_HASH_TRIES {
        let mut file = File::open(path)?;
        let before = FileStamp::of(&file.metadata()?);
        let object = Object::from_reader(&mut file, before.size);
        if FileStamp::of(&file.metadata()?) == before {
            return Ok((object?, before));
        }
    }
    Err(refused("the file keeps changing while it is read; wait until it is complete, or leave it out"))
}

/// The location of an object's data on this machine.
#[derive(Clone)]
pub enum ObjectOrigin {
    /// A file, with its stamp at the time of hashing.
    Path(PathBuf, FileStamp),
    /// A temporary file.
    TempFile(std::sync::Arc<File>),
}

/// Local objects that are available for upload.
#[derive(Default)]
pub struct LocalObjects {
    pub listings: ListingMap,
    pub files: HashMap<Object, ObjectOrigin>,
    /// In-memory objects other than listings.
    pub contents: ListingMap,
}

impl LocalObjects {
    /// Finds a file that has changed since it was hashed.
    pub fn find_changed(&self) -> Option<&Path> {
        self.files.values().find_map(|origin| match origin {
            ObjectOrigin::Path(path, stamp) if FileStamp::current(path).ok() != Some(*stamp) => Some(&**path),
            _ => None,
        })
    }

    /// Opens an object for reading, starting at offset `from`.
    pub fn open(&self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        if let Some(bytes) = self.listings.get(&object).or_else(|| self.contents.get(&object)) {
            return Ok(Box::new(bytes.get(from as usize..).unwrap_or_default()));
        }
        let mut file = match self.files.get(&object) {
            Some(ObjectOrigin::Path(path, _)) => File::open(path).map_err(with_path(path))?,
            Some(ObjectOrigin::TempFile(file)) => file.try_clone()?,
            None if object.size == 0 => return Ok(Box::new(io::empty())),
            None => {
                return Err(io::Error::other(format!(
                    "the upload failed, because the master requested a file that is not part of it: {object}"
                )));
            }
        };
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file))
    }
}

impl ObjectSource for &LocalObjects {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        self.open(object, from)
    }
}

/// Converts `/`-separated bytes to a path. Returns `None` if the OS would misinterpret it.
#[cfg(unix)]
pub fn path_from_bytes(bytes: Vec<u8>) -> Option<PathBuf> {
    Some(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(bytes).into())
}

/// Converts `/`-separated bytes to a path. Returns `None` if the OS would misinterpret it.
#[cfg(not(unix))]
pub fn path_from_bytes(bytes: Vec<u8>) -> Option<PathBuf> {
    // Windows strips trailing dots and spaces from a component, so `.. ` would refer to the parent.
    let is_misread = |part: &str| part.contains([':', '\\']) || part.ends_with(['.', ' ']);
    String::from_utf8(bytes).ok().filter(|text| !text.split('/').any(is_misread)).map(PathBuf::from)
}

/// Creates the parent directories of `name` under `root`, and `name` itself if `is_dir`. Returns the full path. Fails
/// if a symlink or special file is in the way, because it could point anywhere.
pub fn prepare_path(root: &Path, name: &TreePath, is_dir: bool) -> io::Result<PathBuf> {
    let relative = name.to_path()?;
    let mut path = root.to_owned();
    let mut parts = relative.iter().peekable();
    while let Some(part) = parts.next() {
        path.push(part);
        let is_dir = is_dir || parts.peek().is_some();
        match path.symlink_metadata() {
            Ok(found) if (is_dir && found.is_dir()) || (!is_dir && found.is_file()) => {}
            Ok(found) => {
                let expected = if is_dir { "a directory" } else { "a file" };
                let what = if found.is_symlink() { "a link" } else { "something else" };
                return Err(refused(format!("{path:?} is {what}; expected {expected}, or nothing at that path")));
            }
            Err(_) if is_dir => fs::create_dir(&path).map_err(with_path(&path))?,
            Err(_) => {}
        }
    }
    Ok(path)
}

/// Creates a symlink. Fails if the file system or the OS does not support them.
#[cfg(unix)]
pub fn create_symlink(text: &[u8], path: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(text), path)
}

/// Always fails, because symlinks are not supported on this platform.
#[cfg(not(unix))]
pub fn create_symlink(_: &[u8], _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether symlinks can be created in this directory.
pub fn supports_symlinks(dir: &Path) -> bool {
    let probe = dir.join(format!(".{}.link", mutirao_auth::nonce()));
    create_symlink(b"probe", &probe).and_then(|()| fs::remove_file(probe)).is_ok()
}

/// Sets the permissions of a directory, ignoring a system that has none.
pub(crate) fn set_directory_mode(_dir: &Path, _mode: u32) {
    #[cfg(unix)]
    let _: io::Result<()> = fs::set_permissions(_dir, std::os::unix::fs::PermissionsExt::from_mode(_mode));
}

/// Sets the permissions of an open file, ignoring a file system that has none.
#[cfg(unix)]
pub fn set_mode(file: &File, mode: u32) {
    let _: io::Result<()> = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
}

/// Does nothing: this system has no permission bits.
#[cfg(not(unix))]
pub fn set_mode(_: &File, _: u32) {}

/// Whether `dir` is on a file system that is mounted with `noexec`.
#[cfg(target_os = "linux")]
pub fn is_noexec(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| disk.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

/// Always false: other systems do not report `noexec` mounts.
#[cfg(not(target_os = "linux"))]
pub fn is_noexec(_: &Path) -> bool {
    false
}

/// Returns a function that prefixes an error message with the path.
pub fn with_path(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::tree::tests::name;

    #[test]
    fn nothing_is_created_or_deleted_through_a_symlink() {
        let [root, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("precious"), "").unwrap();
        std::os::unix::fs::symlink(outside.path(), root.path().join("link")).unwrap();
        let place = |path: &str| prepare_path(root.path(), &name(path), false);
        assert!(place("link").is_err() && place("link/a/b").is_err());
        assert!(place("a/b").unwrap().parent().unwrap().is_dir());
        remove_all(root.path()).unwrap();
        assert!(!root.path().exists());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    }
}
