//! Open directories, relative to which every change is made.
//!
//! No call here follows a symlink, in any component of a path. So a change happens exactly at its canonical path or
//! fails, whatever a job or another account has put on the disk since that path was chosen. A symlink in place of a
//! directory gives `NotADirectory`.
//!
//! Staying below one open directory of the project would not do. The user's links may lead to other disks, and a link
//! inside the project could still lead into `.git` or a trash.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cap_fs_ext::{DirExt, FollowSymlinks, OpenOptionsFollowExt, OpenOptionsMaybeDirExt, OpenOptionsSyncExt};
pub(super) use cap_std::fs::OpenOptions;
use cap_std::fs::{Dir, DirBuilder};
use mutirao_files::local::set_mode;
use mutirao_os::{FileStamp, copy_extended_attributes, current_metadata, sync_file};

/// An open directory. Clones share one descriptor.
#[derive(Clone)]
pub(super) struct OpenDir {
    handle: Arc<Dir>,
    pub path: PathBuf,
}

/// A name in an open directory. Nothing need exist under that name.
#[derive(Clone)]
pub(super) struct DirEntry {
    parent: Arc<Dir>,
    pub path: PathBuf,
}

impl OpenDir {
    /// Opens the directory at a canonical path.
    pub(super) fn open(path: &Path) -> io::Result<OpenDir> {
        if let Some(handle) = open_at_once(path) {
            return Ok(OpenDir { handle: Arc::new(handle), path: path.to_owned() });
        }
        if path.file_name().is_some() {
            return DirEntry::at(path)?.open_dir();
        }
        let root = Dir::open_ambient_dir(Path::new(".").join(path), cap_std::ambient_authority())?;
        Ok(OpenDir { handle: Arc::new(root), path: path.to_owned() })
    }

    /// The entry with this name, which must be a single component.
    pub(super) fn entry(&self, name: impl AsRef<OsStr>) -> DirEntry {
        DirEntry { parent: Arc::clone(&self.handle), path: self.path.join(name.as_ref()) }
    }

    /// All entries. Empty if the directory cannot be read.
    pub(super) fn entries(&self) -> Vec<DirEntry> {
        self.handle.entries().into_iter().flatten().flatten().map(|entry| self.entry(entry.file_name())).collect()
    }

    /// The directory's current stamp.
    pub(super) fn stamp(&self) -> io::Result<FileStamp> {
        Ok(FileStamp::of(&self.handle.try_clone()?.into_std_file().metadata()?))
    }
}

