//! The group log while the node runs: collects writes, stores them as a batch, and retries until the disk accepts
//! them.
//!
//! A batch is written only after the previous one is synced. So a broken frame with a complete one behind it is damage,
//! and a broken frame at the end was never reported as written.

use std::io;

use mutirao_state_machine::{GroupWrite, StoredGroup};
use mutirao_wire::ServerId;

use super::frame::{self, Group};
use super::record;
use crate::log::append::Appender;
use crate::log::disk::{Disk, DiskError};

/// Size limits. Tests use small ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// Blank lines that are preallocated after the frames.
    pub(super) fill: u64,
    /// Shorter files are not compacted.
    pub(super) compact: u64,
    /// A batch takes no more writes once it is this long.
    pub(super) round: usize,
}

/// The sizes for normal operation.
pub(super) const SIZES: Sizes = Sizes { fill: 256 << 10, compact: 1 << 20, round: 4 << 20 };

/// The log of a master's group.
#[derive(Debug)]
pub(super) struct Log<D> {
    /// The only file.
    pub(super) end: Appender<D>,
    pub(super) sizes: Sizes,
    pub(super) master: ServerId,
    /// The group with all writes taken so far, whether stored or not.
    pub(super) state: StoredGroup,
    /// Whether the last batch is empty, so that another empty one would add nothing.
    pub(super) is_marked: bool,
    /// The file contains an old group and its key, which are to be deleted.
    pub(super) has_past: bool,
    /// The file length at which to check again whether compaction is worthwhile.
    pub(super) weigh_at: u64,
    /// Records that were taken but not stored.
    pub(super) pending: String,
}

impl<D: Disk> Log<D> {
    /// Takes a write, which [`Log::store`] will store.
    ///
    /// # Errors
    /// The write contradicts earlier ones, or could not be read back. Nothing is changed, and the caller must not
    /// store any later write.
    pub(super) fn take(&mut self, write: GroupWrite) -> Result<(), String> {
        let start = self.pending.len();
        record::write(&write, &mut self.pending);
        // Refuse what a restart could not read.
        let readable = match record::is_plain(&write) {
            true => Ok(()),
            false => record::read_all(&self.pending.as_bytes()[start..]).try_for_each(|line| line.map(|_| ())),
        };
        let leaves =
            matches!(write, GroupWrite::Belong { .. } | GroupWrite::Begin(_)) && self.state.membership.is_some();
        let taken = readable.and_then(|()| self.state.apply(write).map_err(str::to_owned));
        match taken {
            Ok(()) => self.has_past |= leaves,
            Err(_) => self.pending.truncate(start),
        }
        taken
    }

    /// Whether the collected writes are long enough for a batch.
    pub(super) fn is_long(&self) -> bool {
        self.pending.len() >= self.sizes.round
    }

    /// Stores the taken writes as one batch, with one write and one sync. After an error the batch may or may not be
    /// on disk. Call this again; more writes may be taken meanwhile.
    pub(super) fn store(&mut self) -> Result<(), DiskError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        if self.end.abandoned {
            return self.begin_file();
        }
        self.append(self.sizes.fill)
    }

    /// Appends an empty batch at the start and the end of a run. It shows that the last batch was synced, so that
    /// damage to it can be told from a torn write.
    pub(super) fn append_empty_batch(&mut self) -> Result<(), DiskError> {
        if self.end.abandoned || self.is_marked || !self.pending.is_empty() {
            return Ok(());
        }
        // Do not preallocate: on an almost full disk, a start must leave space for other files.
        self.append(0)
    }

    /// Whether [`Log::compact`] may have something to do.
    pub(super) fn wants_compaction(&self) -> bool {
        !self.end.abandoned && (self.has_past || self.end.written.end >= self.weigh_at)
    }

    /// Moves the state to a new file if more than half of the current one is obsolete. Call this only when everything
    /// is stored. An error does not affect what is stored.
    pub(super) fn compact(&mut self) -> Result<(), DiskError> {
        if !self.wants_compaction() {
            return Ok(());
        }
        let length = self.base(self.end.file).len() as u64;
        let end = self.end.written.end;
        if !self.has_past && length > end / 2 {
            // Check again only when the result can be different.
            self.weigh_at = (2 * length).max(end + self.sizes.compact / 2);
            return Ok(());
        }
        self.begin_file()
    }

    /// Begins the next file with the whole state. This also stores all pending writes.
    pub(super) fn begin_file(&mut self) -> Result<(), DiskError> {
        let old = self.end.file;
        let number = self.end.next_file()?;
        let batch = self.end.written.batch + 1;
        let frame = frame::stored::<Group>(&self.end.disk, number, batch, self.base(number).as_bytes());
        self.end.begin_file(&frame, batch, "write")?;
        if old != 0 {
            // If the removal fails, the next start removes the file.
            let _: io::Result<()> = self.end.disk.remove(old);
        }
        self.has_past = false;
        self.is_marked = false;
        self.weigh_at = self.sizes.compact.max(2 * frame.len() as u64);
        self.pending.clear();
        Ok(())
    }

    /// The records of the first frame of a file: the whole state.
    fn base(&self, number: u32) -> String {
        let mut body = String::new();
        record::file(number, &self.master, &mut body);
        record::state(&self.state, &mut body);
        body
    }

    /// Appends the pending records as a frame and syncs it. Preallocates `fill` blank lines if the file must grow.
    fn append(&mut self, fill: u64) -> Result<(), DiskError> {
        let mut frame =
            frame::stored::<Group>(&self.end.disk, self.end.file, self.end.written.batch + 1, self.pending.as_bytes());
        self.end.append::<Group>(&mut frame, fill)?;
        self.end.sync()?;
        self.is_marked = self.pending.is_empty();
        self.pending.clear();
        Ok(())
    }
}
