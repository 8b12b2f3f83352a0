//! The write path of the group log: buffers writes, persists them in batches, and compacts the file.
//!
//! A batch is written only after the previous one is synced. An invalid frame followed by a valid one therefore
//! indicates corruption, while an invalid frame at the end was never acknowledged.

use std::io;

use mutirao_state_machine::{GroupWrite, StoredGroup};
use mutirao_wire::ServerId;

use super::frame::{self, GroupFormat};
use super::record;
use crate::log::append::Appender;
use crate::log::disk::{DiskError, LogDisk};

/// Size limits. Tests use small ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupLogSizes {
    /// The number of blank lines preallocated after the frames.
    pub(super) preallocate: u64,
    /// The minimum file size for compaction, in bytes.
    pub(super) compact_threshold: u64,
    /// The size in bytes at which a batch is full.
    pub(super) max_batch: usize,
}

/// The sizes for normal operation.
pub(super) const SIZES: GroupLogSizes =
    GroupLogSizes { preallocate: 256 << 10, compact_threshold: 1 << 20, max_batch: 4 << 20 };

/// The log of a master's group.
#[derive(Debug)]
pub(super) struct GroupLogFile<D> {
    /// Appends to the log's only file.
    pub(super) appender: Appender<D>,
    pub(super) sizes: GroupLogSizes,
    pub(super) master: ServerId,
    /// The group state with all accepted writes applied, including those not yet on disk.
    pub(super) state: StoredGroup,
    /// Whether the log ends with an empty batch, which proves that the previous batch was synced. If so, another one is
    /// not needed.
    pub(super) ends_with_empty_batch: bool,
    /// Whether the file still contains the state and key of a group that this master has left. They must be deleted by
    /// compaction.
    pub(super) has_old_group: bool,
    /// The file length at which to check again whether compaction is worthwhile.
    pub(super) check_compaction_at: u64,
    /// Records that have been accepted but not yet written to disk.
    pub(super) pending: String,
}

impl<D: LogDisk> GroupLogFile<D> {
    /// Buffers a write until the next [`GroupLogFile::store`].
    ///
    /// # Errors
    /// The write contradicts earlier ones, or its encoded form cannot be parsed again. Nothing is changed, and the
    /// caller must not store any later write.
    pub(super) fn enqueue(&mut self, write: GroupWrite) -> Result<(), String> {
        let start = self.pending.len();
        record::write(&write, &mut self.pending);
        // Reject a write that could not be parsed after a restart.
        let readable = match record::is_always_readable(&write) {
            true => Ok(()),
            false => record::read_all(&self.pending.as_bytes()[start..]).try_for_each(|line| line.map(|_| ())),
        };
        let leaves =
            matches!(write, GroupWrite::Belong { .. } | GroupWrite::Begin(_)) && self.state.membership.is_some();
        let result = readable.and_then(|()| self.state.apply(write).map_err(str::to_owned));
        match result {
            Ok(()) => self.has_old_group |= leaves,
            Err(_) => self.pending.truncate(start),
        }
        result
    }

    /// Whether the buffered writes have reached the batch size limit.
    pub(super) fn is_batch_full(&self) -> bool {
        self.pending.len() >= self.sizes.max_batch
    }

    /// Persists the buffered writes as one batch, with one write and one sync. After an error the batch may or may not
    /// be on disk, and the call must be retried. More writes may be buffered in between.
    pub(super) fn store(&mut self) -> Result<(), DiskError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        if self.appender.abandoned {
            return self.rotate();
        }
        self.append(self.sizes.preallocate)
    }

    /// Appends an empty batch at startup and shutdown. It proves that the previous batch was synced, so that corruption
    /// of that batch can be distinguished from a torn write.
    pub(super) fn append_empty_batch(&mut self) -> Result<(), DiskError> {
        if self.appender.abandoned || self.ends_with_empty_batch || !self.pending.is_empty() {
            return Ok(());
        }
        // Do not preallocate: on an almost full disk, startup must leave space for other files.
        self.append(0)
    }

    /// Whether [`GroupLogFile::compact`] may have something to do.
    pub(super) fn wants_compaction(&self) -> bool {
        !self.appender.abandoned && (self.has_old_group || self.appender.written.end >= self.check_compaction_at)
    }

    /// Moves the state to a new file if more than half of the current one is obsolete. Call this only when everything
    /// is stored. An error does not affect what is stored.
    pub(super) fn compact(&mut self) -> Result<(), DiskError> {
        if !self.wants_compaction() {
            return Ok(());
        }
        let length = self.encode_state(self.appender.file).len() as u64;
        let end = self.appender.written.end;
        if !self.has_old_group && length > end / 2 {
            // At least half of the file is still needed, so compaction is not worthwhile. Check again once the file has
            // grown enough for that to change.
            self.check_compaction_at = (2 * length).max(end + self.sizes.compact_threshold / 2);
            return Ok(());
        }
        self.rotate()
    }

    /// Starts a new log file that contains the whole state. This also persists all pending writes.
    pub(super) fn rotate(&mut self) -> Result<(), DiskError> {
        let old = self.appender.file;
        let number = self.appender.next_file()?;
        let state = self.encode_state(number);
        frame::begin_file::<GroupFormat>(&mut self.appender, number, state.as_bytes())?;
        if old != 0 {
            // If the removal fails, the next start removes the file.
            let _: io::Result<()> = self.appender.disk.remove(old);
        }
        self.has_old_group = false;
        self.ends_with_empty_batch = false;
        self.check_compaction_at = self.sizes.compact_threshold.max(2 * self.appender.written.end);
        self.pending.clear();
        Ok(())
    }

    /// Encodes the whole state as the records of a file's first frame.
    fn encode_state(&self, number: u32) -> String {
        let mut body = String::new();
        record::write_file_header(number, &self.master, &mut body);
        record::write_state(&self.state, &mut body);
        body
    }

    /// Appends the pending records as a frame and syncs it. Preallocates `fill` blank lines if the file must grow.
    fn append(&mut self, fill: u64) -> Result<(), DiskError> {
        frame::append::<GroupFormat>(&mut self.appender, self.pending.as_bytes(), fill)?;
        self.ends_with_empty_batch = self.pending.is_empty();
        self.pending.clear();
        Ok(())
    }
}
