//! Buffers the console output of jobs in memory until the clients that follow it (*readers*) have received it. When a
//! size limit is reached, the oldest output is dropped.
//!
//! Chunks are numbered in order of arrival, and each reader's cursor is the first chunk that it may still need. The
//! module `readers` decides when chunks are sent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::output_cursor::OutputCursor;
use mutirao_wire::time::Time;
use mutirao_wire::{JobOutput, MAX_OUTPUT_BYTES};

/// The buffer size limits for one job and for all jobs together. The per-job limit is 32 MiB of output plus overhead.
const MAX_BYTES_PER_JOB: usize = 34 << 20;
const MAX_TOTAL_BYTES: usize = 256 << 20;

/// The memory overhead of a chunk, in bytes.
const CHUNK_OVERHEAD: usize = 128;

/// The maximum number of jobs with reader cursors, and of cursors per job.
const MAX_JOBS: usize = 10_000;
const MAX_CURSORS: usize = 16;

/// How long the output of an ended job is kept for a reader.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The position of a client that is following a job's output, and can resume on another connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReaderPosition {
    link: LinkId,
    pub(super) next: u64,
    pub(super) last_seen: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct OutputBuffer {
    chunks: VecDeque<JobOutput>,
    /// The number of the first chunk.
    first: u64,
    bytes: usize,
    readers: BTreeMap<String, ReaderPosition>,
    /// When the job was first seen to have finished.
    ended: Option<Time>,
}

impl OutputBuffer {
    fn end(&self) -> u64 {
        self.first + self.chunks.len() as u64
    }

    /// Drops the oldest chunk, and returns its size.
    fn pop(&mut self) -> usize {
        let Some(chunk) = self.chunks.pop_front() else { return 0 };
        self.first += 1;
        self.bytes -= chunk.data.len() + CHUNK_OVERHEAD;
        chunk.data.len() + CHUNK_OVERHEAD
    }
}

/// The buffered output of all jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OutputBuffers {
    jobs: BTreeMap<JobNumber, OutputBuffer>,
    bytes: usize,
}

