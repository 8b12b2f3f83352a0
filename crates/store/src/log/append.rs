//! Appends batches to the newest file of a log, and rotates to a new file.
//!
//! A *batch* is a group of writes that are persisted together, and a *frame* is its encoding. A file is *abandoned*,
//! and gets no more batches, once an error has left its content uncertain.

use std::io;

use super::LogFormat;
use super::disk::{DiskError, LogDisk};
use super::recover::NewestFile;
use crate::StateError;

/// A boundary between two batches in the newest file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BatchBoundary {
    /// The last batch before the boundary.
    pub(crate) batch: u64,
    /// The file offset of the boundary.
    pub(crate) end: u64,
}

/// Appends batches to the end of a log.
#[derive(Debug)]
pub(crate) struct Appender<D> {
    pub(crate) disk: D,
    /// The number of the newest file; 0 if there is none.
    pub(crate) file: u32,
    /// The end of the written batches. After an error, it excludes any batches that are treated as lost.
    pub(crate) written: BatchBoundary,
    /// The end of the synced batches.
    pub(crate) synced: BatchBoundary,
    /// Whether a batch counts as stored only when it is synced.
    pub(crate) must_sync: bool,
    /// Whether a new file must be started before the next write: either there is no file yet, or a disk error has left
    /// the newest file's content uncertain. After such an error, a restart might recover the failed batch until a new
    /// file is started.
    pub(crate) abandoned: bool,
    /// The length of the file, including preallocated space.
    allocated: u64,
    /// Preallocation is suspended until this offset is reached, because the disk was full.
    preallocate_from: u64,
}

impl<D: LogDisk> Appender<D> {
    /// Repairs a successfully scanned log, syncs it, and opens it for appending. `leftovers` are obsolete files, which
    /// are deleted.
    pub(crate) fn open(
        mut disk: D,
        newest: &NewestFile,
        leftovers: &[u32],
        must_sync: bool,
    ) -> Result<Appender<D>, StateError> {
        for file in leftovers {
            disk.remove(*file).map_err(disk.error_context("remove", *file))?;
        }
        // Remove a file that was under construction, if there is one.
        let _: io::Result<()> = disk.remove(0);
        let file = newest.file;
        let end = newest.end;
        let abandoned = file == 0;
        let allocated = newest.size;
        let mut log =
            Appender { disk, file, written: end, synced: end, must_sync, abandoned, allocated, preallocate_from: 0 };
        if file != 0 {
            if newest.torn.is_some() {
                log.truncate().map_err(|error| DiskError { action: "cut", ..error })?;
            }
            log.rewrite_from(newest.unconfirmed)?;
            // The previous process may have crashed before syncing the rename that created this file, so sync the
            // directory too.
            log.disk.sync_dir().map_err(log.disk.error_context("sync", file))?;
        }
        Ok(log)
    }

    /// Appends a frame as the next batch. If the file must grow, preallocates `fill` bytes after it: a sync is a third
    /// faster if the length of the file does not change.
    ///
    /// After an error, either the partial frame has been removed or the file is abandoned.
    pub(crate) fn append<F: LogFormat>(&mut self, frame: &mut Vec<u8>, fill: u64) -> Result<(), DiskError> {
        let length = frame.len();
        let end = self.written.end + length as u64;
        let mut filled = false;
        if fill > 0 && end > self.allocated && end >= self.preallocate_from {
            frame.resize(length + fill as usize, F::FILL);
            filled = self.write(frame).is_ok();
            frame.truncate(length);
            if filled {
                self.allocated = end + fill;
            } else {
                // A disk without space for the preallocation may still have enough for the frame.
                self.preallocate_from = end + fill;
                if F::RELEASES_SPACE {
                    self.truncate()?;
                }
            }
        }
        if !filled && let Err(error) = self.write(frame) {
            if let Err(error) = self.truncate() {
                log::error!("{}: {error}", F::NAME);
            }
            return Err(error);
        }
        self.allocated = self.allocated.max(end);
        self.written = BatchBoundary { batch: self.written.batch + 1, end };
        Ok(())
    }

