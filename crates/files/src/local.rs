//! Files on the disk of this machine: how they are hashed, read, written and removed on each system.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use mutirao_os::Stamp;
pub use mutirao_os::remove_all;

use crate::listing::Listings;
use crate::{Name, Object, Source, refused};

/// How often a file that changes meanwhile is read before it is refused.
const READINGS: usize = 3;

/// Sets the time of modification. A disk that refuses the time keeps its own.
pub fn set_modified(file: &File, nanoseconds: i64) {
    let distance = Duration::from_nanos(nanoseconds.unsigned_abs());
    let time = if nanoseconds < 0 { UNIX_EPOCH.checked_sub(distance) } else { UNIX_EPOCH.checked_add(distance) };
    let _: Option<io::Result<()>> = time.map(|time| file.set_modified(time));
}

/// Reads a file whose content does not change meanwhile, and returns its name and its stamp.
pub fn hash_file(path: &Path) -> io::Result<(Object, Stamp)> {
    for _ in 0..READINGS {
        let mut file = File::open(path)?;
        let before = Stamp::of(&file.metadata()?);
        let object = Object::of_reader(&mut file, before.size);
        if Stamp::of(&file.metadata()?) == before {
            return Ok((object?, before));
        }
    }
    Err(refused("it keeps changing while it is read; wait until it is complete, or leave it out"))
}

/// Where the bytes of an object are on this machine.
#[derive(Clone)]
pub enum Origin {
    /// A file, with its stamp at the time of hashing.
    Path(PathBuf, Stamp),
    /// A temporary file, and the position in it.
    Copy(std::sync::Arc<File>, u64),
}

/// Objects on this machine that may have to be sent.
#[derive(Default)]
pub struct Local {
    pub listings: Listings,
    pub files: HashMap<Object, Origin>,
    /// Objects in memory that are no listings.
    pub contents: Listings,
}

impl Local {
    /// A file that is not as it was when it was hashed.
    pub fn changed(&self) -> Option<&Path> {
        self.files.values().find_map(|origin| match origin {
            Origin::Path(path, stamp) if Stamp::at(path).ok() != Some(*stamp) => Some(&**path),
            _ => None,
        })
    }

    /// Reads an object from byte `from` on.
    pub fn open(&self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        if let Some(bytes) = self.listings.get(&object).or_else(|| self.contents.get(&object)) {
            return Ok(Box::new(bytes.get(from as usize..).unwrap_or_default()));
        }
        let (mut file, start) = match self.files.get(&object) {
            Some(Origin::Path(path, _)) => (File::open(path).map_err(at(path))?, 0),
            Some(Origin::Copy(file, start)) => (file.try_clone()?, *start),
            None if object.size == 0 => return Ok(Box::new(io::empty())),
            None => return Err(io::Error::other(format!("the master asks for {object}, which is none of the files"))),
        };
        file.seek(SeekFrom::Start(start + from))?;
        Ok(Box::new(file))
    }
}

impl Source for &Local {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        self.open(object, from)
    }
}

/// The path with these bytes, which have `/` between their parts. `None` if the system would misread it.
#[cfg(unix)]
pub fn path_of(bytes: Vec<u8>) -> Option<PathBuf> {
    Some(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(bytes).into())
}

/// The path with these bytes, which have `/` between their parts. `None` if the system would misread it.
#[cfg(not(unix))]
pub fn path_of(bytes: Vec<u8>) -> Option<PathBuf> {
    // Windows drops dots and spaces at the end of a part, so `.. ` would lead up.
    let is_misread = |part: &str| part.contains([':', '\\']) || part.ends_with(['.', ' ']);
    String::from_utf8(bytes).ok().filter(|text| !text.split('/').any(is_misread)).map(PathBuf::from)
}

/// Creates the directories above `name` in `root`, and `name` itself if it is one. Returns its path. Fails if a link or
/// a special file is in the way, because that could lead anywhere.
pub fn make_place(root: &Path, name: &Name, is_dir: bool) -> io::Result<PathBuf> {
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
                return Err(refused(format!("{path:?} is {what}; expected {expected}, or nothing")));
            }
            Err(_) if is_dir => fs::create_dir(&path).map_err(at(&path))?,
            Err(_) => {}
        }
    }
    Ok(path)
}

/// Creates a symbolic link. Fails where the disk or the system has none.
#[cfg(unix)]
pub fn make_link(text: &[u8], path: &Path) -> io::Result<()> {
    std::os::unix::fs::symlink(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(text), path)
}

/// Creates a symbolic link. Fails where the disk or the system has none.
#[cfg(not(unix))]
pub fn make_link(_: &[u8], _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Whether links can be made in this directory.
pub fn takes_links(dir: &Path) -> bool {
    let probe = dir.join(format!(".{}.link", mutirao_auth::nonce()));
    make_link(b"probe", &probe).and_then(|()| fs::remove_file(probe)).is_ok()
}

/// Sets the permissions of an open file. A disk without any keeps its own.
#[cfg(unix)]
pub fn set_mode(file: &File, mode: u32) {
    let _: io::Result<()> = file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(mode));
}

/// This system has no such bits.
#[cfg(not(unix))]
pub fn set_mode(_: &File, _: u32) {}

/// Whether the disk of `dir` is mounted so that no file on it can be executed.
#[cfg(target_os = "linux")]
pub fn forbids_programs(dir: &Path) -> bool {
    rustix::fs::statvfs(dir).is_ok_and(|disk| disk.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
}

/// Other systems do not tell.
#[cfg(not(target_os = "linux"))]
pub fn forbids_programs(_: &Path) -> bool {
    false
}

/// Puts the path in front of an error.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use crate::tree::tests::name;

    #[test]
    fn nothing_is_placed_or_deleted_behind_a_link() {
        let [root, outside] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        fs::write(outside.path().join("precious"), "").unwrap();
        std::os::unix::fs::symlink(outside.path(), root.path().join("link")).unwrap();
        let place = |path: &str| make_place(root.path(), &name(path), false);
        assert!(place("link").is_err() && place("link/a/b").is_err());
        assert!(place("a/b").unwrap().parent().unwrap().is_dir());
        remove_all(root.path()).unwrap();
        assert!(!root.path().exists());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    }
}