impl DirEntry {
    /// Opens the parent of a canonical path.
    pub(super) fn at(path: &Path) -> io::Result<DirEntry> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(ErrorKind::InvalidFilename)?;
        Ok(OpenDir::open(parent)?.entry(name))
    }

    pub(super) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }

    /// The entry with another name in the same directory.
    pub(super) fn sibling(&self, name: impl AsRef<OsStr>) -> DirEntry {
        DirEntry { parent: Arc::clone(&self.parent), path: self.path.with_file_name(name) }
    }

    /// The stamp of the entry itself, even if it is a symlink.
    pub(super) fn stamp(&self) -> io::Result<FileStamp> {
        self.path.symlink_metadata().map(|found| FileStamp::of(&found))
    }

    pub(super) fn exists(&self) -> bool {
        self.parent.symlink_metadata(self.name()).is_ok()
    }

    /// Opens a file. It does not wait for the other end of a named pipe.
    pub(super) fn open(&self, options: &mut OpenOptions) -> io::Result<File> {
        Ok(self.parent.open_with(self.name(), options.follow(FollowSymlinks::No).nonblock(true))?.into_std())
    }

    /// Opens a file for reading, or a directory for changing its attributes.
    pub(super) fn read(&self) -> io::Result<File> {
        self.open(OpenOptions::new().read(true).maybe_dir(true))
    }

    pub(super) fn read_link(&self) -> io::Result<PathBuf> {
        self.parent.read_link_contents(self.name())
    }

    pub(super) fn open_dir(&self) -> io::Result<OpenDir> {
        match self.parent.open_dir_nofollow(self.name()) {
            Ok(handle) => Ok(OpenDir { handle: Arc::new(handle), path: self.path.clone() }),
            Err(_) if self.read_link().is_ok() => Err(io::Error::new(
                ErrorKind::NotADirectory,
                format!("{:?} is a symbolic link; expected a directory", self.path),
            )),
            Err(error) => Err(error),
        }
    }

    /// The entries of this directory. Empty if it is anything else.
    pub(super) fn entries(&self) -> Vec<DirEntry> {
        self.open_dir().map(|dir| dir.entries()).unwrap_or_default()
    }

    /// Creates a directory with these permissions, less the umask. Fails with `AlreadyExists` if anything is there.
    pub(super) fn create_dir(&self, _mode: u32) -> io::Result<()> {
        let builder = &mut DirBuilder::new();
        #[cfg(unix)]
        cap_std::fs::DirBuilderExt::mode(builder, _mode);
        self.parent.create_dir_with(self.name(), builder)
    }

    /// Opens a directory, after creating it for this user alone if it is missing.
    pub(super) fn private_dir(&self) -> io::Result<OpenDir> {
        match self.create_dir(0o700) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
            _ => self.open_dir(),
        }
    }

    /// Creates a symlink. Fails with `Unsupported` on Windows.
    pub(super) fn create_link(&self, _text: &[u8]) -> io::Result<()> {
        #[cfg(unix)]
        return self.parent.symlink_contents(<OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(_text), self.name());
        #[cfg(not(unix))]
        Err(ErrorKind::Unsupported.into())
    }

    pub(super) fn remove_file(&self) -> io::Result<()> {
        self.parent.remove_file(self.name())
    }

    /// Removes an empty directory.
    pub(super) fn remove_dir(&self) -> io::Result<()> {
        self.parent.remove_dir(self.name())
    }

    /// Removes a file, a symlink or a directory tree. Succeeds if there is none.
    pub(super) fn remove_all(&self) -> io::Result<()> {
        match self.parent.symlink_metadata(self.name()) {
            Ok(found) if found.is_dir() => self.parent.remove_dir_all(self.name()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            _ => self.remove_file(),
        }
    }

    /// Renames the entry, and replaces a file at `to`.
    pub(super) fn rename(&self, to: &DirEntry) -> io::Result<()> {
        self.parent.rename(self.name(), &to.parent, to.name())
    }

    /// Renames the entry, and fails with `AlreadyExists` instead of replacing anything.
    pub(super) fn rename_new(&self, to: &DirEntry) -> io::Result<()> {
        match self.rename_with_flag(to, false) {
            Err(error) if error.kind() != ErrorKind::Unsupported => Err(error),
            Err(_) if current_metadata(&to.path, Path::symlink_metadata).is_ok() || to.exists() => {
                Err(ErrorKind::AlreadyExists.into())
            }
            Err(_) => self.rename(to),
            Ok(()) => Ok(()),
        }
    }

    /// Replaces a file by an equal copy with another inode. After an error, the file is unchanged.
    pub(super) fn replace_by_copy(&self) -> io::Result<()> {
        let copy = self.sibling(format!(".copy-{}", mutirao_auth::nonce()));
        // Both files are closed before the rename, because NFS would keep an open one under another name.
        let write = || {
            let mut original = self.read()?;
            let stamp = FileStamp::of(&original.metadata()?);
            let mut file = copy.open(OpenOptions::new().write(true).create_new(true))?;
            set_mode(&file, 0o600);
            set_owner(&file, stamp.owner);
            io::copy(&mut original, &mut file)?;
            copy_extended_attributes(&self.path, &file)?;
            set_mode(&file, stamp.mode);
            file.set_modified(stamp.modified)?;
            sync_file(&file)?;
            if FileStamp::of(&original.metadata()?) == stamp { Ok(()) } else { Err(ErrorKind::ResourceBusy.into()) }
        };
        write().and_then(|()| copy.rename(self)).inspect_err(|_| drop(copy.remove_file()))
    }

    /// Atomically swaps two files. Fails with `Unsupported` on NFS, FUSE, Windows and others, and changes nothing then.
    pub(super) fn exchange(&self, other: &DirEntry) -> io::Result<()> {
        self.rename_with_flag(other, true)
    }

    #[cfg(any(target_os = "linux", target_os = "macos"))]
    fn rename_with_flag(&self, to: &DirEntry, swaps: bool) -> io::Result<()> {
        use rustix::fs::{RenameFlags, renameat_with};
        use rustix::io::Errno;
        let flag = if swaps { RenameFlags::EXCHANGE } else { RenameFlags::NOREPLACE };
        renameat_with(&*self.parent, self.name(), &*to.parent, to.name(), flag).map_err(|error| match error {
            Errno::INVAL | Errno::NOSYS | Errno::NOTSUP => ErrorKind::Unsupported.into(),
            error => error.into(),
        })
    }

    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    fn rename_with_flag(&self, _: &DirEntry, _: bool) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}

