//! Rebuilds a damaged job log from its intact frames, while its master is stopped.
//!
//! A *segment* is one file of the log, and a *frame* stores one *write* of records to the disk. Writes are numbered
//! consecutively, so the intact frames show where others are missing. Such a place is a *gap*. Anything may have
//! happened in a gap:
//!
//! | the gap may have held | so |
//! |---|---|
//! | the end of a job | An unfinished job with no later state is BURIED until it is retried. A replica is left to its master. |
//! | the submission of a job, or its removal from a batch | Every batch counts as incomplete, unless it began after the last gap. |
//! | new inputs for a retry | A job that was attempted again loses its identity, so that an update reruns it. |
//! | job ids and attempt numbers | The boot number skips ahead, as after a restore. |
//!
//! The old segments are first linked into `replaced-N/jobs`. The new log is one segment, which takes effect when it is
//! renamed. After an error or a crash, the salvage can be repeated.
//!
//! A batch is marked as incomplete through its count of expired jobs. Like BURIED, that is not a new state, so retries,
//! updates and dependencies treat it correctly.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use mutirao_os::{create_dir, sync_dir};
use mutirao_queue::queue::{ExpiredCounts, JobIds, SALVAGE_HOLD};
use mutirao_state_machine::{JobEnd, JobNumber, JobSpec, JobWrite, StoredState};
use mutirao_wire::{BatchName, JobId, JobStatus, ServerId, StoredOptions};

use super::frame::{self, HEADER_BYTES, JobsFormat, SegmentHeader};
use super::log::SIZES;
use super::{JOBS, boot, record, recover, writer};
use crate::log::LogFormat;
use crate::log::disk::{DiskError, FileDisk, LogDisk};
use crate::state_dir::io_error;
use crate::{DataDir, StateError, backup};

/// The unit, in bytes, in which a disk loses data.
const BLOCK_BYTES: usize = 4096;

/// The error number with which Unix systems report an unreadable block.
const EIO: i32 = 5;

/// What a salvage has recovered and lost.
#[derive(Debug, Default)]
pub struct SalvageReport {
    /// The directory that has the damaged log.
    pub copy: PathBuf,
    /// The parts of the log that are lost, oldest first.
    pub gaps: Vec<LogGap>,
    /// The number of jobs in the new log, including the held ones.
    pub recovered: usize,
    /// The jobs that were buried because their end may be lost.
    pub held: Vec<JobId>,
    /// The jobs whose status was found, but not their specification.
    pub lost: Vec<JobId>,
    /// Whether jobs other than those in `lost` may be lost too.
    pub may_lack_jobs: bool,
    /// The batches that now count as incomplete.
    pub incomplete: Vec<BatchName>,
}

/// A period whose writes are lost. Times are in milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogGap {
    /// The time of the last intact write before the gap. `None` at the start of the log.
    pub from: Option<u64>,
    /// The time of the first intact write after the gap. `None` at the end of the log.
    pub until: Option<u64>,
}

/// Salvages the job log of `master` in its locked state directory. Returns `None`, and changes nothing, if the log is
/// intact.
///
/// # Errors
/// The log belongs to another master or version, `boot.json` is damaged, or the system reports an error. No data is
/// lost, and the call may be repeated.
pub fn salvage(dir: &DataDir, master: &ServerId) -> Result<Option<SalvageReport>, StateError> {
    let now = writer::now();
    let mut disk = FileDisk::new(dir, JOBS)?;
    if recover::scan(&disk, master, now).is_ok() {
        return Ok(None);
    }
    let mut jobs = SalvagedJobs::read(&disk, master)?;
    let copy = keep_copy(&disk, &dir.path)?;
    let boot = boot::skip_lost_numbers(dir, jobs.highest_number(), now)?;
    let report = jobs.settle(master, boot, now);
    jobs.replace_log(&mut disk, master, now)?;
    Ok(Some(SalvageReport { copy, ..report }))
}

