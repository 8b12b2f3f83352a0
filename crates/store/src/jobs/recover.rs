//! Recovers the job log at startup, and opens it for writing.
//!
//! A *segment* is one file of the log, and a *frame* stores one *batch* of writes. A *put* is the record that holds a
//! job's specification. Data is *torn* if a crash interrupted its write.
//!
//! [`scan`] changes nothing. Only a log that was read without errors is repaired, by [`resume`].

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, StoredJob, StoredState};
use mutirao_wire::ServerId;

use super::frame::{self, HEADER_BYTES, HeaderError, JobsFormat, SegmentHeader};
use super::index::{JobIndex, JobLocations, RecordLocation};
use super::log::{JobLog, JobLogSizes};
use super::record;
use crate::log::append::{Appender, BatchBoundary};
use crate::log::disk::{FileDisk, LogDisk};
use crate::log::recover::{NewestFile, damaged, read_all, read_frames, read_newest, unusable};
use crate::log::{LogFormat, LogFrame};
use crate::{DataDir, StateError};

/// The result of reading the log.
#[derive(Debug, Default)]
pub(super) struct JobLogScan {
    /// The newest segment.
    newest: NewestFile,
    /// The needed segments before the newest, and where each ends.
    older: BTreeMap<u32, u64>,
    /// The oldest segment that is needed.
    oldest: u32,
    /// The locations of the live records.
    index: JobIndex,
    /// The jobs, in ascending order.
    pub(super) jobs: Vec<StoredJob>,
    /// The highest job number in the log.
    pub(super) highest: Option<JobNumber>,
    /// A human-readable description of the incomplete data, left by a crash, that the repair will remove. `None` if
    /// there is none.
    pub(super) rolled_back: Option<String>,
    /// Obsolete segments, which can be deleted.
    leftovers: Vec<u32>,
}

/// Reads the whole log of `master`, at wall clock time `now`. Changes nothing.
pub(super) fn scan<D: LogDisk>(disk: &D, master: &ServerId, now: u64) -> Result<JobLogScan, StateError> {
    let damaged = |segment, at, what: &str| damaged::<JobsFormat>(disk, segment, at, what);
    let mut headers = BTreeMap::new();
    let mut leftovers = Vec::new();
    let mut notes = Vec::new();
    for segment in disk.list().map_err(disk.error_context("find", 1))?.into_iter().rev() {
        let bytes = disk.read(segment, 0, HEADER_BYTES).map_err(disk.error_context("read", segment))?;
        let is_newest = headers.is_empty() && leftovers.is_empty();
        match check_header(disk, segment, &bytes, master)? {
            Some(header) => drop(headers.insert(segment, header)),
            // Release 0.1 wrote headers in place, so a crash may have left a torn header with no frames after it.
            None if is_newest && JobsFormat::find(&read_all(disk, segment)?).next().is_none() => {
                leftovers.push(segment);
                notes.push(format!(
                    "removed {}, a new job log file that a crash left unfinished",
                    disk.path(segment).display()
                ));
            }
            None => return Err(damaged(segment, 0, "the file's header is damaged")),
        }
    }
    let Some((&newest, header)) = headers.last_key_value() else {
        return Ok(JobLogScan { rolled_back: notes.pop(), leftovers, ..JobLogScan::default() });
    };
    let last = read_all(disk, newest)?;
    let mut oldest = header.oldest;
    let mut tail = read_newest::<JobsFormat>(disk, newest, &last, first_boundary(header), |frame| {
        oldest = frame::oldest(frame);
        Ok(())
    })?;
    if tail.end.end == HEADER_BYTES as u64 {
        // The segment has no frames, so nothing proves that its header was synced. Treat the whole file as unsynced.
        tail.unconfirmed = 0;
    }
    notes.extend(tail.torn.clone());
    if oldest > newest {
        return Err(damaged(newest, tail.end.end as usize, "the file refers to later job log files that are missing"));
    }
    if let Some(missing) = (oldest..newest).find(|segment| !headers.contains_key(segment)) {
        return Err(damaged(missing, 0, "the file is missing, and the log cannot be read without it"));
    }
    leftovers.extend(headers.keys().filter(|segment| **segment < oldest));

    let mut content = ReplayedJobs::default();
    let mut older = BTreeMap::new();
    for segment in oldest..newest {
        let header = &headers[&segment];
        let next = &headers[&(segment + 1)];
        let bytes = read_all(disk, segment)?;
        let end = next.previous_end;
        let kept = usize::try_from(end).ok().filter(|end| *end >= HEADER_BYTES).and_then(|end| bytes.get(..end));
        let Some(kept) = kept else {
            let what = format!("the file is truncated; it should end at byte {end}");
            return Err(damaged(segment, bytes.len(), &what));
        };
        let found = read_frames::<JobsFormat>(disk, segment, kept, first_boundary(header), |at, frame| {
            content.add(segment, at, frame)
        })?;
        if found.end != end {
            return Err(damaged(segment, found.end as usize, "a set of saved job records is damaged"));
        }
        if found.batch.checked_add(1) != Some(next.first_batch) {
            let last = found.batch;
            let first = next.first_batch;
            let what = format!(
                "job records are missing or out of sequence: this file ends with disk write {last}, but the \
                 next begins with {first}"
            );
            return Err(damaged(segment, kept.len(), &what));
        }
        older.insert(segment, end);
    }
    let last = &last[..tail.end.end as usize];
    read_frames::<JobsFormat>(disk, newest, last, first_boundary(header), |at, frame| content.add(newest, at, frame))?;
    let highest = content.highest;
    let (jobs, index) = content.finish(now).map_err(|what| damaged(newest, 0, &what))?;
    let rolled_back = (!notes.is_empty()).then(|| notes.join("; "));
    Ok(JobLogScan { newest: tail, older, oldest, index, jobs, highest, rolled_back, leftovers })
}

