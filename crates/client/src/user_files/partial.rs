//! Partially written files. A new version of a user's file has a hidden name until it is complete, and an interrupted
//! download resumes in the same hidden file.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_files::local::{set_mode, set_modified};
use mutirao_files::project::is_partial;
use mutirao_files::{Object, ObjectHasher, for_each_chunk};
use mutirao_os::{FileStamp, copy_extended_attributes};

use super::directory::{DirEntry, OpenDir, OpenOptions};
use super::{FileVersion, links, narrowed};

/// Where a file is to be saved.
#[derive(Clone)]
pub struct Destination {
    /// The final path, which is canonical unless it is a stream.
    pub path: PathBuf,
    /// The hidden temporary file. `None` for standard output, a device or a pipe, which are written directly.
    hidden: Option<PathBuf>,
    /// The permissions of the content, which also limit the hidden file.
    mode: u32,
}

impl Destination {
    /// Resolves a path that the user has named to the file that `> path` would write in a shell. `source` is a tag that
    /// keeps the name of the hidden temporary file distinct from those of other commands. Fails if a link on the way
    /// [must not be followed](links::follow).
    pub fn of(path: &Path, source: &str) -> io::Result<Destination> {
        let stream = Destination { path: path.to_owned(), hidden: None, mode: 0o666 };
        // Links in `/dev` or `/proc`, such as `/dev/stdout`, refer to an open file.
        let is_descriptor = || (path.starts_with("/dev") || path.starts_with("/proc")) && path.is_symlink();
        if crate::files::is_dash(path) {
            return Ok(stream);
        }
        let real = links::follow(path)?;
        Ok(match path.metadata() {
            _ if is_descriptor() => stream,
            Ok(found) if !found.is_file() || !real.is_file() => stream,
            _ => Destination::at(real, source),
        })
    }

    /// A destination at a canonical path, whose directory exists.
    pub fn at(path: PathBuf, source: &str) -> Destination {
        let dir = path.parent().unwrap_or(&path).to_owned();
        Destination::staged_in(path, &dir, source)
    }

    /// A destination at a canonical path whose directory need not exist yet. The hidden file is created in `dir`, which
    /// must be an ancestor.
    pub fn staged_in(path: PathBuf, dir: &Path, source: &str) -> Destination {
        let below = path.strip_prefix(dir).unwrap_or(&path).as_os_str();
        let identity = Object::of(&[source.as_bytes(), below.as_encoded_bytes()].concat());
        Destination { hidden: Some(dir.join(format!(".{}.part", &identity.to_string()[..32]))), path, mode: 0o666 }
    }

    /// This destination for content that has these permissions. A new file is created with them, less the umask.
    pub fn with_mode(self, mode: u32) -> Destination {
        Destination { mode, ..self }
    }

    pub fn is_stream(&self) -> bool {
        self.hidden.is_none()
    }

    /// The directory of the hidden file.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.hidden.as_deref()?.parent()
    }

    /// How many bytes an earlier command has left in the hidden file.
    pub fn written(&self) -> u64 {
        let found = self.hidden.as_ref().and_then(|hidden| hidden.symlink_metadata().ok());
        found.filter(is_plain_file).map_or(0, |found| found.len())
    }
}

/// A file that is being written. Dropping it deletes the hidden file.
pub struct PartialFile {
    pub(super) destination: Destination,
    /// The open file. `None` for standard output, and after closing.
    file: Option<File>,
    /// The permissions of the file being replaced.
    inherited_mode: Option<u32>,
    /// The running hash of everything written so far.
    hasher: ObjectHasher,
    /// The file's version, once it is complete.
    pub(super) version: FileVersion,
}