/// Links or copies all segments into a new directory, and returns its path.
fn keep_copy(disk: &FileDisk, dir: &Path) -> Result<PathBuf, StateError> {
    let parent = backup::unused_archive_dir(dir);
    let copy = parent.join(JOBS);
    let keep = || -> io::Result<()> {
        create_dir(&copy)?;
        for segment in disk.list()? {
            let from = disk.path(segment);
            let to = copy.join(from.file_name().unwrap_or_default());
            // A link needs no space, and also works for a file with unreadable blocks.
            if fs::hard_link(&from, &to).is_err() {
                fs::copy(&from, &to)?;
                mutirao_os::sync_file(&fs::File::options().write(true).open(&to)?)?;
            }
        }
        [&*copy, &parent, dir].into_iter().try_for_each(sync_dir)
    };
    keep().map_err(io_error("copy the job log to", &copy))?;
    Ok(copy)
}

/// An intact frame, or a segment's header, which shows the number of the write before it.
struct IntactPart {
    segment: u32,
    write: u64,
    /// The time of a frame, in milliseconds since 1970. `None` for a header.
    stamp: Option<u64>,
    /// The records, each with the time of its original if it is a copy.
    records: Vec<(JobWrite, Option<u64>)>,
}

/// The intact parts of the segments that belong to the log, in order.
#[derive(Default)]
struct IntactLog {
    parts: Vec<IntactPart>,
    /// The oldest segment that is needed.
    oldest: u32,
    /// Whether the newest segment has damaged data after its last intact part.
    has_damaged_end: bool,
}

impl IntactLog {
    fn read(disk: &impl LogDisk, master: &ServerId) -> Result<IntactLog, StateError> {
        let mut log = IntactLog::default();
        for segment in disk.list().map_err(disk.error_context("find", 1))? {
            let bytes = read_readable_blocks(disk, segment)?;
            let mut end = 0;
            if let Some(header) = recover::check_header(disk, segment, &bytes, master)? {
                let write = header.first_batch.saturating_sub(1);
                log.push(IntactPart { segment, write, stamp: None, records: Vec::new() }, header.oldest);
                end = HEADER_BYTES;
            }
            for (at, frame) in JobsFormat::find(&bytes) {
                let Ok(plain) = frame.decrypt::<JobsFormat>(disk.cipher(), segment) else { continue };
                let Ok(records) = record::split(&plain).map(|it| record::decode(it?.1)).collect() else { continue };
                let stamp = Some(frame::timestamp(&frame));
                log.push(IntactPart { segment, write: frame.batch, stamp, records }, frame::oldest(&frame));
                end = at + frame.size();
            }
            log.has_damaged_end = end == 0 || bytes[end..].iter().any(|byte| *byte != JobsFormat::FILL);
        }
        log.parts.retain(|part| part.segment >= log.oldest);
        Ok(log)
    }

    fn push(&mut self, part: IntactPart, oldest: u32) {
        // After a disk error, a segment may end with writes that were reported as failed. The next one reuses their
        // numbers.
        let next = part.write + u64::from(part.stamp.is_none());
        while self.parts.pop_if(|last| last.segment < part.segment && last.write >= next).is_some() {}
        self.oldest = self.oldest.max(oldest);
        self.parts.push(part);
    }
}

/// Reads a segment, with 0xaa bytes in place of the blocks that the disk cannot read.
fn read_readable_blocks(disk: &impl LogDisk, segment: u32) -> Result<Vec<u8>, DiskError> {
    let is_unreadable = |error: &io::Error| error.raw_os_error() == Some(EIO);
    let by_block = || {
        let length = fs::metadata(disk.path(segment))?.len();
        let mut bytes = Vec::new();
        for at in (0..length).step_by(BLOCK_BYTES) {
            match disk.read(segment, at, BLOCK_BYTES) {
                // Zeroes at the end of the log would pass for preallocated space.
                Err(error) if is_unreadable(&error) => bytes.extend([0xaa; BLOCK_BYTES]),
                block => bytes.extend(block?),
            }
        }
        Ok(bytes)
    };
    let bytes = disk.read(segment, 0, usize::MAX);
    bytes
        .or_else(|error| if is_unreadable(&error) { by_block() } else { Err(error) })
        .map_err(disk.error_context("read", segment))
}

/// The latest intact records of a job, each with its time in milliseconds since 1970.
#[derive(Default)]
struct SalvagedJob {
    spec: Option<(JobSpec, u64)>,
    state: Option<(StoredState, u64)>,
    /// How many gaps precede the record of the specification.
    spec_after: usize,
    /// How many gaps precede the last record that shows the job's state.
    state_after: usize,
}