/// Decodes the header at the start of `bytes`. Returns `None` if it is torn or damaged, and an error if the segment does
/// not belong to this log.
pub(super) fn check_header(
    disk: &impl LogDisk,
    segment: u32,
    bytes: &[u8],
    master: &ServerId,
) -> Result<Option<SegmentHeader>, StateError> {
    let what = match SegmentHeader::decode(bytes, disk.cipher()) {
        Ok(header) if header.master != *master => {
            format!("these jobs belong to master {}, not {master}", header.master)
        }
        Ok(header) if header.segment != segment => {
            format!("the file was renamed; its header identifies it as log file {}", header.segment)
        }
        Ok(header) => return Ok(Some(header)),
        Err(HeaderError::Torn) => return Ok(None),
        Err(HeaderError::Unsupported(what)) => what,
    };
    Err(unusable::<JobsFormat>(disk, segment, 0, &what))
}

/// The position of the first frame in a segment.
fn first_boundary(header: &SegmentHeader) -> BatchBoundary {
    BatchBoundary { batch: header.first_batch.saturating_sub(1), end: HEADER_BYTES as u64 }
}

/// Copies the segments that are needed to another directory, batch by batch, without a torn tail.
pub(crate) fn convert(from: &DataDir, to: &DataDir, master: &ServerId) -> Result<(), StateError> {
    let from = FileDisk::new(from, JobsFormat::NAME)?;
    let mut to = FileDisk::new(to, JobsFormat::NAME)?;
    let JobLogScan { older, newest, rolled_back, .. } = scan(&from, master, 0)?;
    for torn in rolled_back.iter() {
        log::warn!("jobs: {torn}");
    }
    let mut previous_end = 0;
    let mut buffer = Vec::new();
    for (segment, end) in older.into_iter().chain((newest.file != 0).then_some((newest.file, newest.end.end))) {
        let bytes = from.read(segment, 0, end as usize).map_err(from.error_context("read", segment))?;
        let header = SegmentHeader::decode(&bytes, from.cipher());
        let header = header.map_err(|_| damaged::<JobsFormat>(&from, segment, 0, "the file's header is damaged"))?;
        let header = SegmentHeader { previous_end, ..header };
        let mut copy = header.encode(to.cipher());
        read_frames::<JobsFormat>(&from, segment, &bytes, first_boundary(&header), |_, it| {
            frame::begin(&mut buffer);
            buffer.extend_from_slice(it.records);
            frame::finish(
                &mut buffer,
                to.cipher(),
                segment,
                it.batch,
                it.synced,
                frame::timestamp(it),
                frame::oldest(it),
            );
            copy.extend_from_slice(&buffer);
            Ok(())
        })?;
        to.put(segment, &copy)?;
        previous_end = copy.len() as u64;
    }
    Ok(())
}

