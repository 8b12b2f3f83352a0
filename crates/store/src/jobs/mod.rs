//! Persists a master's jobs in an append-only log with 64 MiB segments.
//!
//! Here a *batch* is a group of writes that are persisted together, not a batch of jobs. A *segment* is one file of the
//! log, and a *put* is the record that holds a job's specification.
//!
//! A log is used instead of a database for speed: a batch costs one write and one `fdatasync`.
//!
//! ```text
//!   jobs-00000001.log     header │ frame │ frame │ frame │ ignored: past the end recorded in the next header
//!   jobs-00000002.log     header │ frame │ frame │ preallocated zeroes
//!
//!   header, 256 bytes     magic 8 │ version 4 │ segment 4 │ first batch 8 │ end of the previous segment 8
//!                         │ oldest segment 4 │ length and id of the master 1 + n │ zeroes │ crc 4
//!   frame, one per batch  magic 4 │ crc 4 │ length of the records 4 │ batch 8 │ last synced batch 8 │ wall clock ms 8
//!                         │ oldest segment 4 │ crc of the head 4 │ records
//!   record                length 4 │ kind 1 │ job number │ in a copy: time of the original, ms │ content
//! ```
//!
//! Fixed-size integers are little-endian. Integers in records are varints, with seven bits per byte. The crc is the
//! CRC-32 of the rest of the frame. Strings are length-prefixed UTF-8. Record kinds: 1 put, 2 state, 3 removal, 4
//! copied put, 5 copied state.
//!
//! `store/log` describes how batches are stored, and how restarts and disk errors are handled. In this log:
//! - Each batch records the last batch that had been synced when it was written.
//! - Each earlier segment must be complete up to the end offset in the next segment's header. A missing segment, or one
//!   from another master or version, is an error.
//! - If an error leaves a segment's content uncertain, the next segment's header records its last known good offset.
//!   The batch is reported as failed only once that header is durable. Later batches proceed normally.
//!
//! **Compaction.** When more than half of all bytes are obsolete, the live records of the oldest segment are copied to
//! the newest, one small step per batch. Once the copies are synced, an empty batch marks the oldest segment as
//! obsolete. Once that batch is synced, the file is removed.
//!
//! **With durability `os`**, batches do not wait for a sync; only the switch to a new segment does. A power cut may
//! lose the last batches, each one completely.

mod boot;
mod compact;
pub(super) mod frame;
mod index;
mod log;
mod record;
mod recover;
mod salvage;
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;
use std::io;
use std::path::Path;

pub use boot::mark_caught_up;
pub(super) use boot::{BOOT, file_identity, remove_witnesses};
use mutirao_state_machine::{RestoreHistory, StoredJob, WriteSeq};
use mutirao_wire::{Durability, ServerId};
pub(super) use recover::convert;
pub use salvage::{LogGap, SalvageReport, salvage};
pub use writer::JobWriter;

use self::log::JobLog;
use super::log::disk::FileDisk;
use super::{DataDir, StateError, reserve};

/// The directory of the segments in the state directory.
pub(super) const JOBS: &str = "jobs";

/// The jobs and log state that were recovered from disk at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The boot number of this start. It is at least 1, and is never reused.
    pub boot: u32,
    /// The stored jobs, in ascending order. Their ages are measured with the wall clock.
    pub jobs: Vec<StoredJob>,
    /// A log message that describes the torn tail that was truncated, if any. No batch in it was ever acknowledged,
    /// except with durability `os` before a power failure.
    pub rolled_back: Option<String>,
    /// A log message that describes stored jobs that are ignored because the durability is `memory`.
    pub left_alone: Option<String>,
    /// Total size of the log in bytes.
    pub bytes: u64,
    /// Number of segments.
    pub segments: usize,
}

/// A message from the thread that stores jobs. The event loop passes it to the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreNote {
    /// Every write up to the sequence number `through` is as durable as configured, except those reported as failed.
    Written {
        /// The ticket of the last completed write.
        through: WriteSeq,
    },
    /// A range of writes has failed. None of them will be recovered after a restart.
    Failed {
        /// The ticket of the first failed write.
        from: WriteSeq,
        /// The ticket of the last failed write.
        through: WriteSeq,
        /// A human-readable reason.
        reason: String,
    },
}

/// A master's persistent job store, before its writer thread is started.
pub struct JobStore {
    /// The job log, or `None` if nothing is persisted.
    log: Option<JobLog<FileDisk>>,
    restore_history: RestoreHistory,
}

