//! Frees the disk space of obsolete records in the job log: copies the live records of the oldest segment to the
//! newest, and then removes the oldest.
//!
//! A *segment* is one file of the job log, and a *frame* is a group of records that were written together. A record is
//! *live* until a later one replaces it or removes its job.
//!
//! The oldest segment is removed only after a synced frame has marked it as obsolete. Recovery after a crash therefore
//! finds the original record, its copy or both, with the same result.

use super::frame::{self, FRAME_HEAD_BYTES, HEADER_BYTES, JobsFormat};
use super::index::{JobLocations, RecordLocation};
use super::log::JobLog;
use super::record::{self, RecordKind};
use crate::log::disk::LogDisk;
use crate::log::{LogFormat, LogFrame};

/// Compaction syncs after copying this many bytes, so that no commit has to wait for a large sync.
const UNSYNCED_BYTES: u64 = 1 << 20;

impl<D: LogDisk> JobLog<D> {
    /// Whether a compaction is running, or would help: more than half of all bytes are obsolete, and there is a segment
    /// that can be removed.
    pub(super) fn wants_compaction(&self) -> bool {
        let bytes = self.bytes();
        let is_wasteful = bytes - self.index.live_bytes().min(bytes) > bytes / 2;
        self.compaction_offset.is_some() || !self.older_segments.is_empty() && is_wasteful
    }

    /// Performs one compaction step. `now` is the wall clock time. A failed step has no effect and can be retried.
    pub(super) fn compact(&mut self, now: u64) -> Result<(), String> {
        if !self.wants_compaction() {
            return Ok(());
        }
        self.rotate_if_needed()?;
        let Some((&segment, &end)) = self.older_segments.first_key_value() else { return Ok(()) };
        if self.index.live_bytes_of(segment) == 0 {
            return self.remove_oldest(segment, now);
        }
        let at = self.compaction_offset.unwrap_or(HEADER_BYTES as u64);
        self.compaction_offset = Some(self.copy(segment, at, end, now)?);
        if self.appender.written.end - self.appender.synced.end > UNSYNCED_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Copies live records of `segment`, from offset `at` on, for one step. Returns the offset for the next step.
    fn copy(&mut self, segment: u32, at: u64, end: u64, now: u64) -> Result<u64, String> {
        let bytes = self.read_frames(segment, at, end)?;
        self.begin_frame();
        let mut done = 0;
        while let Some(frame) = JobsFormat::parse(&bytes[done..]) {
            let at = at + done as u64;
            let records = frame.decrypt::<JobsFormat>(self.appender.disk.cipher(), segment);
            if let Err(what) = records
                .and_then(|records| Ok(self.copy_frame(segment, at, &LogFrame { records: &records, ..frame })?))
            {
                self.discard_frame();
                return Err(format!("{}: at byte {at}: {what}", self.appender.disk.path(segment).display()));
            }
            done += frame.size();
        }
        if self.frame.len() > FRAME_HEAD_BYTES {
            self.append(now)?;
        }
        Ok(at + done as u64)
    }

    /// Reads at least one complete frame of `segment` at offset `at`.
    fn read_frames(&self, segment: u32, at: u64, end: u64) -> Result<Vec<u8>, String> {
        let disk = &self.appender.disk;
        let left = usize::try_from(end - at).unwrap_or(usize::MAX);
        let read =
            |length: usize| disk.read(segment, at, length.min(left)).map_err(disk.error_context("read", segment));
        let mut bytes = read(self.sizes.step.max(FRAME_HEAD_BYTES))?;
        match frame::frame_len(&bytes) {
            Some(length) if length > bytes.len() => bytes = read(length)?,
            _ => {}
        }
        // If the frame is corrupt, leave the remaining live records in place. The next start reports the details.
        let path = disk.path(segment);
        JobsFormat::parse(&bytes)
            .map(|_| ())
            .ok_or_else(|| format!("{}: at byte {at}: saved job records are damaged", path.display()))?;
        Ok(bytes)
    }

    fn copy_frame(&mut self, segment: u32, at: u64, frame: &LogFrame<'_>) -> Result<(), &'static str> {
        for record in record::split(frame.records) {
            let (offset, record) = record?;
            let at = at as usize + FRAME_HEAD_BYTES + offset;
            let original = RecordLocation { segment, at: at as u32, len: record.len() as u32 };
            let (number, part, ..) = record::read_head(record)?;
            let Some(locations) = self.index.get(number) else { continue };
            let is_live = original == if part == RecordKind::Put { locations.put } else { locations.state };
            if is_live {
                let start = self.frame.len();
                let length = record::copy(record, frame::timestamp(frame), &mut self.frame)?;
                let copy = self.location_at(start, length);
                let locations = match part {
                    RecordKind::Put => JobLocations { put: copy, ..locations },
                    _ => JobLocations { state: copy, ..locations },
                };
                self.set(number, Some(locations));
            }
        }
        Ok(())
    }

    fn remove_oldest(&mut self, segment: u32, now: u64) -> Result<(), String> {
        // The copies must be durable before the originals are deleted.
        self.sync()?;
        let oldest = self.older_segments.keys().nth(1).copied().unwrap_or(self.appender.file);
        let before = std::mem::replace(&mut self.oldest, oldest);
        self.append_empty_batch(now).inspect_err(|_| self.oldest = before)?;
        self.older_segments.remove(&segment);
        self.compaction_offset = None;
        // If the removal fails, the next start removes the file.
        Ok(self.appender.disk.remove(segment).map_err(self.appender.disk.error_context("remove", segment))?)
    }
}
