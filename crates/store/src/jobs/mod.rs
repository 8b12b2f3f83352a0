//! The jobs of a master on disk: an append log in segments of 64 MiB.
//!
//! A log, not a database, because of its speed: a batch costs one write and one `fdatasync`.
//!
//! ```text
//!   jobs-00000001.log     header │ frame │ frame │ frame │ ignored: behind the end that the next header gives
//!   jobs-00000002.log     header │ frame │ frame │ preallocated zeroes
//!
//!   header, 256 bytes     magic 8 │ version 4 │ segment 4 │ first batch 8 │ end of the previous segment 8
//!                         │ oldest segment 4 │ length and id of the master 1 + n │ zeroes │ crc 4
//!   frame, one per batch  magic 4 │ crc 4 │ length of the records 4 │ batch 8 │ last synced batch 8 │ wall clock ms 8
//!                         │ oldest segment 4 │ crc of the head 4 │ records
//!   record                length 4 │ kind 1 │ job number │ in a copy: time of the original, ms │ content
//! ```
//!
//! Numbers of fixed size are little-endian. Numbers in records are variable-length, seven bits per byte. The crc is
//! the CRC-32 of all that follows it in the frame. Texts are a length and UTF-8. Record kinds: 1 put, 2 state, 3
//! removal, 4 copied put, 5 copied state.
//!
//! `store/log` describes how batches are stored, and what a restart and disk errors do. In this log:
//! - Each batch says which earlier batch was the last synced one when it was written.
//! - Earlier segments must be complete up to the end that the next header gives. A missing segment, or one of another
//!   master or version, is refused.
//! - After an error that leaves a segment in doubt, the header of the next one says where it was last known to be
//!   complete. Only when that header is durable is the batch reported as failed. Later batches are tried normally.
//!
//! **Compaction.** When more than half of all bytes are obsolete, live records of the oldest segment are copied to
//! the newest, a small step per batch. Once the copies are synced, an empty batch says that the oldest segment is not
//! needed. Once that batch is synced, the file is removed.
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
#[cfg(test)]
mod tests;
mod writer;

use std::fmt;
use std::io;
use std::path::Path;

pub use boot::caught_up;
pub(super) use boot::{BOOT, describe, remove_witnesses};
use mutirao_state_machine::{Lineage, StoredJob, StoredState, Ticket};
use mutirao_wire::{Durability, JobStatus, ServerId};
pub(super) use recover::convert;
pub use writer::JobWriter;

use self::boot::Barrier;
use self::log::Log;
use super::log::disk::FileDisk;
use super::{Dir, StateError, reserve};

/// The directory of the segments in the state directory.
pub(super) const JOBS: &str = "jobs";

/// What a start found on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// The number of this start: 1 or more, never repeated.
    pub boot: u32,
    /// The stored jobs, in ascending order. Their ages are measured with the wall clock.
    pub jobs: Vec<StoredJob>,
    /// Describes the torn end of the log that was cut off, for the node's log output. No batch in it was ever
    /// acknowledged, except with `os` before a power cut.
    pub rolled_back: Option<String>,
    /// Describes stored jobs that this start ignores because its durability is `memory`, for the node's log output.
    pub left_alone: Option<String>,
    /// Total size of the log in bytes.
    pub bytes: u64,
    /// Number of segments.
    pub segments: usize,
}

/// A message from the thread that stores jobs. The event loop passes it to the core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreNote {
    /// Every write up to this ticket is as durable as configured, except those reported as failed.
    Written {
        /// The last of these writes.
        through: Ticket,
    },
    /// All these writes failed. No restart will find any of them.
    Failed {
        /// The first of these writes.
        from: Ticket,
        /// The last of these writes.
        through: Ticket,
        /// The reason, for people.
        reason: String,
    },
}

/// The stored jobs of a master, before the writing thread is started.
pub struct JobStore {
    /// `None`: nothing is stored.
    log: Option<Log<FileDisk>>,
    barrier: Barrier,
    lineage: Lineage,
}

impl fmt::Debug for JobStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Leave out the index, which has an entry for each job.
        f.debug_struct("JobStore").field("stores", &self.log.is_some()).finish_non_exhaustive()
    }
}