impl fmt::Debug for JobStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leave out the index, which has an entry for each job.
        f.debug_struct("JobStore").field("stores", &self.log.is_some()).finish_non_exhaustive()
    }
}

impl JobStore {
    /// Opens the job store of `master` in its state directory, and advances the boot number. The directory must stay
    /// locked while the store is in use.
    ///
    /// With [`Durability::Memory`] the boot number still advances, but no jobs are stored. Previously stored jobs are
    /// kept but not loaded.
    ///
    /// Opening the store writes to the disk. If the disk is full, it uses the space reserved by earlier starts.
    ///
    /// # Errors
    /// The log is damaged, or belongs to another master or version; then nothing is changed. Or the system reports an
    /// error.
    pub fn open(dir: &Path, durability: Durability, master: &ServerId) -> Result<(JobStore, Recovered), StateError> {
        JobStore::open_in(&DataDir::plain(dir), durability, master)
    }

    /// Like [`JobStore::open`], in a directory that may be encrypted.
    pub fn open_in(
        dir: &DataDir,
        durability: Durability,
        master: &ServerId,
    ) -> Result<(JobStore, Recovered), StateError> {
        reserve::with_reserve(&dir.path, || JobStore::open_once(dir, durability, master))
    }

    fn open_once(
        dir: &DataDir,
        durability: Durability,
        master: &ServerId,
    ) -> Result<(JobStore, Recovered), StateError> {
        let now = writer::now();
        let last = boot::read(dir)?;
        let count_start = |highest| -> Result<(u32, RestoreHistory), StateError> {
            let start = boot::advance(dir, last.as_ref(), None, now)?;
            let restore_history = RestoreHistory {
                restored: start.restored,
                before_salvage: start.before_salvage,
                highest,
                is_catching_up: boot::is_catching_up(dir),
            };
            Ok((start.boot, restore_history))
        };
        if durability == Durability::Memory {
            let left_alone = describe_unused_log(dir, master, now);
            let (boot, restore_history) = count_start(None)?;
            let recovered = Recovered { boot, jobs: Vec::new(), rolled_back: None, left_alone, bytes: 0, segments: 0 };
            return Ok((JobStore { log: None, restore_history }, recovered));
        }
        let disk = FileDisk::new(dir, JOBS)?;
        let mut scan = recover::scan(&disk, master, now)?;
        let highest = scan.highest.map_or(0, |number| number.boot());
        let before = last.as_ref().map(|start| start.boot);
        if highest > before.unwrap_or(0) {
            let counted =
                before.map_or("this file, which numbers the master's starts, is missing".to_owned(), |before| {
                    format!("this file is out of date: it gives {before} as the number of the master's last start")
                });
            let what = format!("{counted}, but {} has jobs from start {highest}", dir.join(JOBS).display());
            return Err(StateError::Damaged { file: dir.join(BOOT), what });
        }
        let (boot, restore_history) = count_start(scan.highest)?;
        let jobs = std::mem::take(&mut scan.jobs);
        let rolled_back = scan.rolled_back.take();
        let log = recover::resume(disk, scan, master, durability == Durability::Fsync, log::SIZES, now)?;
        let bytes = log.bytes();
        let segments = log.older_segments.len() + 1;
        let recovered = Recovered { boot, jobs, rolled_back, left_alone: None, bytes, segments };
        Ok((JobStore { log: Some(log), restore_history }, recovered))
    }

    /// Whether and when the state was restored from a copy, as detected at this start.
    pub fn restore_history(&self) -> RestoreHistory {
        self.restore_history
    }

    /// Starts the writing thread. It calls `notify` once per batch, in the order of the tickets.
    pub fn start(self, notify: impl Fn(StoreNote) + Send + 'static) -> io::Result<JobWriter> {
        writer::start(self.log, notify)
    }
}

/// Returns a log message about stored jobs that are not loaded because the durability is `memory`. `None` if the job
/// log holds no jobs.
fn describe_unused_log(dir: &DataDir, master: &ServerId, now: u64) -> Option<String> {
    let jobs_dir = dir.join(JOBS);
    if !jobs_dir.is_dir() {
        return None;
    }
    match FileDisk::new(dir, JOBS).and_then(|disk| recover::scan(&disk, master, now)) {
        Ok(scan) if scan.jobs.is_empty() => None,
        Ok(scan) => Some(format!(
            "{} jobs from earlier runs are kept in {} but not loaded",
            scan.jobs.len(),
            jobs_dir.display()
        )),
        Err(error) => Some(format!("the files in {} are kept but not loaded: {error}", jobs_dir.display())),
    }
}