/// Repairs the log that was found, makes it durable, and opens it for writing, at wall clock time `now`.
pub(super) fn resume<D: LogDisk>(
    disk: D,
    scan: JobLogScan,
    master: &ServerId,
    fsync: bool,
    sizes: JobLogSizes,
    now: u64,
) -> Result<JobLog<D>, StateError> {
    let appender = Appender::open(disk, &scan.newest, &scan.leftovers, fsync)?;
    let mut log = JobLog {
        appender,
        sizes,
        master: master.clone(),
        index: scan.index,
        older_segments: scan.older,
        oldest: scan.oldest,
        compaction_offset: None,
        undo: Vec::new(),
        undo_before: 0,
        frame: Vec::new(),
    };
    let begun = log.finalise_failure().and_then(|()| log.append_empty_batch(now));
    begun.map_err(|error| log.appender.startup_error(&error))?;
    Ok(log)
}

/// The jobs reconstructed from the frames read so far.
#[derive(Default)]
struct ReplayedJobs {
    found: BTreeMap<JobNumber, ReplayedJob>,
    highest: Option<JobNumber>,
}

/// The latest records of a job, each with its content, timestamp and location.
#[derive(Default)]
struct ReplayedJob {
    put: Option<(Box<JobSpec>, u64, RecordLocation)>,
    state: Option<(StoredState, u64, RecordLocation)>,
}

impl ReplayedJobs {
    /// Applies the frame at this offset of a segment.
    fn add(&mut self, segment: u32, at: usize, frame: &LogFrame<'_>) -> Result<(), String> {
        for record in record::split(frame.records) {
            let (offset, bytes) = record?;
            let (write, own_stamp) = record::decode(bytes)?;
            let at = at + frame.head.len() + offset;
            let location = RecordLocation { segment, at: at as u32, len: bytes.len() as u32 };
            let stamp = own_stamp.unwrap_or(frame::timestamp(frame));
            self.highest = self.highest.max(Some(write.number()));
            // A job's state record may come before its specification (`Put`), if compaction has so far copied only the
            // specification to the end of the log.
            match write {
                JobWrite::Put { number, spec } => {
                    let put = &mut self.found.entry(number).or_default().put;
                    if put.is_some() && own_stamp.is_none() {
                        return Err("the job log contains the same job twice".to_owned());
                    }
                    *put = Some((Box::new(spec), stamp, location));
                }
                JobWrite::State { number, state } => {
                    self.found.entry(number).or_default().state = Some((state, stamp, location));
                }
                JobWrite::Remove { number } => drop(self.found.remove(&number)),
            }
        }
        Ok(())
    }

    /// The jobs with their ages at `now`, and the index of their records.
    fn finish(self, now: u64) -> Result<(Vec<StoredJob>, JobIndex), String> {
        let age = |stamp: u64| Duration::from_millis(now.saturating_sub(stamp));
        let mut jobs = Vec::with_capacity(self.found.len());
        let mut index = JobIndex::default();
        for (number, ReplayedJob { put, state }) in self.found {
            let Some((spec, accepted, put)) = put else {
                return Err(format!("the job log has the status of job {}, but not the job itself", number.0));
            };
            let fresh = (StoredState::Open { attempt: 0, spared: 0 }, accepted, RecordLocation::default());
            let (state, stored, location) = state.unwrap_or(fresh);
            index.set(number, Some(JobLocations { put, state: location }));
            jobs.push(StoredJob { number, spec: *spec, state, age: age(accepted), state_age: age(stored) });
        }
        Ok((jobs, index))
    }
}
