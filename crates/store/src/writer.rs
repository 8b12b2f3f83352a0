//! The thread that writes `dialects.json`, so that the event loop never waits for a disk.

use std::path::Path;

use crossbeam_channel::{Receiver, TryRecvError, TrySendError, bounded};
use mutirao_wire::DialectMemory;

use super::dialects::{self, Snapshot};
use super::log::writer::{WritingThread, write_until_closed};
use super::state_dir::io_error;
use super::{StateDir, StateError};

/// Writes `dialects.json` on its own thread.
///
/// Dropping the writer stores the last snapshot, waiting at most half a second.
#[derive(Debug)]
pub struct Writer {
    waiting: Receiver<Snapshot>,
    /// Its queue holds one snapshot; a newer one replaces it.
    thread: WritingThread<Snapshot>,
    /// Unlocked when the thread has ended.
    _dir: Option<StateDir>,
}

impl Writer {
    /// Starts the thread for this directory, which must stay locked while the writer exists.
    pub fn start(dir: &StateDir) -> Result<Writer, StateError> {
        let (newest, waiting) = bounded(1);
        let (place, snapshots) = (dir.dir(), waiting.clone());
        let body = move || write_all(&snapshots, |snapshot| dialects::write(&place, snapshot), &place.path);
        let thread =
            WritingThread::start("store", "state", newest, body).map_err(io_error("start a thread for", dir.path()))?;
        Ok(Writer { waiting, thread, _dir: None })
    }

    /// Keeps the directory locked until the writer is dropped.
    #[doc(hidden)]
    pub fn hold(mut self, dir: StateDir) -> Writer {
        self._dir = Some(dir);
        self
    }

    /// Queues the dialects of all peers for writing. Returns at once. Of several calls in a row, only the last is
    /// certain to be written.
    pub fn save_dialects(&self, memory: &DialectMemory) {
        let mut snapshot = dialects::snapshot(memory);
        while let Err(TrySendError::Full(refused)) = self.thread.queue().try_send(snapshot) {
            snapshot = refused;
            // Remove the older snapshot, unless the thread has just taken it.
            let _: Result<Snapshot, TryRecvError> = self.waiting.try_recv();
        }
    }

    /// Writes what is queued and ends the thread, waiting at most half a second. Dropping does the same.
    pub fn finish(self) {}
}

/// Writes each snapshot, retrying after failures, until the channel is closed and empty.
fn write_all(snapshots: &Receiver<Snapshot>, mut write: impl FnMut(&Snapshot) -> std::io::Result<()>, path: &Path) {
    let file = path.join(dialects::DIALECTS);
    let mut failed = None;
    let write = |newer: Option<Snapshot>| match newer.or(failed.take()) {
        Some(snapshot) => write(&snapshot).inspect_err(|_| failed = Some(snapshot)),
        None => Ok(()),
    };
    write_until_closed(snapshots, write, |result| match result {
        Ok(()) => log::info!("state: writing {} works again", file.display()),
        Err(error) => log::warn!("state: cannot write {}: {error}; retrying", file.display()),
    });
}

#[cfg(test)]
mod tests {
    use std::io;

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
        let write = |snapshot: &Snapshot| {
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
