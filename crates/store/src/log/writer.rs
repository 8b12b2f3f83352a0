//! The thread that writes a log, and the queue from the event loop to it. The loop never waits for the disk.

use std::collections::VecDeque;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded, unbounded};

/// How long a node that ends waits for the disk. Together with the goodbyes to peers, ending takes less than a second.
const FLUSH_WITHIN: Duration = Duration::from_millis(500);

/// Pause after a failed compaction, so that it does not compete with commits for a full disk.
const COMPACT_AGAIN: Duration = Duration::from_secs(10);

/// Pause before [`write_until_closed`] retries a failed write.
const WRITE_AGAIN: Duration = Duration::from_secs(10);

/// A log, as its thread sees it.
pub(crate) trait Storing<T, W> {
    /// Stores the first few of `waiting` as one batch, and reports the result. Called again if it leaves some.
    ///
    /// Returns a pause if the disk reported an error and this must be repeated. It is called then even if nothing
    /// waits.
    fn store(&mut self, waiting: &mut VecDeque<(T, W)>) -> Option<Duration>;

    /// Whether [`Storing::compact`] may have something to do.
    fn wants_compaction(&self) -> bool;

    /// Takes one step of the compaction. An error does not affect what is stored.
    fn compact(&mut self) -> Result<(), String>;

    /// Marks the last batch as synced, at the orderly end.
    fn close(&mut self);
}

/// The event loop's end of the queue to a thread that stores writes of type `W`, numbered by tickets of type `T`.
///
/// Dropping it stores and syncs what is queued, waiting at most half a second.
#[derive(Debug)]
pub struct LogWriter<T, W> {
    /// Writes that were pushed since the last flush.
    collected: Vec<(T, W)>,
    thread: WritingThread<Vec<(T, W)>>,
}

impl<T: Send + 'static, W: Send + 'static> LogWriter<T, W> {
    /// Starts the thread for this log.
    pub(crate) fn start(name: &'static str, log: impl Storing<T, W> + Send + 'static) -> io::Result<LogWriter<T, W>> {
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
        let thread = WritingThread::start(name, name, queue, move || body(queued))?;
        Ok(LogWriter { collected: Vec::new(), thread })
    }
}

impl<T, W> LogWriter<T, W> {
    /// Adds one write. It is not stored before [`LogWriter::flush`].
    pub fn push(&mut self, ticket: T, write: W) {
        self.collected.push((ticket, write));
    }

    /// Hands over all pushed writes without waiting. The event loop calls this once per iteration. Does nothing if
    /// there are none.
    pub fn flush(&mut self) {
        if self.collected.is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.collected);
        // Sending fails only if the thread has crashed: it ends normally only after the sender is dropped.
        if let Err(refused) = self.thread.queue().send(batch) {
            let name = self.thread.name;
            let lost = refused.0.len();
            log::error!("{name}: the thread that writes to disk has crashed; {lost} writes are lost");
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

/// A thread that writes to disk until its queue is closed. Dropping this closes the queue, and waits for the end of
/// the thread, at most half a second.
#[derive(Debug)]
pub(crate) struct WritingThread<M> {
    /// How log messages call it.
    name: &'static str,
    /// `None` tells the thread to end.
    queue: Option<Sender<M>>,
    ended: Receiver<()>,
}

impl<M> WritingThread<M> {
    /// Starts a thread. `body` must return when `queue` is closed and empty, and not before.
    pub(crate) fn start(
        thread: &str,
        name: &'static str,
        queue: Sender<M>,
        body: impl FnOnce() + Send + 'static,
    ) -> io::Result<WritingThread<M>> {
        let (end, ended) = bounded(0);
        let run = move || {
            body();
            // Wakes whoever drops the `WritingThread`.
            drop(end);
        };
        thread::Builder::new().name(thread.to_owned()).spawn(run)?;
        Ok(WritingThread { name, queue: Some(queue), ended })
    }

    /// The sending end of the queue.
    pub(crate) fn queue(&self) -> &Sender<M> {
        self.queue.as_ref().expect("only dropping closes the queue")
    }
}

impl<M> Drop for WritingThread<M> {
    fn drop(&mut self) {
        self.queue = None;
        if self.ended.recv_timeout(FLUSH_WITHIN) == Err(RecvTimeoutError::Timeout) {
            let name = self.name;
            let limit = FLUSH_WITHIN.as_millis();
            log::warn!("{name}: the disk did not finish within {limit} ms; ending without waiting for it");
        }
    }
}

/// Calls `write` with each message until the queue is closed and empty, and without one to retry after a failure. Of
/// consecutive failures only the first is reported, and then the recovery.
pub(crate) fn write_until_closed<M>(
    queued: &Receiver<M>,
    mut write: impl FnMut(Option<M>) -> io::Result<()>,
    report: impl Fn(io::Result<()>),
) {
    let mut failing = false;
    let mut closed = false;
    while !closed {
        let received = queued.recv_timeout(if failing { WRITE_AGAIN } else { Duration::MAX });
        closed = matches!(received, Err(RecvTimeoutError::Disconnected));
        let result = write(received.ok());
        if std::mem::replace(&mut failing, result.is_err()) != failing {
            report(result);
        }
    }
}

/// Runs until the queue is closed and everything in it is stored, or the disk reports an error.
fn run<T, W>(name: &str, mut log: impl Storing<T, W>, queued: &Receiver<Vec<(T, W)>>) {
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
            retry_at = log.store(&mut waiting).map(|pause| Instant::now() + pause);
        }
        if !is_open && (retry_at.is_some() || waiting.is_empty()) {
            return log.close();
        }
        let compacts = retry_at.is_none() && log.wants_compaction() && compact_from <= Instant::now();
        if compacts && let Err(reason) = log.compact() {
            log::warn!("{name}: cannot compact the log: {reason}; retrying");
            compact_from = Instant::now() + COMPACT_AGAIN;
        }
    }
}