impl SalvagedJob {
    fn attempt(&self) -> u32 {
        match &self.state {
            Some((StoredState::Open { attempt, .. } | StoredState::Begun { attempt, .. }, _)) => *attempt,
            Some((StoredState::Ended(end), _)) => end.attempt,
            None => 0,
        }
    }
}

/// The jobs in the intact parts of a log.
#[derive(Default)]
pub(super) struct SalvagedJobs {
    jobs: BTreeMap<JobNumber, SalvagedJob>,
    gaps: Vec<LogGap>,
    may_lack_jobs: bool,
    highest_boot: u32,
}

impl SalvagedJobs {
    pub(super) fn read(disk: &impl LogDisk, master: &ServerId) -> Result<SalvagedJobs, StateError> {
        let log = IntactLog::read(disk, master)?;
        let mut found = SalvagedJobs::default();
        let mut last_write = None;
        let mut last_stamp = None;
        let mut last_submitted: Option<JobNumber> = None;
        // How many gaps precede the last submission.
        let mut submitted_after = 0;
        for part in log.parts {
            let follows = match last_write {
                Some(last) => part.write == last + u64::from(part.stamp.is_some()),
                None => part.stamp.map_or(part.segment == log.oldest, |_| part.write == 1),
            };
            if !follows {
                found.gaps.push(LogGap { from: last_stamp, until: None });
            }
            last_write = Some(part.write);
            let Some(stamp) = part.stamp else { continue };
            last_stamp = Some(stamp);
            for gap in found.gaps.iter_mut().rev().take_while(|gap| gap.until.is_none()) {
                gap.until = Some(stamp);
            }
            for (write, original_stamp) in part.records {
                if let (JobWrite::Put { number, .. }, None) = (&write, original_stamp) {
                    let is_next = last_submitted.is_some_and(|last| last.0 + 1 == number.0);
                    found.may_lack_jobs |= submitted_after < found.gaps.len() && !is_next;
                    submitted_after = found.gaps.len();
                    last_submitted = Some(*number);
                }
                found.apply(write, stamp, original_stamp);
            }
        }
        if log.has_damaged_end {
            found.gaps.push(LogGap { from: last_stamp, until: None });
        }
        // Once compaction has removed a segment, a gap may have held the only copy of any earlier job.
        let is_compacted = log.oldest > 1;
        found.may_lack_jobs |= submitted_after < found.gaps.len() || is_compacted && !found.gaps.is_empty();
        Ok(found)
    }

    fn apply(&mut self, write: JobWrite, stamp: u64, original_stamp: Option<u64>) {
        let gaps = self.gaps.len();
        let stamp = original_stamp.unwrap_or(stamp);
        self.highest_boot = self.highest_boot.max(write.number().boot());
        match write {
            JobWrite::Put { number, spec } => {
                let job = self.jobs.entry(number).or_default();
                job.spec = Some((spec, stamp));
                job.spec_after = gaps;
                // Only the first record of a job shows that it has not started.
                if original_stamp.is_none() {
                    job.state_after = gaps;
                }
            }
            JobWrite::State { number, state } => {
                let job = self.jobs.entry(number).or_default();
                job.state = Some((state, stamp));
                job.state_after = gaps;
            }
            JobWrite::Remove { number } => drop(self.jobs.remove(&number)),
        }
    }

    /// The highest boot or attempt number that was found.
    fn highest_number(&self) -> u32 {
        self.jobs.values().map(SalvagedJob::attempt).fold(self.highest_boot, u32::max)
    }

