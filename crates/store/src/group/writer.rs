//! How the thread of the group log stores a batch and reports the result.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use mutirao_state_machine::{GroupWrite, LogTicket};

use super::log::Log;
use super::{GROUP, GroupNote};
use crate::log::disk::Disk;
use crate::log::writer::{LogWriter, Storing};

/// Pause before a failed write is retried.
const RETRY: Duration = Duration::from_millis(200);

/// The queue to the thread that stores the group.
pub type GroupWriter = LogWriter<LogTicket, GroupWrite>;

/// Starts the thread. Without a log, every write is reported as written at once.
pub(super) fn start<D: Disk + Send + 'static>(
    log: Option<Log<D>>,
    tell: impl Fn(GroupNote) + Send + 'static,
) -> io::Result<GroupWriter> {
    match log {
        Some(log) => LogWriter::start(GROUP, GroupThread { log, tell, taken: None, failing: false, refuses: false }),
        None => LogWriter::start_in_memory(GROUP, move |through| tell(GroupNote::Written { through })),
    }
}

struct GroupThread<D, T> {
    log: Log<D>,
    tell: T,
    /// The last write that the log has taken but not stored.
    taken: Option<LogTicket>,
    /// Whether the last batch failed. Only the first of consecutive failures is reported.
    failing: bool,
    /// A write contradicted earlier ones. No later write is stored.
    refuses: bool,
}

impl<D: Disk, T: Fn(GroupNote)> Storing<LogTicket, GroupWrite> for GroupThread<D, T> {
    fn store(&mut self, waiting: &mut VecDeque<(LogTicket, GroupWrite)>) -> Option<Duration> {
        while !self.refuses
            && !self.log.is_long()
            && let Some((ticket, write)) = waiting.pop_front()
        {
            match self.log.take(write) {
                Ok(()) => self.taken = Some(ticket),
                Err(what) => {
                    let reason = format!("write {} cannot be stored: {what}", ticket.0);
                    log::error!("group: {reason}; later changes of the group are not stored either; restart this node");
                    self.refuses = true;
                    (self.tell)(GroupNote::Trouble { reason });
                }
            }
        }
        if self.refuses {
            waiting.clear();
        }
        let through = self.taken?;
        if let Err(error) = self.log.store() {
            if std::mem::replace(&mut self.failing, true) {
                log::debug!("group: {error}; retrying");
            } else {
                log::error!("group: {error}; retrying");
                if !self.refuses {
                    (self.tell)(GroupNote::Trouble { reason: error.to_string() });
                }
            }
            return Some(RETRY);
        }
        self.taken = None;
        if std::mem::take(&mut self.failing) && !self.refuses {
            log::info!("group: storing works again");
            (self.tell)(GroupNote::Well);
        }
        (self.tell)(GroupNote::Written { through });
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
