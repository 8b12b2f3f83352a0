//! Compaction: copies live records of the oldest segment to the newest, and then removes the oldest.
//!
//! The oldest segment is removed once a synced frame says that it is not needed. So after a crash a restart finds the
//! original, the copy or both, with the same result.

use super::frame::{self, FRAME_HEAD_BYTES, HEADER_BYTES, Jobs};
use super::index::{JobLocations, Location};
use super::log::Log;
use super::record::{self, Part};
use crate::log::disk::Disk;
use crate::log::{Format, Frame};

/// After copying this many bytes, the compaction syncs them itself, so that no commit has to wait for all of them.
const UNSYNCED_BYTES: u64 = 1 << 20;

impl<D: Disk> Log<D> {
    /// Whether a compaction is running, or would help: more than half of all bytes are obsolete, and there is a segment
    /// that can be removed.
    pub(super) fn wants_compaction(&self) -> bool {
        let bytes = self.bytes();
        let is_wasteful = bytes - self.index.live_bytes().min(bytes) > bytes / 2;
        self.copied.is_some() || !self.older.is_empty() && is_wasteful
    }

    /// Takes one step, at wall clock time `now`. An error changes nothing; the step can be retried.
    pub(super) fn compact(&mut self, now: u64) -> Result<(), String> {
        if !self.wants_compaction() {
            return Ok(());
        }
        self.make_room()?;
        let Some((&segment, &end)) = self.older.first_key_value() else { return Ok(()) };
        if self.index.live_bytes_of(segment) == 0 {
            return self.remove_oldest(segment, now);
        }
        let at = self.copied.unwrap_or(HEADER_BYTES as u64);
        self.copied = Some(self.copy(segment, at, end, now)?);
        if self.end.written.end - self.end.synced.end > UNSYNCED_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Copies live records of `segment`, from offset `at` on, for one step. Returns the offset for the next step.
    fn copy(&mut self, segment: u32, at: u64, end: u64, now: u64) -> Result<u64, String> {
        let bytes = self.read_frames(segment, at, end)?;
        self.begin_frame();
        let mut done = 0;
        while let Some(frame) = Jobs::parse(&bytes[done..]) {
            let at = at + done as u64;
            let records = frame.open::<Jobs>(self.end.disk.seal(), segment);
            if let Err(what) =
                records.and_then(|records| Ok(self.copy_frame(segment, at, &Frame { records: &records, ..frame })?))
            {
                self.discard_frame();
                return Err(format!("{}: at byte {at}: {what}", self.end.disk.path(segment).display()));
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
        let disk = &self.end.disk;
        let left = usize::try_from(end - at).unwrap_or(usize::MAX);
        let read = |length: usize| disk.read(segment, at, length.min(left)).map_err(disk.cannot("read", segment));
        let mut bytes = read(self.sizes.step.max(FRAME_HEAD_BYTES))?;
        match frame::measure(&bytes) {
            Some(length) if length > bytes.len() => bytes = read(length)?,
            _ => {}
        }
        // Damaged: leave the live records that follow where they are. The next start reports details.
        let path = disk.path(segment);
        Jobs::parse(&bytes).map(|_| ()).ok_or_else(|| format!("{}: at byte {at}: damaged", path.display()))?;
        Ok(bytes)
    }

    fn copy_frame(&mut self, segment: u32, at: u64, frame: &Frame<'_>) -> Result<(), &'static str> {
        for record in record::split(frame.records) {
            let (offset, record) = record?;
            let at = at as usize + FRAME_HEAD_BYTES + offset;
            let original = Location { segment, at: at as u32, len: record.len() as u32 };
            let (number, part, ..) = record::open(record)?;
            let Some(places) = self.index.get(number) else { continue };
            let is_live = original == if part == Part::Put { places.put } else { places.state };
            if is_live {
                let start = self.frame.len();
                let length = record::copy(record, frame::stamp(frame), &mut self.frame)?;
                let copy = self.place(start, length);
                let places = match part {
                    Part::Put => JobLocations { put: copy, ..places },
                    _ => JobLocations { state: copy, ..places },
                };
                self.set(number, Some(places));
            }
        }
        Ok(())
    }

    fn remove_oldest(&mut self, segment: u32, now: u64) -> Result<(), String> {
        // The copies must be durable before the originals go.
        self.sync()?;
        let oldest = self.older.keys().nth(1).copied().unwrap_or(self.end.file);
        let before = std::mem::replace(&mut self.oldest, oldest);
        self.append_empty_batch(now).inspect_err(|_| self.oldest = before)?;
        self.older.remove(&segment);
        self.copied = None;
        // If the removal fails, the next start removes the file.
        Ok(self.end.disk.remove(segment).map_err(self.end.disk.cannot("remove", segment))?)
    }
}
