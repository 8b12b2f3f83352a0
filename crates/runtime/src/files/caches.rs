//! Makes room on a full disk by deleting what a worker only keeps for later jobs.
//!
//! `node up` runs a master and a worker as two processes, with their states in `master/*` and `worker/*`. Such a master
//! asks for room with a file in the worker's state, which the worker deletes when it has done what it can.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;
use std::{fs, io, thread};

use mutirao_store::files::{DATASETS, SETUPS};

use super::Shared;

/// That file. It has the number of bytes that should be free.
const REQUEST: &str = "room-wanted";
const POLL_EVERY: Duration = Duration::from_secs(1);

/// A master does not wait for a request that is older than this, because its worker may not be running.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

/// Asks the worker beside the master with this `state` for room, if it has caches, and waits for it.
pub(super) fn ask_worker(state: &Path, bytes: u64) {
    let Some(masters) = state.parent().filter(|dir| dir.ends_with("master")) else { return };
    for worker in fs::read_dir(masters.with_file_name("worker")).into_iter().flatten().flatten() {
        let has = |cache| fs::read_dir(worker.path().join(cache)).is_ok_and(|mut all| all.next().is_some());
        let request = worker.path().join(REQUEST);
        let age = || Some(request.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_else(|ahead| ahead.duration()));
        if (has(SETUPS) || has(DATASETS)) && age().is_none() {
            // On a disk without a single free block the file stays empty, which asks for any room.
            let _: io::Result<()> = fs::write(&request, bytes.to_string());
        }
        while age().is_some_and(|age| age < ANSWER_WITHIN) {
            thread::sleep(POLL_EVERY / 10);
        }
    }
}

/// Answers such requests for the worker with this `state`, until it ends.
pub(super) fn serve_master(state: PathBuf, shared: Weak<Shared>) {
    if !state.parent().is_some_and(|dir| dir.ends_with("worker")) {
        return;
    }
    let serve = move || {
        while shared.strong_count() > 0 {
            if let (Ok(text), Some(shared)) = (fs::read_to_string(state.join(REQUEST)), shared.upgrade()) {
                // The master reports a disk that stays full.
                let _: io::Result<()> = shared.store.make_room(text.parse().unwrap_or(1));
                let _: io::Result<()> = fs::remove_file(state.join(REQUEST));
            }
            thread::sleep(POLL_EVERY);
        }
    };
    if let Err(error) = thread::Builder::new().name("caches".into()).spawn(serve) {
        log::warn!(target: crate::LOG, "this worker cannot make room for its master: {error}");
    }
}

/// Lets the caches of a worker, which share one disk, make room for each other.
#[derive(Debug)]
pub(super) struct Caches(AssertUnwindSafe<Weak<Shared>>);

impl Caches {
    pub(super) fn of(shared: &Weak<Shared>) -> Caches {
        Caches(AssertUnwindSafe(Weak::clone(shared)))
    }

    /// Deletes what no job uses until `bytes` are free. Setups go last, because they take longest to make again.
    pub(super) fn reclaim(&self, bytes: u64) {
        let Some(shared) = self.0.upgrade() else { return };
        shared.spares.trim(0);
        // Without any room, it is not known how much is lacking. The caller reports a disk that stays full.
        let room = shared.store.room();
        let _: io::Result<()> = shared.datasets.trim(if room == 0 { u64::MAX } else { bytes.saturating_sub(room) });
        shared.setups.make_room(bytes);
    }
}

impl mutirao_service::setup::Disk for Caches {
    fn room(&self) -> u64 {
        self.0.upgrade().map_or(u64::MAX, |shared| shared.store.room())
    }

    fn clear_other_caches(&self) {
        // No disk has that much room, so this fails after it has deleted all that it can.
        let _: Option<io::Result<()>> = self.0.upgrade().map(|shared| shared.store.make_room(u64::MAX));
    }
}
