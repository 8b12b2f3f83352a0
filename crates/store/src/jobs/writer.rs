//! How the thread of the job log stores a batch and reports the result.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mutirao_state_machine::{JobWrite, Ticket};

use super::boot::Barrier;
use super::log::Log;
use super::{JOBS, StoreNote};
use crate::log::disk::Disk;
use crate::log::writer::{LogWriter, Storing};

/// Pause before retrying [`Log::settle`].
const RETRY: Duration = Duration::from_millis(500);

/// The queue to the thread that stores jobs.
pub type JobWriter = LogWriter<Ticket, Box<JobWrite>>;

/// Starts the thread. Without a log, every write is reported as stored at once.
pub(super) fn start<D: Disk + Send + 'static>(
    log: Option<Log<D>>,
    barrier: Option<Barrier>,
    tell: impl Fn(StoreNote) + Send + 'static,
) -> io::Result<JobWriter> {
    match log {
        Some(log) => LogWriter::start(JOBS, JobThread { log, barrier, tell, held: None, failing: false }),
        None => LogWriter::start_in_memory(JOBS, move |through| tell(StoreNote::Written { through })),
    }
}

struct JobThread<D, T> {
    log: Log<D>,
    barrier: Option<Barrier>,
    tell: T,
    /// The report of a failed batch, held back while a restart might still find the batch.
    held: Option<StoreNote>,
    /// Whether the last batch failed. Only the first of consecutive failures is logged.
    failing: bool,
}

impl<D: Disk, T: Fn(StoreNote)> Storing<Ticket, Box<JobWrite>> for JobThread<D, T> {
    fn store(&mut self, waiting: &mut VecDeque<(Ticket, Box<JobWrite>)>) -> Option<Duration> {
        if self.held.is_none() && !waiting.is_empty() {
            let writes = waiting.make_contiguous();
            let new_jobs = writes.iter().filter_map(|(_, write)| match &**write {
                JobWrite::Put { spec, .. } => Some(spec),
                _ => None,
            });
            let (taken, result) = match self.barrier.as_mut().map_or(Ok(()), |barrier| barrier.prepare(new_jobs)) {
                Ok(()) => self.log.commit(writes, now()),
                Err(reason) => (writes.len(), Err(reason)),
            };
            let from = writes[0].0;
            let through = writes[taken - 1].0;
            waiting.drain(..taken);
            match result {
                Ok(()) => {
                    if std::mem::take(&mut self.failing) {
                        log::info!("jobs: storing works again");
                    }
                    (self.tell)(StoreNote::Written { through });
                }
                Err(reason) => {
                    if !std::mem::replace(&mut self.failing, true) {
                        log::error!("jobs: cannot store jobs: {reason}");
                    }
                    self.held = Some(StoreNote::Failed { from, through, reason });
                }
            }
        }
        self.held.as_ref()?;
        if let Err(reason) = self.log.settle() {
            log::debug!("jobs: cannot begin a new segment after a failed write: {reason}; retrying");
            return Some(RETRY);
        }
        self.held.take().into_iter().for_each(&self.tell);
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

/// Milliseconds of the wall clock since 1970.
pub(super) fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
