//! The disk operations that a log needs. Tests substitute a simulated disk that fails and loses data.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use crate::state_dir::io_error;
use crate::{Cipher, DataDir, StateError, disk};

/// A directory of numbered segment files. Numbers start at 1. Number 0 is a file under construction and is not
/// listed.
///
/// After an error the state of the changed file is unknown: all, part or none of the change may have happened.
pub(crate) trait LogDisk {
    /// The existing segments, in ascending order.
    fn list(&self) -> io::Result<Vec<u32>>;

    /// Reads `length` bytes from offset `at`; fewer only at the end of the file.
    fn read(&self, segment: u32, at: u64, length: usize) -> io::Result<Vec<u8>>;

    /// Creates an empty segment, replacing an existing one.
    fn create(&mut self, segment: u32) -> io::Result<()>;

    /// Writes all of `bytes` at offset `at`, which must not be beyond the end.
    fn write(&mut self, segment: u32, at: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes earlier writes durable.
    fn sync(&mut self, segment: u32) -> io::Result<()>;

    /// Truncates a segment durably.
    fn truncate(&mut self, segment: u32, to: u64) -> io::Result<()>;

    /// Removes a segment.
    fn remove(&mut self, segment: u32) -> io::Result<()>;

    /// Renames the segment `from` to `to`, replacing an existing one.
    fn rename(&mut self, from: u32, to: u32) -> io::Result<()>;

    /// Makes earlier creations, renames and removals durable.
    fn sync_dir(&mut self) -> io::Result<()>;

    /// The path of a segment, for error messages.
    fn path(&self, segment: u32) -> PathBuf;

    /// The cipher for the records in the segments.
    fn cipher(&self) -> &Cipher;

    /// Returns a function that adds the operation and the segment's path to an I/O error.
    fn error_context(&self, action: &'static str, segment: u32) -> impl FnOnce(io::Error) -> DiskError {
        move |error| DiskError { action, path: self.path(segment), error }
    }
}

/// An operation of a [`LogDisk`] that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {}: {error}", path.display())]
pub(crate) struct DiskError {
    /// The operation, such as `read`.
    pub(crate) action: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) error: io::Error,
}

impl From<DiskError> for String {
    fn from(error: DiskError) -> String {
        error.to_string()
    }
}

impl From<DiskError> for StateError {
    fn from(DiskError { action, path, error }: DiskError) -> StateError {
        StateError::Io { action, path, error }
    }
}

/// A `LogDisk` backed by a real directory.
#[derive(Debug)]
pub(crate) struct FileDisk {
    dir: PathBuf,
    cipher: Cipher,
    /// The prefix of the segment names.
    kind: &'static str,
    /// The last used segment. Consecutive batches go to the same one.
    open: Option<(u32, File)>,
}

impl FileDisk {
    /// Opens the directory `kind` in the state directory `dir`, creating it if it is missing. Its segments are called
    /// `kind-00000001.log` and so on.
    pub(crate) fn new(dir: &DataDir, kind: &'static str) -> Result<FileDisk, StateError> {
        let own = dir.join(kind);
        if !own.is_dir() {
            mutirao_os::create_dir(&own).map_err(io_error("make the directory", &own))?;
        }
        Ok(FileDisk { dir: own, cipher: dir.cipher.clone(), kind, open: None })
    }

    /// Creates a segment with these bytes, and syncs it.
    pub(crate) fn put(&mut self, segment: u32, bytes: &[u8]) -> Result<(), DiskError> {
        let put = self.create(segment).and_then(|()| self.write(segment, 0, bytes)).and_then(|()| self.sync(segment));
        put.map_err(self.error_context("write", segment))
    }

    fn file(&mut self, segment: u32) -> io::Result<&mut File> {
        if self.open.as_ref().is_none_or(|(number, _)| *number != segment) {
            let file = OpenOptions::new().read(true).write(true).open(self.path(segment))?;
            self.open = Some((segment, file));
        }
        self.open.as_mut().map(|(_, file)| file).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl LogDisk for FileDisk {
    fn list(&self) -> io::Result<Vec<u32>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            found.extend(entry?.file_name().to_str().and_then(|name| parse_segment_number(name, self.kind)));
        }
        found.sort();
        Ok(found)
    }

