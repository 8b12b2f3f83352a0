//! The threads that write small files, such as `dialects.json`, so that the event loop never waits for a disk.

use std::io;
use std::path::Path;

use crossbeam_channel::{Receiver, TryRecvError, TrySendError, bounded};
use mutirao_wire::DialectMemory;

use super::dialects::{self, DialectSnapshot};
use super::log::writer::{WriterThread, write_until_closed};
use super::state_dir::io_error;
use super::{DataDir, StateDir, StateError};

/// Writes `dialects.json` on its own thread.
///
/// Dropping the writer stores the last snapshot, waiting at most half a second.
#[derive(Debug)]
pub struct Writer {
    dialects: SnapshotWriter<DialectSnapshot>,
    /// Keeps the directory locked until the thread has exited.
    _dir: Option<StateDir>,
}

impl Writer {
    /// Starts the thread for this directory, which must stay locked while the writer exists.
    pub fn start(dir: &StateDir) -> Result<Writer, StateError> {
        let started = SnapshotWriter::start(dir.dir(), dialects::DIALECTS, dialects::write);
        Ok(Writer { dialects: started.map_err(io_error("start a thread for", dir.path()))?, _dir: None })
    }

    /// Keeps the directory locked until the writer is dropped.
    pub fn hold(mut self, dir: StateDir) -> Writer {
        self._dir = Some(dir);
        self
    }

    /// Queues the dialects of all peers for writing, without blocking. If calls come in quick succession, only the last
    /// is guaranteed to be written.
    pub fn save_dialects(&self, memory: &DialectMemory) {
        self.dialects.save(dialects::snapshot(memory));
    }

    /// Writes what is queued and ends the thread, waiting at most half a second. Dropping does the same.
    pub fn finish(self) {}
}

/// Replaces a file in the directory with a snapshot.
type WriteFn<T> = fn(&DataDir, &T) -> io::Result<()>;

/// A thread that writes the newest content of one small file. Dropping it writes what is queued, waiting at most half a
/// second.
#[derive(Debug)]
pub(super) struct SnapshotWriter<T> {
    waiting: Receiver<T>,
    /// The writing thread. Its queue holds one snapshot, which a newer one replaces.
    thread: WriterThread<T>,
}

impl<T: Send + 'static> SnapshotWriter<T> {
    /// Starts the thread. `name` is the file that `write` replaces.
    pub(super) fn start(dir: DataDir, name: &str, write: WriteFn<T>) -> io::Result<SnapshotWriter<T>> {
        let (newest, waiting) = bounded(1);
        let file = dir.join(name);
        let snapshots = waiting.clone();
        let body = move || write_all(&snapshots, |snapshot| write(&dir, snapshot), &file);
        Ok(SnapshotWriter { waiting, thread: WriterThread::start("store", "state", newest, body)? })
    }

    /// Like [`SnapshotWriter::save`], but starts the thread if `writer` has none. If that fails, the snapshot is
    /// dropped with a warning, and the next call tries again.
    pub(super) fn save_lazily(writer: &mut Option<Self>, dir: &DataDir, name: &str, write: WriteFn<T>, snapshot: T) {
        match writer.take().map_or_else(|| SnapshotWriter::start(dir.clone(), name, write), Ok) {
            Ok(started) => writer.insert(started).save(snapshot),
            Err(error) => log::warn!("state: cannot start a thread to save {name}: {error}"),
        }
    }

    /// Queues a snapshot without blocking, replacing any snapshot that is still queued.
    pub(super) fn save(&self, mut snapshot: T) {
        while let Err(TrySendError::Full(refused)) = self.thread.queue().try_send(snapshot) {
            snapshot = refused;
            // Remove the older snapshot, unless the thread has just taken it.
            let _: Result<T, TryRecvError> = self.waiting.try_recv();
        }
    }
}

/// Writes each snapshot, retrying after failures, until the channel is closed and empty.
fn write_all<T>(snapshots: &Receiver<T>, mut write: impl FnMut(&T) -> io::Result<()>, file: &Path) {
    let mut failed = None;
    let write = |newer: Option<T>| {
        let Some(snapshot) = newer.or(failed.take()) else { return Ok(()) };
        let written = write(&snapshot);
        if written.is_err() {
            failed = Some(snapshot);
        }
        written
    };
    write_until_closed(snapshots, write, |result| match result {
        Ok(()) => log::info!("state: writing {} works again", file.display()),
        Err(error) => log::warn!("state: cannot write {}: {error}; retrying", file.display()),
    });
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Address, Dialect};

    use super::*;

    fn memory(ports: std::ops::RangeInclusive<u16>) -> DialectMemory {
        let mut memory = DialectMemory::default();
        for port in ports {
            let address: Address = format!("127.0.0.1:{port}").parse().unwrap();
            memory.learn(&address, Dialect::Seed);
        }
        memory
    }

    #[test]
    fn the_last_of_many_saves_is_written_before_the_end() {
        let base = tempfile::tempdir().unwrap();
        let dir = StateDir::open(base.path(), "127.0.0.1:9101".parse().unwrap()).unwrap();
        let writer = Writer::start(&dir).unwrap();
        for last in 1..=200 {
            writer.save_dialects(&memory(1..=last));
        }
        writer.finish();
        assert_eq!(dir.dialects().known().count(), 200);
    }

    #[test]
    fn a_snapshot_that_could_not_be_written_is_written_at_the_end() {
        let (send, receive) = bounded(1);
        send.send(dialects::snapshot(&memory(1..=3))).unwrap();
        drop(send);
        let mut written = Vec::new();
        let mut attempts = 0;
        let write = |snapshot: &DialectSnapshot| {
            attempts += 1;
            if attempts == 1 {
                return Err(io::Error::other("no space"));
            }
            written.push(snapshot.len());
            Ok(())
        };
        write_all(&receive, write, Path::new("/nowhere"));
        assert_eq!(written, [3]);
    }
}