/// Sets the user and group ids of a file, as far as this user may. Only root can change the owner, but any user can set
/// a group that they belong to.
pub(super) fn set_owner(_file: &File, (_user, _group): (u32, u32)) {
    #[cfg(unix)]
    let _: io::Result<()> = std::os::unix::fs::fchown(_file, Some(_user), Some(_group))
        .or_else(|_| std::os::unix::fs::fchown(_file, None, Some(_group)));
}

/// Opens a directory with one system call that refuses every symlink. After `None`, the caller opens one component at a
/// time, which also works on older kernels and finds the cause of a failure.
fn open_at_once(_path: &Path) -> Option<Dir> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        openat2(CWD, _path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS).ok().map(Dir::from)
    }
    #[cfg(target_os = "macos")]
    {
        use rustix::fs::{Mode, OFlags, open};
        open(_path, OFlags::NOFOLLOW_ANY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok().map(Dir::from)
    }
    #[cfg(not(any(target_os = "linux", target_os = "macos")))]
    None
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_copy_differs_from_the_file_that_it_replaces_only_in_its_inode() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().canonicalize().unwrap().join("kept");
        fs::write(&path, "old").unwrap();
        let entry = DirEntry::at(&path).unwrap();
        set_mode(&entry.read().unwrap(), 0o440);
        let before = entry.stamp().unwrap();
        entry.replace_by_copy().unwrap();
        let after = entry.stamp().unwrap();
        assert_ne!(after.id, before.id);
        assert_eq!((after.modified, after.mode, fs::read(&path).unwrap()), (before.modified, 0o440, b"old".to_vec()));
        assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 1);
    }

    #[test]
    fn no_symlink_is_followed_even_if_it_appears_after_its_directory_was_opened() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        for dir in ["project/sub", "outside/sub"] {
            fs::create_dir_all(top.join(dir)).unwrap();
            fs::write(top.join(dir).join("file"), dir).unwrap();
        }
        let opened_before = DirEntry::at(&top.join("project/sub/file")).unwrap();
        fs::rename(top.join("project"), top.join("moved")).unwrap();
        symlink("outside", top.join("project")).unwrap();
        opened_before.remove_file().unwrap();
        assert!(!top.join("moved/sub/file").exists());

        let refusal = DirEntry::at(&top.join("project/sub/file")).map(drop).unwrap_err();
        assert_eq!(refusal.kind(), ErrorKind::NotADirectory);
        symlink("file", top.join("outside/sub/link")).unwrap();
        let link = DirEntry::at(&top.join("outside/sub/link")).unwrap();
        assert!(link.open(OpenOptions::new().write(true).create(true).truncate(true)).is_err());
        DirEntry::at(&top.join("project")).unwrap().remove_all().unwrap();
        assert_eq!(fs::read_to_string(top.join("outside/sub/file")).unwrap(), "outside/sub");
    }
}
