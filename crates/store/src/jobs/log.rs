//! The write path of the job log: appends batches, and maintains the index of live records.
//!
//! Here a *batch* is a group of writes that are persisted together, a *frame* is its encoding, and a *segment* is one
//! file of the log. A *put* is the record that holds a job's specification.
//!
//! A batch is reported as failed only once it is certain not to be recovered after a restart
//! ([`JobLog::finalise_failure`]). That is when its segment is followed by a new one, whose header records where the
//! old one ends.

use std::collections::BTreeMap;

use mutirao_state_machine::{JobNumber, JobWrite, WriteSeq};
use mutirao_wire::ServerId;

use super::frame::{self, FRAME_HEAD_BYTES, JobsFormat, SegmentHeader};
use super::index::{JobIndex, JobLocations, RecordLocation};
use super::record::{self, MAX_RECORD_BYTES};
use crate::log::append::Appender;
use crate::log::disk::{DiskError, LogDisk};

/// Size limits. Tests use small ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct JobLogSizes {
    /// A new segment begins once the current one is this long.
    pub(super) segment: u64,
    /// The number of zero bytes preallocated after the frames.
    pub(super) preallocate: u64,
    /// Bytes of the oldest segment that one compaction step reads.
    pub(super) step: usize,
    /// The frame size in bytes at which a batch is full.
    pub(super) max_batch: usize,
}

/// The sizes for normal operation.
pub(super) const SIZES: JobLogSizes =
    JobLogSizes { segment: 64 << 20, preallocate: 1 << 20, step: 128 << 10, max_batch: 4 << 20 };

/// The log of the jobs of a master.
#[derive(Debug)]
pub(super) struct JobLog<D> {
    /// Appends to the newest segment.
    pub(super) appender: Appender<D>,
    pub(super) sizes: JobLogSizes,
    pub(super) master: ServerId,
    pub(super) index: JobIndex,
    /// The segments before the newest, and where each ends.
    pub(super) older_segments: BTreeMap<u32, u64>,
    /// The number of the oldest segment that still belongs to the log. Earlier segments are obsolete.
    pub(super) oldest: u32,
    /// The offset up to which the oldest segment's live records have been copied. `None` if no compaction is running.
    pub(super) compaction_offset: Option<u64>,
    /// The previous index entries of the jobs whose latest records are not safely stored yet. They are restored if
    /// those records are lost.
    pub(super) undo: Vec<(JobNumber, Option<JobLocations>)>,
    /// How many entries of `undo` are older than the frame under construction.
    pub(super) undo_before: usize,
    /// The frame under construction. Kept to reuse its memory.
    pub(super) frame: Vec<u8>,
}

impl<D: LogDisk> JobLog<D> {
    /// Atomically stores a prefix of `writes` as one batch. `now` is the wall clock time. Returns the number of writes
    /// consumed (at least one) and the result. Call [`JobLog::finalise_failure`] before reporting an error.
    pub(super) fn commit(&mut self, writes: &[(WriteSeq, Box<JobWrite>)], now: u64) -> (usize, Result<(), String>) {
        if let Err(error) = self.rotate_if_needed() {
            return (writes.len(), Err(error.into()));
        }
        self.begin_frame();
        let consumed = self.encode(writes, now);
        if consumed == 0 {
            return (1, Err(format!("a job of more than {MAX_RECORD_BYTES} bytes cannot be stored")));
        }
        // Writes for unknown jobs produce no records.
        if self.frame.len() == FRAME_HEAD_BYTES {
            return (consumed, Ok(()));
        }
        let written = self.append(now).and_then(|()| if self.appender.must_sync { self.sync() } else { Ok(()) });
        self.index.shrink();
        (consumed, written.map_err(String::from))
    }

    /// Ensures that a failed batch cannot be recovered after a restart. Must be retried until it succeeds.
    pub(super) fn finalise_failure(&mut self) -> Result<(), DiskError> {
        if self.appender.abandoned { self.begin_segment() } else { Ok(()) }
    }

    /// Records at shutdown that the last batch was synced, so that its corruption can be distinguished from a torn
    /// write.
    pub(super) fn close(&mut self, now: u64) {
        if self.rotate_if_needed().is_ok() && self.sync().is_ok() {
            let _: Result<(), DiskError> = self.append_empty_batch(now);
        }
    }

    /// Writes and syncs an empty batch, which records the last synced batch and the oldest needed segment.
    pub(super) fn append_empty_batch(&mut self, now: u64) -> Result<(), DiskError> {
        self.begin_frame();
        self.append(now).and_then(|()| self.sync())
    }