impl OutputBuffers {
    /// Whether this job's output is being buffered for a reader.
    #[inline]
    pub(super) fn contains(&self, job: JobNumber) -> bool {
        self.jobs.contains_key(&job)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Whether the buffers have room for another MiB of this job's output, with a safe margin.
    pub(super) fn has_space(&self, job: JobNumber) -> bool {
        self.bytes < MAX_TOTAL_BYTES / 2
            && self.jobs.get(&job).is_none_or(|it| it.bytes + (1 << 20) < MAX_BYTES_PER_JOB)
    }

    /// The number that a job's next chunk will get.
    pub(super) fn end(&self, job: JobNumber) -> u64 {
        self.jobs.get(&job).map_or(0, OutputBuffer::end)
    }

    /// The reader that receives a job's output on this link, if it has a cursor.
    pub(super) fn reader_on(&self, job: JobNumber, link: LinkId) -> Option<&ReaderPosition> {
        self.jobs.get(&job)?.readers.values().find(|reader| reader.link == link)
    }

    /// Records how much of a job's output the client on this link has read. Returns the client's previous link, if it
    /// has moved to this one.
    pub(super) fn update_cursor(
        &mut self,
        job: JobNumber,
        link: LinkId,
        cursor: OutputCursor,
        now: Time,
    ) -> Option<LinkId> {
        if cursor.is_here && (self.contains(job) || self.jobs.len() < MAX_JOBS) {
            let buffer = self.jobs.entry(job).or_default();
            let new = ReaderPosition { link, next: buffer.end(), last_seen: now };
            if buffer.readers.len() < MAX_CURSORS {
                buffer.readers.entry(cursor.reader.clone()).or_insert(new);
            }
        }
        let buffer = self.jobs.get_mut(&job)?;
        if cursor.is_done {
            buffer.readers.remove(&cursor.reader);
        }
        let reader = buffer.readers.get_mut(&cursor.reader)?;
        reader.last_seen = now;
        // Resume at the last chunk that the client has read, not after it, because more output may be appended to that
        // chunk.
        let is_last_read = |chunk: &JobOutput| {
            chunk.attempt == cursor.attempt && chunk.at < Some(cursor.through) && chunk.end() >= Some(cursor.through)
        };
        if let Some(index) = buffer.chunks.iter().position(is_last_read) {
            reader.next = reader.next.max(buffer.first + index as u64);
        }
        (cursor.is_here && reader.link != link).then(|| std::mem::replace(&mut reader.link, link))
    }

    /// Appends output to a job's buffer. Contiguous output is merged into the last chunk, unless a reader's position is
    /// exactly at this boundary. `is_start` says that a reader without a cursor starts at this output.
    pub(super) fn push(&mut self, job: JobNumber, output: &JobOutput, is_start: bool) {
        let buffer = self.jobs.entry(job).or_default();
        let is_start = is_start || buffer.readers.values().any(|reader| reader.next == buffer.end());
        let continues = |last: &JobOutput| {
            (last.attempt, last.stream, last.end()) == (output.attempt, output.stream, output.at)
                && last.data.len() + output.data.len() <= MAX_OUTPUT_BYTES
        };
        let mut added = output.data.len();
        match buffer.chunks.back_mut() {
            Some(last) if !is_start && continues(last) => {
                last.data.reserve_exact(added);
                last.data.extend_from_slice(&output.data);
            }
            _ => {
                buffer.chunks.push_back(output.clone());
                added += CHUNK_OVERHEAD;
            }
        }
        buffer.bytes += added;
        self.bytes += added;
        while buffer.bytes > MAX_BYTES_PER_JOB {
            self.bytes -= buffer.pop();
        }
        // Drop output from the largest buffer, preferring those whose readers have cursors. Readers without a cursor
        // might not notice the gap.
        let rank = |buffer: &&mut OutputBuffer| (buffer.bytes > 0 && !buffer.readers.is_empty(), buffer.bytes);
        while self.bytes > MAX_TOTAL_BYTES
            && let Some(largest) = self.jobs.values_mut().max_by_key(rank)
        {
            self.bytes -= largest.pop();
        }
    }

    /// Returns the oldest chunk at or after `next`, and advances `next` past it.
    pub(super) fn read(&self, job: JobNumber, next: &mut u64) -> Option<&JobOutput> {
        let buffer = self.jobs.get(&job)?;
        let chunk = buffer.chunks.get(next.saturating_sub(buffer.first) as usize)?;
        *next = buffer.first.max(*next) + 1;
        Some(chunk)
    }

    /// Drops the chunks that no reader needs any more. `unsent` is the first chunk that is still to be sent to a
    /// lagging client, if any.
    pub(super) fn trim(&mut self, job: JobNumber, unsent: Option<u64>) {
        let Some(buffer) = self.jobs.get_mut(&job) else { return };
        let needed = buffer.readers.values().map(|reader| reader.next).chain(unsent).min();
        for _ in buffer.first..needed.unwrap_or(buffer.end()) {
            self.bytes -= buffer.pop();
        }
        if needed.is_none() {
            self.jobs.remove(&job);
        }
    }

    /// Drops the buffers of finished jobs once they are empty or `RETENTION` has passed. Also drops those of deleted
    /// jobs, for which `has_ended` returns `None`.
    pub(super) fn expire(&mut self, has_ended: impl Fn(JobNumber) -> Option<bool>, now: Time) {
        self.jobs.retain(|job, buffer| {
            let Some(has_ended) = has_ended(*job) else { return false };
            buffer.ended = has_ended.then(|| buffer.ended.unwrap_or(now));
            buffer.ended.is_none_or(|ended| buffer.bytes > 0 && now < ended + RETENTION)
        });
        self.bytes = self.jobs.values().map(|buffer| buffer.bytes).sum();
    }
}
