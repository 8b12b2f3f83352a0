//! Appends batches to the newest file of a log, and begins the next one.

use std::io;

use super::Format;
use super::disk::{Disk, DiskError};
use super::recover::Newest;
use crate::StateError;

/// A boundary between two batches in the newest file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Boundary {
    /// The last batch before it.
    pub(crate) batch: u64,
    /// Its offset.
    pub(crate) end: u64,
}

/// The end of a log.
#[derive(Debug)]
pub(crate) struct Appender<D> {
    pub(crate) disk: D,
    /// The number of the newest file; 0 if there is none.
    pub(crate) file: u32,
    /// The end of what is written. After an error this excludes all that does not count as stored.
    pub(crate) written: Boundary,
    /// The end of what is synced.
    pub(crate) synced: Boundary,
    /// Whether a batch counts as stored only when it is synced.
    pub(crate) must_sync: bool,
    /// The newest file must not be written to again. Until the next one begins, a restart might find a batch that
    /// failed.
    pub(crate) abandoned: bool,
    /// The length of the file. Space is preallocated from the end to here.
    filled: u64,
    /// Nothing is preallocated before this offset, because the disk was full.
    fill_from: u64,
}

impl<D: Disk> Appender<D> {
    /// Repairs a log that was read without errors, makes it durable, and continues it. `leftovers` are files that are
    /// not needed.
    pub(crate) fn open(
        mut disk: D,
        newest: &Newest,
        leftovers: &[u32],
        must_sync: bool,
    ) -> Result<Appender<D>, StateError> {
        for file in leftovers {
            disk.remove(*file).map_err(disk.cannot("remove", *file))?;
        }
        // Remove a file that was under construction, if there is one.
        let _: io::Result<()> = disk.remove(0);
        let file = newest.file;
        let end = newest.end;
        let abandoned = file == 0;
        let filled = newest.size;
        let mut log = Appender { disk, file, written: end, synced: end, must_sync, abandoned, filled, fill_from: 0 };
        if file != 0 {
            if newest.torn.is_some() {
                log.cut().map_err(|error| DiskError { action: "cut", ..error })?;
            }
            log.write_again(newest.unconfirmed)?;
            // The rename of the file may not be durable yet either.
            log.disk.sync_dir().map_err(log.disk.cannot("sync", file))?;
        }
        Ok(log)
    }

    /// Appends a frame as the next batch. If the file must grow, preallocates `fill` bytes after it: a sync is a third
    /// faster if the length of the file does not change.
    ///
    /// After an error nothing is left of the frame, or the file is abandoned.
    pub(crate) fn append<F: Format>(&mut self, frame: &mut Vec<u8>, fill: u64) -> Result<(), DiskError> {
        let length = frame.len();
        let end = self.written.end + length as u64;
        let mut filled = false;
        if fill > 0 && end > self.filled && end >= self.fill_from {
            frame.resize(length + fill as usize, F::FILL);
            filled = self.write(frame).is_ok();
            frame.truncate(length);
            if filled {
                self.filled = end + fill;
            } else {
                // A disk that has no space for all of it may have some for the frame.
                self.fill_from = end + fill;
                if F::SPARES_SPACE {
                    self.cut()?;
                }
            }
        }
        if !filled && let Err(error) = self.write(frame) {
            if let Err(error) = self.cut() {
                log::error!("{}: {error}", F::NAME);
            }
            return Err(error);
        }
        self.filled = self.filled.max(end);
        self.written = Boundary { batch: self.written.batch + 1, end };
        Ok(())
    }

    /// Syncs everything written. If that fails, the file is abandoned.
    pub(crate) fn sync(&mut self) -> Result<(), DiskError> {
        if self.synced != self.written {
            if let Err(error) = self.disk.sync(self.file) {
                self.abandon();
                return Err(self.disk.cannot("sync", self.file)(error));
            }
            self.synced = self.written;
        }
        Ok(())
    }

    /// The number of the next file.
    pub(crate) fn next_file(&self) -> Result<u32, DiskError> {
        let none_left = || self.disk.cannot("create a file after", self.file)(io::Error::other("no number is left"));
        self.file.checked_add(1).ok_or_else(none_left)
    }

    /// Begins the next file with the bytes `beginning`, which hold everything up to `batch` that the new file must
    /// have. An error names `action` as what failed. After an error the old file is still the newest, unless it is
    /// abandoned.
    pub(crate) fn begin_file(&mut self, beginning: &[u8], batch: u64, action: &'static str) -> Result<(), DiskError> {
        if self.synced != self.written {
            // Batches that count as stored without a sync. The sync that they needed before this step has failed.
            self.write_again(self.synced.end).map_err(|error| DiskError { action: "sync", ..error })?;
            self.synced = self.written;
        }
        let number = self.next_file()?;
        let made = self.disk.create(0).and_then(|()| self.disk.write(0, 0, beginning)).and_then(|()| self.disk.sync(0));
        if let Err(error) = made {
            // Free the disk space; the old file may need it.
            let _: io::Result<()> = self.disk.remove(0);
            return Err(self.disk.cannot(action, number)(error));
        }
        // From here on, a restart may find the new file.
        self.abandoned = true;
        let named = self.disk.rename(0, number).and_then(|()| self.disk.sync_dir());
        named.map_err(self.disk.cannot("create", number))?;
        let end = Boundary { batch, end: beginning.len() as u64 };
        self.file = number;
        self.written = end;
        self.synced = end;
        self.abandoned = false;
        self.filled = end.end;
        self.fill_from = 0;
        Ok(())
    }

    /// The error of a start that `error` prevents.
    pub(crate) fn unusable(&self, error: &DiskError) -> StateError {
        let path = self.disk.path(self.file.max(1));
        // The kind says whether the disk is full, and so whether reserved space may help.
        StateError::Io { action: "use", path, error: io::Error::new(error.error.kind(), error.to_string()) }
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), DiskError> {
        let written = self.disk.write(self.file, self.written.end, bytes);
        written.map_err(self.disk.cannot("write", self.file))
    }

    /// Writes everything from this offset on a second time and syncs it. After a failed sync, a later one skips the
    /// bytes that the failed one should have stored.
    fn write_again(&mut self, from: u64) -> Result<(), DiskError> {
        let file = self.file;
        let length = usize::try_from(self.written.end - from).unwrap_or(usize::MAX);
        let bytes = self.disk.read(file, from, length).map_err(self.disk.cannot("read", file))?;
        self.disk.write(file, from, &bytes).map_err(self.disk.cannot("write", file))?;
        self.disk.sync(file).map_err(self.disk.cannot("sync", file))
    }

    /// Cuts off what a failed write may have left.
    fn cut(&mut self) -> Result<(), DiskError> {
        if let Err(error) = self.disk.truncate(self.file, self.written.end) {
            self.abandon();
            return Err(self.disk.cannot("truncate", self.file)(error));
        }
        self.filled = self.written.end;
        Ok(())
    }

    fn abandon(&mut self) {
        self.abandoned = true;
        if self.must_sync {
            self.written = self.synced;
        }
    }
}
