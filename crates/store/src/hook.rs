//! Persists in `hook.json` what a master's event hook must remember across a restart: the machines that it expects, the
//! problems that it has reported, and the batches whose end it has not.
//!
//! The file never holds the command, and is not part of backups. One that cannot be used counts as empty.

use std::{fs, io};

use mutirao_wire::ServerId;
use serde::{Deserialize, Serialize};

use super::DataDir;
use super::json_file::{self, LoadError};
use super::writer::SnapshotWriter;

pub(super) const FILE: &str = "hook.json";

/// The kinds of things that a hook reports on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Topic {
    Master,
    Worker,
    Disk,
    Batch,
    /// All GPUs of one worker.
    Gpus,
}

/// One thing that a hook watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSubject {
    pub topic: Topic,
    /// The id of the node, or the name of the batch.
    pub id: String,
    pub name: String,
    /// Whether the last report about it was a problem.
    pub has_problem: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct HookFile {
    /// The id of the master, which changes with `--fresh`.
    master: String,
    subjects: Vec<StoredSubject>,
}

/// Writes the file on its own thread.
#[derive(Debug)]
pub struct HookStore {
    master: String,
    writer: SnapshotWriter<HookFile>,
}

impl HookStore {
    /// Opens the store, and returns what this master has saved. Fails if the thread cannot be started.
    pub fn open(dir: &DataDir, master: &ServerId) -> io::Result<(HookStore, Vec<StoredSubject>)> {
        let master = master.to_string();
        let stored = json_file::load::<HookFile>(dir, FILE).unwrap_or_else(|error| {
            if !matches!(error, LoadError::OtherFormat(_)) {
                log::warn!("{}: {error}; --on-event may miss or repeat an event", dir.join(FILE).display());
            }
            None
        });
        let own = stored.filter(|file| file.master == master);
        let writer = SnapshotWriter::start(dir.clone(), FILE, |dir, file| json_file::save(dir, FILE, file))?;
        Ok((HookStore { master, writer }, own.map(|file| file.subjects).unwrap_or_default()))
    }

    /// Queues the subjects for writing without blocking. A failed write is logged and retried.
    pub fn save(&self, subjects: Vec<StoredSubject>) {
        self.writer.save(HookFile { master: self.master.clone(), subjects });
    }

    /// Removes the file of a master that no longer has a hook, so that a later hook gets no stale events.
    pub fn remove(dir: &DataDir) {
        // There usually is none.
        let _: io::Result<()> = fs::remove_file(dir.join(FILE));
    }
}
