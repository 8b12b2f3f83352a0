//! The writer thread of the job log, which persists the queued writes in batches and reports the results.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_state_machine::{JobWrite, WriteSeq};

use super::log::JobLog;
use super::{JOBS, StoreNote};
use crate::log::disk::LogDisk;
use crate::log::writer::{LogBackend, LogWriter};

/// The delay before retrying [`JobLog::finalise_failure`].
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The handle for sending writes to the job log's writer thread.
pub type JobWriter = LogWriter<WriteSeq, Box<JobWrite>>;

/// Starts the thread. Without a log, every write is reported as stored at once.
pub(super) fn start<D: LogDisk + Send + 'static>(
    log: Option<JobLog<D>>,
    notify: impl Fn(StoreNote) + Send + 'static,
) -> io::Result<JobWriter> {
    match log {
        Some(log) => LogWriter::start(JOBS, JobThread { log, notify, pending_failure: None, failing: false }),
        None => LogWriter::start_in_memory(JOBS, move |through| notify(StoreNote::Written { through })),
    }
}

struct JobThread<D, T> {
    log: JobLog<D>,
    notify: T,
    /// The notification of a failed batch. It is held back until it is certain that a restart cannot recover that batch
    /// from the disk.
    pending_failure: Option<StoreNote>,
    /// Whether the last batch failed. Only the first of consecutive failures is logged.
    failing: bool,
}

impl<D: LogDisk, T: Fn(StoreNote)> LogBackend<WriteSeq, Box<JobWrite>> for JobThread<D, T> {
    fn store(&mut self, waiting: &mut VecDeque<(WriteSeq, Box<JobWrite>)>) -> Option<Duration> {
        if self.pending_failure.is_none() && !waiting.is_empty() {
            let writes = waiting.make_contiguous();
            let (taken, result) = self.log.commit(writes, now());
            let from = writes[0].0;
            let through = writes[taken - 1].0;
            waiting.drain(..taken);
            match result {
                Ok(()) => {
                    if std::mem::take(&mut self.failing) {
                        log::info!("jobs: storing jobs on disk works again");
                    }
                    (self.notify)(StoreNote::Written { through });
                }
                Err(reason) => {
                    if !std::mem::replace(&mut self.failing, true) {
                        log::error!("jobs: cannot store jobs: {reason}");
                    }
                    self.pending_failure = Some(StoreNote::Failed { from, through, reason });
                }
            }
        }
        self.pending_failure.as_ref()?;
        if let Err(reason) = self.log.finalise_failure() {
            log::debug!("jobs: cannot start a new log file after a failed write: {reason}; retrying");
            return Some(RETRY_DELAY);
        }
        self.pending_failure.take().into_iter().for_each(&self.notify);
        None
    }

    fn wants_compaction(&self) -> bool {
        self.log.wants_compaction()
    }

    fn compact(&mut self) -> Result<(), String> {
        self.log.compact(now())
    }

    fn close(&mut self) {
        self.log.close(now());
    }
}

/// The wall clock time in milliseconds since 1970.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
