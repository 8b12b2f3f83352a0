//! The job log while the node runs: appends batches, and keeps the index of the live records.
//!
//! A batch is reported as failed only when it is certain that no restart will find it ([`Log::settle`]): when the
//! segment that may hold it is followed by another one, whose header says where it ends.

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{JobNumber, JobWrite, Ticket};
use mutirao_wire::ServerId;

use super::frame::{self, FRAME_HEAD_BYTES, Header, Jobs};
use super::index::{JobIndex, JobLocations, Location};
use super::record::{self, MAX_RECORD_BYTES};
use crate::log::append::Appender;
use crate::log::disk::{Disk, DiskError};

/// Size limits. Tests use small ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    /// A new segment begins once the current one is this long.
    pub(super) segment: u64,
    /// Zeroes that are preallocated after the frames.
    pub(super) fill: u64,
    /// Bytes of the oldest segment that one compaction step reads.
    pub(super) step: usize,
    /// A batch takes no more writes once its frame is this long.
    pub(super) round: usize,
}

/// The sizes for normal operation.
pub(super) const SIZES: Sizes = Sizes { segment: 64 << 20, fill: 1 << 20, step: 128 << 10, round: 4 << 20 };

/// The log of the jobs of a master.
#[derive(Debug)]
pub(super) struct Log<D> {
    /// The newest segment.
    pub(super) end: Appender<D>,
    pub(super) sizes: Sizes,
    pub(super) master: ServerId,
    pub(super) index: JobIndex,
    /// The segments before the newest, and where each ends.
    pub(super) older: SortedMap<u32, u64>,
    /// The oldest segment that is needed.
    pub(super) oldest: u32,
    /// Up to where the live records of the oldest segment are copied. `None` if no compaction is running.
    pub(super) copied: Option<u64>,
    /// What the index said before the changes that do not count as stored yet.
    pub(super) undo: Vec<(JobNumber, Option<JobLocations>)>,
    /// How many of these changes are older than the frame under construction.
    pub(super) undo_before: usize,
    /// The frame under construction. Kept to reuse its memory.
    pub(super) frame: Vec<u8>,
}

impl<D: Disk> Log<D> {
    /// Stores the first few of `writes` as one batch, at wall clock time `now`. Returns how many it took (at least
    /// one) and whether they are stored, all or none. After an error, call [`Log::settle`] before reporting it.
    pub(super) fn commit(&mut self, writes: &[(Ticket, Box<JobWrite>)], now: u64) -> (usize, Result<(), String>) {
        if let Err(error) = self.make_room() {
            return (writes.len(), Err(error.into()));
        }
        self.begin_frame();
        let taken = self.encode(writes, now);
        if taken == 0 {
            return (1, Err(format!("a job of more than {MAX_RECORD_BYTES} bytes cannot be stored")));
        }
        // Writes for unknown jobs produce no records.
        if self.frame.len() == FRAME_HEAD_BYTES {
            return (taken, Ok(()));
        }
        let written = self.append(now).and_then(|()| if self.end.must_sync { self.sync() } else { Ok(()) });
        self.index.tidy();
        (taken, written.map_err(String::from))
    }

    /// Ensures that no restart will find a failed batch. Retry after an error.
    pub(super) fn settle(&mut self) -> Result<(), DiskError> {
        if self.end.abandoned { self.begin_segment() } else { Ok(()) }
    }

    /// Records at the end of the run that the last batch was synced, so that damage to it can be told from a torn
    /// write.
    pub(super) fn close(&mut self, now: u64) {
        if self.make_room().is_ok() && self.sync().is_ok() {
            let _: Result<(), DiskError> = self.append_empty_batch(now);
        }
    }

    /// Writes and syncs an empty batch, which says what is synced and which segments are needed.
    pub(super) fn append_empty_batch(&mut self, now: u64) -> Result<(), DiskError> {
        self.begin_frame();
        self.append(now).and_then(|()| self.sync())
    }