    /// Syncs everything written. If that fails, the file is abandoned.
    pub(crate) fn sync(&mut self) -> Result<(), DiskError> {
        if self.synced != self.written {
            if let Err(error) = self.disk.sync(self.file) {
                self.abandon();
                return Err(self.disk.error_context("sync", self.file)(error));
            }
            self.synced = self.written;
        }
        Ok(())
    }

    /// The number of the next file.
    pub(crate) fn next_file(&self) -> Result<u32, DiskError> {
        let none_left = || {
            self.disk.error_context("create a file after", self.file)(io::Error::other(
                "the log has run out of file numbers",
            ))
        };
        self.file.checked_add(1).ok_or_else(none_left)
    }

    /// Starts the next file, with `beginning` as its initial content. `batch` is the number of the last batch that
    /// `beginning` accounts for. `action` names the operation in error messages. After an error, writing can continue
    /// in the old file unless `abandoned` is set.
    pub(crate) fn begin_file(&mut self, beginning: &[u8], batch: u64, action: &'static str) -> Result<(), DiskError> {
        if self.synced != self.written {
            // Some batches were acknowledged without a sync, and the later attempt to sync them has failed. Write and
            // sync them again before leaving this file.
            self.rewrite_from(self.synced.end).map_err(|error| DiskError { action: "sync", ..error })?;
            self.synced = self.written;
        }
        let number = self.next_file()?;
        let made = self.disk.create(0).and_then(|()| self.disk.write(0, 0, beginning)).and_then(|()| self.disk.sync(0));
        if let Err(error) = made {
            // Remove the unfinished new file, because the old one may need the disk space.
            let _: io::Result<()> = self.disk.remove(0);
            return Err(self.disk.error_context(action, number)(error));
        }
        // From here on, a restart may find the new file, so the old one must not be written to again.
        self.abandoned = true;
        let named = self.disk.rename(0, number).and_then(|()| self.disk.sync_dir());
        named.map_err(self.disk.error_context("create", number))?;
        let end = BatchBoundary { batch, end: beginning.len() as u64 };
        self.file = number;
        self.written = end;
        self.synced = end;
        self.abandoned = false;
        self.allocated = end.end;
        self.preallocate_from = 0;
        Ok(())
    }

    /// Converts a disk error into the error that aborts the node's start.
    pub(crate) fn startup_error(&self, error: &DiskError) -> StateError {
        let path = self.disk.path(self.file.max(1));
        // Preserve the error kind, which shows whether the disk is full and the reserved space may help.
        StateError::Io { action: "use", path, error: io::Error::new(error.error.kind(), error.to_string()) }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        let written = self.disk.write(self.file, self.written.end, bytes);
        written.map_err(self.disk.error_context("write", self.file))
    }

    /// Rewrites and syncs everything after offset `from`. This is needed because, after a failed sync, later syncs skip
    /// the data that it should have stored.
    fn rewrite_from(&mut self, from: u64) -> Result<(), DiskError> {
        let file = self.file;
        let length = usize::try_from(self.written.end - from).unwrap_or(usize::MAX);
        let bytes = self.disk.read(file, from, length).map_err(self.disk.error_context("read", file))?;
        self.disk.write(file, from, &bytes).map_err(self.disk.error_context("write", file))?;
        self.disk.sync(file).map_err(self.disk.error_context("sync", file))
    }

    /// Truncates any partial data left by a failed write.
    fn truncate(&mut self) -> Result<(), DiskError> {
        if let Err(error) = self.disk.truncate(self.file, self.written.end) {
            self.abandon();
            return Err(self.disk.error_context("truncate", self.file)(error));
        }
        self.allocated = self.written.end;
        Ok(())
    }

    fn abandon(&mut self) {
        self.abandoned = true;
        if self.must_sync {
            self.written = self.synced;
        }
    }
}
