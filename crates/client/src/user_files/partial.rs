//! A new version of a user's file while it is written. It has a hidden name until it is complete, and an interrupted
//! download continues in the same hidden file.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_files::local::{set_mode, set_modified};
use mutirao_files::project::is_partial;
use mutirao_files::{Hasher, Object, pass_on};
use mutirao_os::{Stamp, copy_extended_attributes};

use super::{Version, real, real_parent, trash};

/// Where a file is to be saved.
#[derive(Clone)]
pub struct Destination {
    /// Absolute and without links, unless it is a stream.
    pub path: PathBuf,
    /// `None` for standard output, a device or a pipe, which are written directly.
    hidden: Option<PathBuf>,
}

impl Destination {
    /// The file that `> path` would write. `source` tells the content from what other commands may write there.
    pub fn of(path: &Path, source: &str) -> Destination {
        let stream = || Destination { path: path.to_owned(), hidden: None };
        let real = match path.symlink_metadata() {
            _ if crate::files::is_dash(path) => return stream(),
            // Links such as /dev/stdout stand for an open file.
            Ok(found) if found.is_symlink() && !path.starts_with("/dev") && !path.starts_with("/proc") => {
                match fs::canonicalize(path) {
                    Ok(real) if real.is_file() => real,
                    _ => return stream(),
                }
            }
            Ok(found) if !found.is_file() => return stream(),
            _ => real_parent(path),
        };
        let dir = real.parent().map_or_else(|| self::real(Path::new(".")), Path::to_owned);
        Destination::via(real, &dir, source)
    }

    /// A real path whose directory need not exist yet. The hidden file is in `dir`, which must be above it.
    pub fn via(path: PathBuf, dir: &Path, source: &str) -> Destination {
        let below = path.strip_prefix(dir).unwrap_or(&path).as_os_str();
        let identity = Object::of(&[source.as_bytes(), below.as_encoded_bytes()].concat());
        Destination { hidden: Some(dir.join(format!(".{}.part", &identity.to_string()[..32]))), path }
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
        self.hidden.as_ref().and_then(|hidden| hidden.metadata().ok()).map_or(0, |found| found.len())
    }
}

/// A file that is being written. Dropping it deletes the hidden file.
pub struct Partial {
    pub(super) destination: Destination,
    /// `None` for standard output, and once it is closed.
    file: Option<File>,
    /// The permissions of the file that it replaces.
    inherited_mode: Option<u32>,
    /// Has seen all that the file has so far.
    hasher: Hasher,
    /// What it is once it is complete.
    pub(super) version: Version,
}

impl Partial {
    /// Keeps the first `from` bytes that an earlier command has left. It gets the owner, the permissions and the
    /// extended attributes of the file that it replaces.
    pub(super) fn begin(destination: Destination, from: u64) -> io::Result<Partial> {
        let file = match &destination.hidden {
            None if crate::files::is_dash(&destination.path) => None,
            None => Some(File::create(&destination.path)?),
            Some(hidden) => {
                let file = File::options().create(true).read(true).write(true).truncate(false).open(hidden)?;
                if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
                    return Err(io::Error::other("another command is saving the same output in this directory"));
                }
                Some(file)
            }
        };
        let mut partial =
            Partial { destination, file, inherited_mode: None, hasher: Hasher::new(), version: Version::Unknown };
        let (Some(file), false) = (&partial.file, partial.destination.is_stream()) else { return Ok(partial) };
        let own = Stamp::of(&file.metadata()?);
        let before = partial.destination.path.symlink_metadata().map(|found| Stamp::of(&found));
        if let Some(before) = before.ok().filter(|before| before.kind.is_file()) {
            // Only root may give a file away, but anybody may keep a group that they are in.
            #[cfg(unix)]
            if own.owner != before.owner {
                let _: io::Result<()> = std::os::unix::fs::fchown(file, Some(before.owner.0), Some(before.owner.1))
                    .or_else(|_| std::os::unix::fs::fchown(file, None, Some(before.owner.1)));
            }
            // The owner keeps these two bits until the end, so that the next command can continue this one.
            if own.mode != before.mode | 0o600 {
                set_mode(file, before.mode | 0o600);
            }
            copy_extended_attributes(&partial.destination.path, file)?;
            partial.inherited_mode = Some(before.mode);
        }
        // ext4 writes a file to the disk at once if it was truncated, even if it was empty.
        if own.size != from {
            file.set_len(from)?;
        }
        let mut hasher = Hasher::new();
        pass_on(file.take(from), |piece| hasher.write_all(piece))??;
        partial.hasher = hasher;
        Ok(partial)
    }

    pub fn destination(&self) -> &Destination {
        &self.destination
    }

    /// The bytes so far.
    pub fn size(&self) -> u64 {
        self.hasher.size
    }

    /// The hash of the bytes so far.
    pub fn content(&self) -> Object {
        self.hasher.clone().finish()
    }

    /// Sets its time, in nanoseconds since 1970, and its permissions. `mode` gets those of the file that it replaces,
    /// if there is one, and those that it has now.
    pub fn complete(&mut self, modified: Option<i64>, mode: impl FnOnce(Option<u32>, u32) -> u32) -> io::Result<()> {
        self.flush()?;
        let (Some(file), false) = (&self.file, self.destination.is_stream()) else { return Ok(()) };
        modified.into_iter().for_each(|modified| set_modified(file, modified));
        let present = Stamp::of(&file.metadata()?).mode;
        let mode = mode(self.inherited_mode, present);
        if mode != present {
            set_mode(file, mode);
        }
        self.version = Version::File(self.content(), mode);
        Ok(())
    }

    /// Waits until its content is on the disk.
    pub fn sync(&self) -> io::Result<()> {
        self.file.iter().try_for_each(File::sync_all)
    }

    /// Frees its descriptor, because a job may have more files than a process can keep open.
    pub fn close(&mut self) {
        self.file = None;
    }

    /// Leaves the hidden file for the next command to continue.
    pub fn keep(mut self) {
        self.destination.hidden = None;
    }

    /// The hidden file. `None` for a stream.
    pub fn hidden(&self) -> Option<&Path> {
        self.destination.hidden.as_deref()
    }
}

impl Write for Partial {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.file.as_mut().map_or_else(|| io::stdout().write(bytes), |file| file.write(bytes))?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.file.is_none() && self.destination.is_stream() { io::stdout().flush() } else { Ok(()) }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        let _: Option<io::Result<()>> = self.hidden().map(fs::remove_file);
    }
}

/// Deletes the hidden files in a directory that have not changed for this long, and that no command is writing.
pub(super) fn remove_abandoned(dir: &Path, age: Duration) {
    for path in trash::entries(dir) {
        let is_old = || Stamp::at(&path).is_ok_and(|it| it.last_change().elapsed().unwrap_or_default() >= age);
        let is_written = || {
            let file = File::options().write(true).open(&path);
            file.is_ok_and(|file| matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)))
        };
        if path.file_name().and_then(|name| name.to_str()).is_some_and(is_partial) && is_old() && !is_written() {
            let _: io::Result<()> = fs::remove_file(&path);
        }
    }
}