    /// Bytes of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.older.values().sum::<u64>() + self.end.written.end
    }

    /// Begins the next segment if the current one is full or must not be written to.
    pub(super) fn make_room(&mut self) -> Result<(), DiskError> {
        if !self.end.abandoned {
            if self.end.written.end < self.sizes.segment {
                return Ok(());
            }
            // Only the newest segment may have unsynced bytes at its end.
            self.sync()?;
        }
        self.begin_segment()
    }

    /// Begins the next segment; its header says where the current one ends.
    pub(super) fn begin_segment(&mut self) -> Result<(), DiskError> {
        let newest = self.end.file;
        let end = self.end.written;
        let segment = self.end.next_file()?;
        let oldest = if newest == 0 { segment } else { self.oldest };
        let first_batch = end.batch + 1;
        let master = self.master.clone();
        let header = Header { segment, first_batch, previous_end: end.end, oldest, master };
        self.end.begin_file(&header.encode(self.end.disk.seal()), end.batch, "create")?;
        if newest != 0 {
            self.older.insert(newest, end.end);
        }
        self.oldest = oldest;
        Ok(())
    }

    /// Begins a frame, to which records are added before [`Log::append`].
    pub(super) fn begin_frame(&mut self) {
        frame::begin(&mut self.frame);
        self.undo_before = self.undo.len();
    }

    /// Completes and writes the frame. After an error the index is as it was before the frame began.
    pub(super) fn append(&mut self, now: u64) -> Result<(), DiskError> {
        let batch = self.end.written.batch + 1;
        let synced = self.end.synced.batch;
        frame::finish(&mut self.frame, self.end.disk.seal(), self.end.file, batch, synced, now, self.oldest);
        // Preallocate up to the end of the segment.
        let left = self.sizes.segment.saturating_sub(self.end.written.end + self.frame.len() as u64);
        let appended = self.end.append::<Jobs>(&mut self.frame, self.sizes.fill.min(left));
        if appended.is_err() {
            self.discard_frame();
        }
        self.update_undo();
        appended
    }

    /// Syncs everything written. If that fails, the segment is abandoned, and unsynced batches are discarded.
    pub(super) fn sync(&mut self) -> Result<(), DiskError> {
        let synced = self.end.sync();
        self.update_undo();
        synced
    }

    /// Updates the location of a job's records for the frame under construction; `None` removes the job.
    pub(super) fn set(&mut self, number: JobNumber, places: Option<JobLocations>) {
        let before = self.index.set(number, places);
        self.undo.push((number, before));
    }

    /// Undoes the changes of the index for the frame under construction.
    pub(super) fn discard_frame(&mut self) {
        for (number, before) in self.undo.drain(self.undo_before..).rev() {
            self.index.set(number, before);
        }
    }

    /// Keeps the index equal to what counts as stored.
    fn update_undo(&mut self) {
        let must_sync = self.end.must_sync;
        if self.end.abandoned && must_sync {
            // Everything that was not synced is lost.
            self.undo_before = 0;
            self.discard_frame();
            self.copied = None;
        }
        if !must_sync || self.end.written == self.end.synced {
            self.undo.clear();
        }
    }

    /// Adds records for the first few of `writes` to the frame and updates the index. Returns how many it took.
    fn encode(&mut self, writes: &[(Ticket, Box<JobWrite>)], now: u64) -> usize {
        for (taken, (_, write)) in writes.iter().enumerate() {
            if self.frame.len() >= self.sizes.round {
                return taken;
            }
            let number = write.number();
            let known = self.index.get(number);
            let start = self.frame.len();
            let length = match (&**write, known) {
                // The job's put failed, or the job was removed, so there is nothing to change.
                (JobWrite::State { .. } | JobWrite::Remove { .. }, None) => continue,
                (JobWrite::Put { spec, .. }, Some(_)) => record::encode_again(number, spec, now, &mut self.frame),
                _ => record::encode(write, &mut self.frame),
            };
            if length > MAX_RECORD_BYTES {
                self.frame.truncate(start);
                return taken;
            }
            let place = self.place(start, length);
            let places = match (&**write, known) {
                (JobWrite::Put { .. }, _) => Some(JobLocations { put: place, ..known.unwrap_or_default() }),
                (JobWrite::State { .. }, Some(known)) => Some(JobLocations { state: place, ..known }),
                _ => None,
            };
            self.set(number, places);
        }
        writes.len()
    }

    /// Where a record at this offset of the frame will be.
    pub(super) fn place(&self, start: usize, length: usize) -> Location {
        let at = (self.end.written.end + start as u64) as u32;
        Location { segment: self.end.file, at, len: length as u32 }
    }
}