    fn read(&self, segment: u32, at: u64, length: usize) -> io::Result<Vec<u8>> {
        // Use a separate handle, so that reading the oldest segment does not close the newest each time.
        let mut file = File::open(self.path(segment))?;
        file.seek(SeekFrom::Start(at))?;
        let mut bytes = Vec::new();
        file.take(length as u64).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn create(&mut self, segment: u32) -> io::Result<()> {
        let path = self.path(segment);
        self.open = None;
        disk::if_found(fs::remove_file(&path))?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        // Only the owner may read the file: jobs may contain secrets.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(path)?;
        self.open = Some((segment, file));
        Ok(())
    }

    fn write(&mut self, segment: u32, at: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.file(segment)?;
        file.seek(SeekFrom::Start(at))?;
        file.write_all(bytes)
    }

    fn sync(&mut self, segment: u32) -> io::Result<()> {
        mutirao_os::sync_file_data(self.file(segment)?)
    }

    fn truncate(&mut self, segment: u32, to: u64) -> io::Result<()> {
        let file = self.file(segment)?;
        file.set_len(to)?;
        mutirao_os::sync_file(file)
    }

    fn remove(&mut self, segment: u32) -> io::Result<()> {
        self.open.take_if(|(number, _)| *number == segment);
        fs::remove_file(self.path(segment))
    }

    fn rename(&mut self, from: u32, to: u32) -> io::Result<()> {
        self.open = None;
        fs::rename(self.path(from), self.path(to))
    }

    fn sync_dir(&mut self) -> io::Result<()> {
        mutirao_os::sync_dir(&self.dir)
    }

    fn path(&self, segment: u32) -> PathBuf {
        self.dir.join(format!("{}-{segment:08}.log", self.kind))
    }

    fn cipher(&self) -> &Cipher {
        &self.cipher
    }
}

/// Parses the segment number from a file name. Returns `None` if it is not a segment of the log `kind`.
pub(crate) fn parse_segment_number(name: &str, kind: &str) -> Option<u32> {
    let digits = name.strip_prefix(kind)?.strip_prefix('-')?.strip_suffix(".log")?;
    let plain = digits.len() >= 8 && digits.bytes().all(|byte| byte.is_ascii_digit());
    plain.then(|| digits.parse().ok()).flatten().filter(|number| *number > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(unix)]
    #[test]
    fn created_files_are_private_to_their_owner() {
        use std::os::unix::fs::PermissionsExt;
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("group");
        let mut disk = FileDisk::new(&DataDir::plain(base.path()), "group").unwrap();
        disk.create(1).unwrap();
        let mode = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&dir), mode(&disk.path(1))), (0o700, 0o600));
    }

    #[test]
    fn segments_are_written_read_cut_and_removed() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("jobs");
        let mut disk = FileDisk::new(&DataDir::plain(base.path()), "jobs").unwrap();
        assert_eq!(disk.list().unwrap(), Vec::<u32>::new());
        for segment in [2, 1, 100_000_000] {
            disk.create(segment).unwrap();
            disk.write(segment, 0, b"0123456789").unwrap();
        }
        fs::write(dir.join("jobs-7.log"), "no segment").unwrap();
        fs::write(dir.join("jobs-00000003.log~"), "no segment").unwrap();
        fs::write(dir.join("group-00000003.log"), "another kind").unwrap();
        assert_eq!(disk.list().unwrap(), [1, 2, 100_000_000]);
        disk.write(1, 8, b"xyz").unwrap();
        disk.sync(1).unwrap();
        assert_eq!(disk.read(1, 7, 100).unwrap(), b"7xyz");
        assert_eq!(disk.read(1, 0, 3).unwrap(), b"012");
        disk.truncate(1, 4).unwrap();
        let size = |disk: &FileDisk, segment| disk.read(segment, 0, usize::MAX).map(|bytes| bytes.len());
        assert_eq!((size(&disk, 1).unwrap(), size(&disk, 2).unwrap()), (4, 10));
        disk.create(1).unwrap();
        assert_eq!(size(&disk, 1).unwrap(), 0);
        disk.remove(1).unwrap();
        disk.sync_dir().unwrap();
        assert_eq!(disk.list().unwrap(), [2, 100_000_000]);
        disk.create(0).unwrap();
        disk.write(0, 0, b"whole").unwrap();
        assert_eq!(disk.list().unwrap(), [2, 100_000_000], "what is being made is not there yet");
        disk.rename(0, 3).unwrap();
        assert_eq!((disk.list().unwrap(), disk.read(3, 0, 9).unwrap()), (vec![2, 3, 100_000_000], b"whole".to_vec()));
        assert_eq!(size(&disk, 1).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
