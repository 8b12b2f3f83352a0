//! Keeps the output of jobs in memory until their readers have it. Beyond the limits, the oldest output is dropped.
//!
//! Pieces are numbered in the order of their arrival, and each reader has the number of the first one that it may still
//! need. `readers` decides when they are sent.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::reader::Bookmark;
use mutirao_wire::time::Time;
use mutirao_wire::{JobOutput, MAX_OUTPUT_BYTES};

/// The most bytes for one job, and for all of them together. The first leaves room for 32 MiB of output.
const MAX_OF_JOB: usize = 34 << 20;
const MAX_OF_ALL: usize = 256 << 20;

/// What a piece takes beside its data, in bytes.
const OVERHEAD: usize = 128;

/// The most jobs with bookmarks, and the most bookmarks in each.
const MAX_JOBS: usize = 10_000;
const MAX_MARKS: usize = 16;

/// How long the output of an ended job is kept for a reader.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// A reader that can resume on another connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Mark {
    link: LinkId,
    pub(super) next: u64,
    pub(super) heard: Time,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Backlog {
    pieces: VecDeque<JobOutput>,
    /// The number of the first piece.
    first: u64,
    bytes: usize,
    marks: SortedMap<String, Mark>,
    /// When its job was first seen to have ended.
    ended: Option<Time>,
}

impl Backlog {
    fn end(&self) -> u64 {
        self.first + self.pieces.len() as u64
    }

    /// Drops the oldest piece, and returns its size.
    fn pop(&mut self) -> usize {
        let Some(piece) = self.pieces.pop_front() else { return 0 };
        self.first += 1;
        self.bytes -= piece.data.len() + OVERHEAD;
        piece.data.len() + OVERHEAD
    }
}

/// The backlogs of all jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Backlogs {
    jobs: SortedMap<JobNumber, Backlog>,
    bytes: usize,
}

impl Backlogs {
    /// Whether anybody wants the output of this job later.
    #[inline]
    pub(super) fn has(&self, job: JobNumber) -> bool {
        self.jobs.contains_key(&job)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    /// Whether a job can print another MiB without any output being dropped soon.
    pub(super) fn has_room(&self, job: JobNumber) -> bool {
        self.bytes < MAX_OF_ALL / 2 && self.jobs.get(&job).is_none_or(|it| it.bytes + (1 << 20) < MAX_OF_JOB)
    }

    /// The number of the next piece of a job.
    pub(super) fn end(&self, job: JobNumber) -> u64 {
        self.jobs.get(&job).map_or(0, Backlog::end)
    }

    /// The reader that receives the output of a job on this link, if it has a bookmark.
    pub(super) fn mark(&self, job: JobNumber, link: LinkId) -> Option<&Mark> {
        self.jobs.get(&job)?.marks.values().find(|mark| mark.link == link)
    }

    /// Takes a bookmark that has come on this link. Returns the link that its reader has given up, if any.
    pub(super) fn note(&mut self, job: JobNumber, link: LinkId, bookmark: Bookmark, now: Time) -> Option<LinkId> {
        if bookmark.is_here && (self.has(job) || self.jobs.len() < MAX_JOBS) {
            let backlog = self.jobs.entry(job).or_default();
            let new = Mark { link, next: backlog.end(), heard: now };
            if backlog.marks.len() < MAX_MARKS {
                backlog.marks.entry(bookmark.reader.clone()).or_insert(new);
            }
        }
        let backlog = self.jobs.get_mut(&job)?;
        if bookmark.is_done {
            backlog.marks.remove(&bookmark.reader);
        }
        let mark = backlog.marks.get_mut(&bookmark.reader)?;
        mark.heard = now;
        // That piece may still grow, so it is sent again.
        let is_last_read = |piece: &JobOutput| {
            piece.attempt == bookmark.attempt
                && piece.at < Some(bookmark.through)
                && piece.end() >= Some(bookmark.through)
        };
        if let Some(index) = backlog.pieces.iter().position(is_last_read) {
            mark.next = mark.next.max(backlog.first + index as u64);
        }
        (bookmark.is_here && mark.link != link).then(|| std::mem::replace(&mut mark.link, link))
    }

    /// Adds output. It extends the last piece if possible, unless a reader begins with it: `is_start` says that of
    /// those without a bookmark.
    pub(super) fn push(&mut self, job: JobNumber, output: &JobOutput, is_start: bool) {
        let backlog = self.jobs.entry(job).or_default();
        let is_start = is_start || backlog.marks.values().any(|mark| mark.next == backlog.end());
        let continues = |last: &JobOutput| {
            (last.attempt, last.stream, last.end()) == (output.attempt, output.stream, output.at)
                && last.data.len() + output.data.len() <= MAX_OUTPUT_BYTES
        };
        let mut added = output.data.len();
        match backlog.pieces.back_mut() {
            Some(last) if !is_start && continues(last) => {
                last.data.reserve_exact(added);
                last.data.extend_from_slice(&output.data);
            }
            _ => {
                backlog.pieces.push_back(output.clone());
                added += OVERHEAD;
            }
        }
        backlog.bytes += added;
        self.bytes += added;
        while backlog.bytes > MAX_OF_JOB {
            self.bytes -= backlog.pop();
        }
        // Readers without a bookmark may not notice a gap, so they lose output last.
        let rank = |backlog: &&mut Backlog| (backlog.bytes > 0 && !backlog.marks.is_empty(), backlog.bytes);
        while self.bytes > MAX_OF_ALL
            && let Some(largest) = self.jobs.values_mut().max_by_key(rank)
        {
            self.bytes -= largest.pop();
        }
    }

    /// The oldest piece from `next` on, which then moves past it.
    pub(super) fn read(&self, job: JobNumber, next: &mut u64) -> Option<&JobOutput> {
        let backlog = self.jobs.get(&job)?;
        let piece = backlog.pieces.get(next.saturating_sub(backlog.first) as usize)?;
        *next = backlog.first.max(*next) + 1;
        Some(piece)
    }

    /// Drops what comes before all bookmarks and before the first `unsent` piece.
    pub(super) fn trim(&mut self, job: JobNumber, unsent: Option<u64>) {
        let Some(backlog) = self.jobs.get_mut(&job) else { return };
        let needed = backlog.marks.values().map(|mark| mark.next).chain(unsent).min();
        for _ in backlog.first..needed.unwrap_or(backlog.end()) {
            self.bytes -= backlog.pop();
        }
        if needed.is_none() {
            self.jobs.remove(&job);
        }
    }

    /// Gives up readers that have not come back. `has_ended` returns `None` for a job that is forgotten.
    pub(super) fn expire(&mut self, has_ended: impl Fn(JobNumber) -> Option<bool>, now: Time) {
        self.jobs.retain(|job, backlog| {
            let Some(has_ended) = has_ended(*job) else { return false };
            backlog.ended = has_ended.then(|| backlog.ended.unwrap_or(now));
            backlog.ended.is_none_or(|ended| backlog.bytes > 0 && now < ended + KEPT_FOR)
        });
        self.bytes = self.jobs.values().map(|backlog| backlog.bytes).sum();
    }
}