impl JobStore {
    /// Opens the jobs of `master` in its state directory and counts this start. The directory must stay locked while
    /// the jobs are in use.
    ///
    /// With [`Durability::Memory`] the start is counted, but nothing is stored, and jobs of earlier starts are
    /// ignored and kept.
    ///
    /// A start writes to the disk. If the disk is full, it uses the space that earlier starts have reserved.
    ///
    /// # Errors
    /// The log is damaged, or belongs to another master or version; then nothing is changed. Or the system reports an
    /// error.
    pub fn open(dir: &Path, durability: Durability, master: &ServerId) -> Result<(JobStore, Recovered), StateError> {
        JobStore::open_in(&Dir::plain(dir), durability, master)
    }

    /// Like [`JobStore::open`], in a directory that may be sealed.
    #[doc(hidden)]
    pub fn open_in(dir: &Dir, durability: Durability, master: &ServerId) -> Result<(JobStore, Recovered), StateError> {
        reserve::with_room(&dir.path, || JobStore::open_once(dir, durability, master))
    }

    fn open_once(dir: &Dir, durability: Durability, master: &ServerId) -> Result<(JobStore, Recovered), StateError> {
        let now = writer::now();
        let last = boot::read(dir)?;
        let count_start = |highest, has_newer| -> Result<(Barrier, Lineage), StateError> {
            let start = boot::advance(dir, last.as_ref(), has_newer, now)?;
            let lineage = Lineage { restored: start.restored, highest, is_catching_up: boot::is_catching_up(dir) };
            Ok((Barrier { dir: dir.clone(), start }, lineage))
        };
        if durability == Durability::Memory {
            let left_alone = left_alone(dir, master, now);
            let (barrier, lineage) = count_start(None, None)?;
            let jobs = Vec::new();
            let bytes = 0;
            let segments = 0;
            let recovered =
                Recovered { boot: barrier.start.boot, jobs, rolled_back: None, left_alone, bytes, segments };
            return Ok((JobStore { log: None, barrier, lineage }, recovered));
        }
        let disk = FileDisk::new(dir, JOBS)?;
        let mut scan = recover::scan(&disk, master, now)?;
        let highest = scan.highest.map_or(0, |number| number.boot());
        let before = last.as_ref().map(|start| start.boot);
        if highest > before.unwrap_or(0) {
            let counted =
                before.map_or("no start is counted".to_owned(), |before| format!("{before} starts are counted"));
            let what = format!("{counted}, and {} has jobs of start {highest}", dir.join(JOBS).display());
            return Err(StateError::Damaged { file: dir.join(BOOT), what });
        }
        let has_newer = scan.jobs.iter().any(|job| may_run(job) && boot::is_newer(&job.spec));
        let (barrier, lineage) = count_start(scan.highest, Some(has_newer))?;
        let jobs = std::mem::take(&mut scan.jobs);
        let rolled_back = scan.rolled_back.take();
        let log = recover::resume(disk, scan, master, durability == Durability::Fsync, log::SIZES, now)?;
        let bytes = log.bytes();
        let segments = log.older.len() + 1;
        let recovered = Recovered { boot: barrier.start.boot, jobs, rolled_back, left_alone: None, bytes, segments };
        Ok((JobStore { log: Some(log), barrier, lineage }, recovered))
    }

    /// What this start has found out about restores.
    #[doc(hidden)]
    pub fn lineage(&self) -> Lineage {
        self.lineage
    }

    /// Starts the writing thread. It calls `tell` once per batch, in the order of the tickets.
    pub fn start(self, tell: impl Fn(StoreNote) + Send + 'static) -> io::Result<JobWriter> {
        writer::start(self.log, Some(self.barrier), tell)
    }
}

/// Whether a job is open, or has failed and can be kicked.
fn may_run(job: &StoredJob) -> bool {
    !matches!(&job.state, StoredState::Ended(end) if matches!(end.status, JobStatus::Ok | JobStatus::Cancelled))
}

/// Describes the content of a log that is not used in this run; `None` if it has no jobs.
fn left_alone(dir: &Dir, master: &ServerId, now: u64) -> Option<String> {
    let jobs_dir = dir.join(JOBS);
    if !jobs_dir.is_dir() {
        return None;
    }
    match FileDisk::new(dir, JOBS).and_then(|disk| recover::scan(&disk, master, now)) {
        Ok(scan) if scan.jobs.is_empty() => None,
        Ok(scan) => Some(format!(
            "{} jobs of earlier starts are kept in {} but not loaded",
            scan.jobs.len(),
            jobs_dir.display()
        )),
        Err(error) => Some(format!("the files in {} are kept but not loaded: {error}", jobs_dir.display())),
    }
}