    /// Applies the rules of this module. `boot` must be an unused boot number.
    pub(super) fn settle(&mut self, master: &ServerId, boot: u32, now: u64) -> SalvageReport {
        let ids = JobIds::new(master, boot);
        let gaps = self.gaps.len();
        let mut report = SalvageReport { gaps: self.gaps.clone(), ..SalvageReport::default() };
        let mut own_batches = BTreeMap::new();
        let mut counted_batches = BTreeSet::new();
        // The batches that have a job from before the end of the last gap, and those whose first input came after it.
        let mut earlier_batches = BTreeSet::new();
        let mut later_batches = BTreeSet::new();
        let intact_since = self.gaps.last().and_then(|gap| gap.until);
        for (number, job) in &mut self.jobs {
            let attempt = job.attempt();
            let Some((spec, stamp)) = &mut job.spec else {
                report.lost.push(ids.id(*number));
                continue;
            };
            let (key, stored) = StoredOptions::split(spec.key.as_deref());
            let mut stored = stored.unwrap_or_default();
            let batch = stored.options.batch.clone();
            if let Some((state, _)) = &mut job.state
                && let Some((counts, batch)) = ExpiredCounts::from_state(state).zip(batch.clone())
            {
                if gaps > 0 {
                    *state = counts.after_salvage().to_state();
                }
                counted_batches.insert(batch);
                continue;
            }
            report.recovered += 1;
            if job.spec_after < gaps && attempt > 1 && stored.options.identity.take().is_some() {
                spec.key = Some(stored.join(key));
            }
            let is_own = stored.original.as_ref().is_none_or(|original| original.master == *master);
            if is_own && job.state_after < gaps && !matches!(job.state, Some((StoredState::Ended(_), _))) {
                let reason = Some(SALVAGE_HOLD.into());
                let end = JobEnd { status: JobStatus::Buried, attempt, worker: None, result: None, reason };
                job.state = Some((StoredState::Ended(Box::new(end)), now));
                let id = stored.original.as_ref().map_or_else(|| ids.id(*number), |it| it.job_id.clone());
                report.held.push(id);
            }
            if is_own && let Some(batch) = batch {
                let is_first =
                    stored.options.row.as_ref().and_then(|row| row.member("N")).is_some_and(|it| it.as_str() == "1");
                if job.spec_after < gaps || intact_since.is_none_or(|since| *stamp < since) {
                    earlier_batches.insert(batch.clone());
                } else if is_first && attempt <= 1 {
                    later_batches.insert(batch.clone());
                }
                own_batches.entry(batch).or_insert_with(|| spec.clone());
            }
        }
        if gaps > 0 {
            own_batches.retain(|batch, _| {
                !later_batches.contains(batch) || earlier_batches.contains(batch) || counted_batches.contains(batch)
            });
            report.incomplete = own_batches.keys().cloned().collect();
            own_batches.retain(|batch, _| !counted_batches.contains(batch));
            for (number, spec) in (JobNumber::first(boot).0..).zip(own_batches.into_values()) {
                let state = Some((ExpiredCounts::default().after_salvage().to_state(), now));
                self.jobs.insert(
                    JobNumber(number),
                    SalvagedJob { spec: Some((spec, now)), state, ..SalvagedJob::default() },
                );
            }
        }
        SalvageReport { may_lack_jobs: self.may_lack_jobs, ..report }
    }

    /// Writes the jobs as a new segment that makes all others obsolete, and removes those.
    pub(super) fn replace_log(self, disk: &mut impl LogDisk, master: &ServerId, now: u64) -> Result<(), DiskError> {
        let old = disk.list().map_err(disk.error_context("find", 1))?;
        let segment = old.last().map_or(1, |newest| newest.saturating_add(1));
        let header =
            SegmentHeader { segment, first_batch: 1, previous_end: 0, oldest: segment, master: master.clone() };
        let mut bytes = header.encode(disk.cipher());
        let mut write = 0;
        let mut finish_frame = |buffer: &mut Vec<u8>| {
            write += 1;
            frame::finish(buffer, disk.cipher(), segment, write, write - 1, now, segment);
            bytes.append(buffer);
            frame::begin(buffer);
        };
        let mut buffer = Vec::new();
        frame::begin(&mut buffer);
        for (number, job) in self.jobs {
            let Some((spec, accepted)) = job.spec else { continue };
            record::encode_as_copy(&JobWrite::Put { number, spec }, accepted, &mut buffer);
            if let Some((state, stored)) = job.state {
                record::encode_as_copy(&JobWrite::State { number, state }, stored, &mut buffer);
            }
            if buffer.len() >= SIZES.step {
                finish_frame(&mut buffer);
            }
        }
        finish_frame(&mut buffer);
        // An empty frame at the end lets a start tell damage of the last jobs from a torn write.
        finish_frame(&mut buffer);

        let mut install = || {
            if u32::try_from(bytes.len()).is_err() {
                return Err(io::Error::other("the recovered jobs exceed 4 GiB"));
            }
            disk.create(0)?;
            disk.write(0, 0, &bytes)?;
            disk.sync(0)?;
            disk.rename(0, segment)?;
            disk.sync_dir()?;
            old.iter().try_for_each(|segment| disk.remove(*segment))?;
            disk.sync_dir()
        };
        install().map_err(disk.error_context("write", segment))
    }
}
