//! The thread that writes a log, and the queue from the event loop to it. The loop never waits for the disk.

use std::collections::VecDeque;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};

/// How long to wait for the disk at shutdown. It is short enough that the whole shutdown, including notifying the
/// peers, takes less than a second.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay after a failed compaction, so that it does not compete with commits for a full disk.
const COMPACT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The delay before [`write_until_closed`] retries a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The interface through which the writing thread drives a log.
pub(crate) trait LogBackend<T, W> {
    /// Stores a prefix of `waiting` as one batch, and reports the result. It is called again if writes remain.
    ///
    /// Returns a retry delay if the disk reported an error. The method is then called again even if no writes are
    /// waiting.
    fn store(&mut self, waiting: &mut VecDeque<(T, W)>) -> Option<Duration>;

    /// Whether [`LogBackend::compact`] may have something to do.
    fn wants_compaction(&self) -> bool;

    /// Takes one step of the compaction. An error does not affect what is stored.
    fn compact(&mut self) -> Result<(), String>;

    /// Marks the last batch as synced during a clean shutdown.
    fn close(&mut self);
}

/// The event loop's end of the queue to a thread that stores writes of type `W`, numbered by tickets of type `T`.
///
/// Dropping the writer stores and syncs all queued writes, waiting at most half a second.
#[derive(Debug)]
pub struct LogWriter<T, W> {
    /// Writes that were pushed since the last flush.
    buffered: Vec<(T, W)>,
    thread: WriterThread<Vec<(T, W)>>,
}

impl<T: Send + 'static, W: Send + 'static> LogWriter<T, W> {
    /// Starts the thread for this log.
    pub(crate) fn start(
        name: &'static str,
        log: impl LogBackend<T, W> + Send + 'static,
    ) -> io::Result<LogWriter<T, W>> {
        LogWriter::start_thread(name, move |queued| run(name, log, &queued))
    }

    /// Starts a thread that stores nothing. It reports the last ticket of each batch at once.
    pub(crate) fn start_in_memory(
        name: &'static str,
        written: impl Fn(T) + Send + 'static,
    ) -> io::Result<LogWriter<T, W>> {
        LogWriter::start_thread(name, move |queued| {
            queued.into_iter().filter_map(|mut batch| batch.pop()).for_each(|(through, _)| written(through));
        })
    }

    fn start_thread(
        name: &'static str,
        body: impl FnOnce(Receiver<Vec<(T, W)>>) + Send + 'static,
    ) -> io::Result<LogWriter<T, W>> {
        let (queue, queued) = unbounded();
        let thread = WriterThread::start(name, name, queue, move || body(queued))?;
        Ok(LogWriter { buffered: Vec::new(), thread })
    }
}

impl<T, W> LogWriter<T, W> {
    /// Adds one write. It is not stored before [`LogWriter::flush`].
    pub fn push(&mut self, seq: T, write: W) {
        self.buffered.push((seq, write));
    }

    /// Hands over all pushed writes without waiting. The event loop calls this once per iteration. Does nothing if
    /// there are none.
    pub fn flush(&mut self) {
        if self.buffered.is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.buffered);
        // Sending fails only if the thread has crashed: it ends normally only after the sender is dropped.
        if let Err(refused) = self.thread.queue().send(batch) {
            let name = self.thread.name;
            let lost = refused.0.len();
            log::error!(
                "{name}: the thread that writes to disk has crashed; {lost} writes are lost; restart this node"
            );
        }
    }

    /// Stores what is queued and ends the thread, waiting at most half a second. Dropping does the same.
    pub fn finish(self) {}
}

impl<T, W> Drop for LogWriter<T, W> {
    fn drop(&mut self) {
        self.flush();
    }
}

/// A thread that writes to disk until its queue is closed. Dropping the handle closes the queue, and waits at most half
/// a second for the thread to exit.
#[derive(Debug)]
pub(crate) struct WriterThread<M> {
    /// The name used in log messages.
    name: &'static str,
    /// Set to `None` on drop, which makes the thread exit.
    queue: Option<Sender<M>>,
    ended: Receiver<()>,
}

impl<M> WriterThread<M> {
    /// Starts a thread. `body` must return when `queue` is closed and empty, and not before.
    pub(crate) fn start(
        thread: &str,
        name: &'static str,
        queue: Sender<M>,
        body: impl FnOnce() + Send + 'static,
    ) -> io::Result<WriterThread<M>> {
        let (end, ended) = bounded(0);
        let run = move || {
            body();
            // Wake the thread that is dropping the `WriterThread`.
            drop(end);
        };
        thread::Builder::new().name(thread.to_owned()).spawn(run)?;
        Ok(WriterThread { name, queue: Some(queue), ended })
    }

    /// The sending end of the queue.
    pub(crate) fn queue(&self) -> &Sender<M> {
        self.queue.as_ref().expect("only dropping closes the queue")
    }
}

impl<M> Drop for WriterThread<M> {
    fn drop(&mut self) {
        self.queue = None;
        if self.ended.recv_timeout(FLUSH_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let name = self.name;
            let limit = FLUSH_TIMEOUT.as_millis();
            log::warn!("{name}: disk writes did not finish within {limit} ms; exiting without waiting for them");
        }
    }
}

/// Calls `write` with each message until the queue is closed and empty, and with `None` to retry after a failure. Calls
/// `report` with the first of several consecutive failures, and with `Ok` when writing works again.
pub(crate) fn write_until_closed<M>(
    queued: &Receiver<M>,
    mut write: impl FnMut(Option<M>) -> io::Result<()>,
    report: impl Fn(io::Result<()>),
) {
    let mut failing = false;
    let mut closed = false;
    while !closed {
        let received = queued.recv_timeout(if failing { WRITE_RETRY_DELAY } else { Duration::MAX });
        closed = matches!(received, Err(RecvTimeoutError::Disconnected));
        let result = write(received.ok());
        if std::mem::replace(&mut failing, result.is_err()) != failing {
            report(result);
        }
    }
}

/// Runs until the queue is closed and everything in it is stored, or the disk reports an error.
fn run<T, W>(name: &str, mut log: impl LogBackend<T, W>, queued: &Receiver<Vec<(T, W)>>) {
    let mut waiting = VecDeque::new();
    let mut retry_at = None;
    let mut compact_from = Instant::now();
    loop {
        let wake_at = match retry_at {
            Some(at) => Some(at),
            None if !waiting.is_empty() => Some(Instant::now()),
            None if log.wants_compaction() => Some(compact_from),
            None => None,
        };
        let received = match wake_at {
            Some(at) => queued.recv_deadline(at),
            None => queued.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        let is_open = !matches!(received, Err(RecvTimeoutError::Disconnected));
        waiting.extend(received.into_iter().chain(queued.try_iter()).flatten());
        if !is_open || retry_at.is_none_or(|at| at <= Instant::now()) {
            retry_at = log.store(&mut waiting).map(|delay| Instant::now() + delay);
        }
        if !is_open && (retry_at.is_some() || waiting.is_empty()) {
            return log.close();
        }
        let compacts = retry_at.is_none() && log.wants_compaction() && compact_from <= Instant::now();
        if compacts && let Err(reason) = log.compact() {
            log::warn!("{name}: cannot compact the log to free disk space: {reason}; retrying");
            compact_from = Instant::now() + COMPACT_RETRY_DELAY;
        }
    }
}