    /// The total size of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.older_segments.values().sum::<u64>() + self.appender.written.end
    }

    /// Begins the next segment if the current one is full or was abandoned after a disk error, or if there is none yet.
    pub(super) fn rotate_if_needed(&mut self) -> Result<(), DiskError> {
        if !self.appender.abandoned {
            if self.appender.written.end < self.sizes.segment {
                return Ok(());
            }
            // Sync the current segment before starting the next, because recovery expects unsynced bytes only in the
            // newest segment.
            self.sync()?;
        }
        self.begin_segment()
    }

    /// Starts a new segment, whose header records where the current one ends.
    pub(super) fn begin_segment(&mut self) -> Result<(), DiskError> {
        let newest = self.appender.file;
        let end = self.appender.written;
        let segment = self.appender.next_file()?;
        let oldest = if newest == 0 { segment } else { self.oldest };
        let first_batch = end.batch + 1;
        let master = self.master.clone();
        let header = SegmentHeader { segment, first_batch, previous_end: end.end, oldest, master };
        self.appender.begin_file(&header.encode(self.appender.disk.cipher()), end.batch, "create")?;
        if newest != 0 {
            self.older_segments.insert(newest, end.end);
        }
        self.oldest = oldest;
        Ok(())
    }

    /// Begins a frame, to which records are added before [`JobLog::append`].
    pub(super) fn begin_frame(&mut self) {
        frame::begin(&mut self.frame);
        self.undo_before = self.undo.len();
    }

    /// Completes and writes the frame. After an error the index is as it was before the frame began.
    pub(super) fn append(&mut self, now: u64) -> Result<(), DiskError> {
        let batch = self.appender.written.batch + 1;
        let synced = self.appender.synced.batch;
        frame::finish(
            &mut self.frame,
            self.appender.disk.cipher(),
            self.appender.file,
            batch,
            synced,
            now,
            self.oldest,
        );
        // Preallocate up to the end of the segment.
        let left = self.sizes.segment.saturating_sub(self.appender.written.end + self.frame.len() as u64);
        let appended = self.appender.append::<JobsFormat>(&mut self.frame, self.sizes.preallocate.min(left));
        if appended.is_err() {
            self.discard_frame();
        }
        self.update_undo();
        appended
    }

    /// Syncs everything written. If that fails, the segment is abandoned, and unsynced batches are discarded.
    pub(super) fn sync(&mut self) -> Result<(), DiskError> {
        let synced = self.appender.sync();
        self.update_undo();
        synced
    }

    /// Updates the location of a job's records for the frame under construction; `None` removes the job.
    pub(super) fn set(&mut self, number: JobNumber, locations: Option<JobLocations>) {
        let before = self.index.set(number, locations);
        self.undo.push((number, before));
    }

    /// Undoes the changes of the index for the frame under construction.
    pub(super) fn discard_frame(&mut self) {
        for (number, before) in self.undo.drain(self.undo_before..).rev() {
            self.index.set(number, before);
        }
    }

    /// Rolls back the index changes of lost writes, and drops the undo entries of stored writes.
    fn update_undo(&mut self) {
        let must_sync = self.appender.must_sync;
        if self.appender.abandoned && must_sync {
            // Everything that was not synced is lost.
            self.undo_before = 0;
            self.discard_frame();
            self.compaction_offset = None;
        }
        if !must_sync || self.appender.written == self.appender.synced {
            self.undo.clear();
        }
    }

    /// Encodes a prefix of `writes` into the frame and updates the index. Returns the number of writes consumed.
    fn encode(&mut self, writes: &[(WriteSeq, Box<JobWrite>)], now: u64) -> usize {
        for (consumed, (_, write)) in writes.iter().enumerate() {
            if self.frame.len() >= self.sizes.max_batch {
                return consumed;
            }
            let number = write.number();
            let known = self.index.get(number);
            let start = self.frame.len();
            let length = match (&**write, known) {
                // The job is not in the log, because storing it failed or it was removed. So there is nothing to
                // change.
                (JobWrite::State { .. } | JobWrite::Remove { .. }, None) => continue,
                (JobWrite::Put { spec, .. }, Some(_)) => record::encode_replacement(number, spec, now, &mut self.frame),
                _ => record::encode(write, &mut self.frame),
            };
            if length > MAX_RECORD_BYTES {
                self.frame.truncate(start);
                return consumed;
            }
            let location = self.location_at(start, length);
            let locations = match (&**write, known) {
                (JobWrite::Put { .. }, _) => Some(JobLocations { put: location, ..known.unwrap_or_default() }),
                (JobWrite::State { .. }, Some(known)) => Some(JobLocations { state: location, ..known }),
                _ => None,
            };
            self.set(number, locations);
        }
        writes.len()
    }

    /// The log location that a record at offset `start` of the current frame will have.
    pub(super) fn location_at(&self, start: usize, length: usize) -> RecordLocation {
        let at = (self.appender.written.end + start as u64) as u32;
        RecordLocation { segment: self.appender.file, at, len: length as u32 }
    }
}
