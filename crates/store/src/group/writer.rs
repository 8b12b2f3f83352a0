//! The writer thread of the group log, which persists the queued writes in batches and reports the results.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_state_machine::{GroupWrite, GroupWriteSeq};

use super::log::GroupLogFile;
use super::{GROUP, GroupNote};
use crate::log::disk::LogDisk;
use crate::log::writer::{LogBackend, LogWriter};

/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The handle for sending writes to the group log's writer thread.
pub type GroupWriter = LogWriter<GroupWriteSeq, GroupWrite>;

/// Starts the thread. Without a log, every write is reported as written at once.
pub(super) fn start<D: LogDisk + Send + 'static>(
    log: Option<GroupLogFile<D>>,
    notify: impl Fn(GroupNote) + Send + 'static,
) -> io::Result<GroupWriter> {
    match log {
        Some(log) => LogWriter::start(
            GROUP,
            GroupThread { log, notify, last_buffered: None, failing: false, is_poisoned: false },
        ),
        None => LogWriter::start_in_memory(GROUP, move |through| notify(GroupNote::Written { through })),
    }
}

struct GroupThread<D, T> {
    log: GroupLogFile<D>,
    notify: T,
    /// The ticket of the last write that is buffered but not yet persisted.
    last_buffered: Option<GroupWriteSeq>,
    /// Whether the last batch failed. Only the first of consecutive failures is reported.
    failing: bool,
    /// Set once a write has contradicted earlier ones. No further writes are stored.
    is_poisoned: bool,
}

impl<D: LogDisk, T: Fn(GroupNote)> LogBackend<GroupWriteSeq, GroupWrite> for GroupThread<D, T> {
    fn store(&mut self, waiting: &mut VecDeque<(GroupWriteSeq, GroupWrite)>) -> Option<Duration> {
        while !self.is_poisoned
            && !self.log.is_batch_full()
            && let Some((seq, write)) = waiting.pop_front()
        {
            match self.log.enqueue(write) {
                Ok(()) => self.last_buffered = Some(seq),
                Err(what) => {
                    let reason = format!("write {} cannot be stored: {what}", seq.0);
                    log::error!("group: {reason}; the cluster state is no longer being saved; restart this node");
                    self.is_poisoned = true;
                    (self.notify)(GroupNote::Trouble { reason });
                }
            }
        }
        if self.is_poisoned {
            waiting.clear();
        }
        let through = self.last_buffered?;
        if let Err(error) = self.log.store() {
            if std::mem::replace(&mut self.failing, true) {
                log::debug!("group: {error}; retrying");
            } else {
                log::error!("group: {error}; retrying");
                if !self.is_poisoned {
                    (self.notify)(GroupNote::Trouble { reason: error.to_string() });
                }
            }
            return Some(RETRY_DELAY);
        }
        self.last_buffered = None;
        if std::mem::take(&mut self.failing) && !self.is_poisoned {
            log::info!("group: writing to disk works again");
            (self.notify)(GroupNote::Well);
        }
        (self.notify)(GroupNote::Written { through });
        None
    }

    fn wants_compaction(&self) -> bool {
        self.log.wants_compaction()
    }

    fn compact(&mut self) -> Result<(), String> {
        Ok(self.log.compact()?)
    }

    fn close(&mut self) {
        if let Err(error) = self.log.append_empty_batch() {
            log::debug!("group: {error}");
        }
    }
}