impl PartialFile {
    /// Opens the partial file, keeping the first `from` bytes of an earlier download. It gets the owner, permissions
    /// and extended attributes of the file that it replaces.
    pub(super) fn begin(destination: Destination, from: u64) -> io::Result<PartialFile> {
        let file = match &destination.hidden {
            None if crate::files::is_dash(&destination.path) => None,
            None => Some(File::create(&destination.path)?),
            Some(hidden) => {
                let file = open_hidden(&DirEntry::at(hidden)?, destination.mode | 0o600)?;
                if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
                    return Err(io::Error::other(
                        "another command is saving the same output in this directory; try again when it has \
                         finished",
                    ));
                }
                Some(file)
            }
        };
        let mut partial = PartialFile {
            destination,
            file,
            inherited_mode: None,
            hasher: ObjectHasher::new(),
            version: FileVersion::Unknown,
        };
        let (Some(file), false) = (&partial.file, partial.destination.is_stream()) else { return Ok(partial) };
        let own = FileStamp::of(&file.metadata()?);
        let before = partial.destination.path.symlink_metadata().map(|found| FileStamp::of(&found));
        if let Some(before) = before.ok().filter(|before| before.kind.is_file()) {
            let mode = inherit_access(&partial.destination.path, before, file)?;
            // Keep the file readable and writable by its owner until the end, so that a later command can resume the
            // download.
            set_mode(file, narrowed(mode, partial.destination.mode) | 0o600);
            partial.inherited_mode = Some(mode);
        }
        // Truncate only if necessary, because ext4 flushes a truncated file to disk immediately, even if it was empty.
        if own.size != from {
            file.set_len(from)?;
        }
        let mut hasher = ObjectHasher::new();
        for_each_chunk(file.take(from), |chunk| hasher.write_all(chunk))??;
        partial.hasher = hasher;
        Ok(partial)
    }

    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// The number of bytes written so far.
    pub fn size(&self) -> u64 {
        self.hasher.size
    }

    /// The hash of the bytes so far.
    pub fn content(&self) -> Object {
        self.hasher.clone().finish()
    }

    /// Sets the modification time (Unix nanoseconds) and the permissions. `mode` computes these from the replaced
    /// file's permissions, if any, and the current ones.
    pub fn complete(&mut self, modified: Option<i64>, mode: impl FnOnce(Option<u32>, u32) -> u32) -> io::Result<()> {
        self.flush()?;
        let (Some(file), false) = (&self.file, self.destination.is_stream()) else { return Ok(()) };
        modified.into_iter().for_each(|modified| set_modified(file, modified));
        let present = FileStamp::of(&file.metadata()?).mode;
        let mode = mode(self.inherited_mode, present);
        if mode != present {
            set_mode(file, mode);
        }
        self.version = FileVersion::File(self.content(), mode);
        Ok(())
    }

    /// Syncs the file's content to disk.
    pub fn sync(&self) -> io::Result<()> {
        self.file.iter().try_for_each(mutirao_os::sync_file)
    }

    /// Closes the file, because a job may have more files than a process can keep open.
    pub fn close(&mut self) {
        self.file = None;
    }

    /// Leaves the hidden file on disk, so that a later command can resume it.
    pub fn keep(mut self) {
        self.destination.hidden = None;
    }

    /// The hidden file. `None` for a stream.
    pub fn hidden(&self) -> Option<&Path> {
        self.destination.hidden.as_deref()
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.as_mut().map_or_else(|| io::stdout().write(bytes), |file| file.write(bytes))?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.file.is_none() && self.destination.is_stream() { io::stdout().flush() } else { Ok(()) }
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _: Option<io::Result<()>> = self.hidden().map(|hidden| DirEntry::at(hidden)?.remove_file());
    }
}

/// Gives `file` the owner, group and extended attributes of the file at `path`, whose stamp is `old`. Returns the
/// permissions that give nobody more access to `file` than to the old one.
pub(super) fn inherit_access(path: &Path, old: FileStamp, file: &File) -> io::Result<u32> {
    let owner = || file.metadata().map(|found| FileStamp::of(&found).owner);
    let mut mode = old.mode;
    if owner()? != old.owner {
        super::directory::set_owner(file, old.owner);
        if owner()?.1 != old.owner.1 {
            // The members of the new group were among the others for the old file.
            mode &= 0o707 | (mode & 0o007) << 3;
        }
    }
    copy_extended_attributes(path, file).map(|()| mode)
}

/// Opens a hidden file, or creates it with these permissions, less the umask. Its name is predictable, so a link that
/// has this name is discarded.
fn open_hidden(hidden: &DirEntry, _mode: u32) -> io::Result<File> {
    let open = |is_new| {
        let options = &mut OpenOptions::new();
        #[cfg(unix)]
        cap_std::fs::OpenOptionsExt::mode(options, _mode);
        hidden.open(options.read(true).write(true).create(true).create_new(is_new))
    };
    match open(true) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => return created,
    }
    match open(false) {
        Ok(file) if is_plain_file(&file.metadata()?) => Ok(file),
        _ => hidden.remove_file().and_then(|()| open(true)),
    }
}

/// Whether this is a regular file with no other name.
pub(super) fn is_plain_file(found: &fs::Metadata) -> bool {
    #[cfg(unix)]
    return found.is_file() && std::os::unix::fs::MetadataExt::nlink(found) <= 1;
    #[cfg(not(unix))]
    found.is_file()
}

/// Deletes the hidden files in a directory that have not changed for this long, and that no command is writing.
pub(super) fn remove_abandoned(dir: &Path, age: Duration) {
    for entry in OpenDir::open(dir).iter().flat_map(OpenDir::entries) {
        let is_old = || entry.stamp().is_ok_and(|it| it.last_change().elapsed().unwrap_or_default() >= age);
        let is_written = || {
            let file = entry.open(OpenOptions::new().write(true));
            file.is_ok_and(|file| matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)))
        };
        if entry.name().to_str().is_some_and(is_partial) && is_old() && !is_written() {
            let _: io::Result<()> = entry.remove_file();
        }
    }
}
