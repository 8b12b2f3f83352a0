//! Measures a node's caches, and frees space on a full disk by deleting what a worker has cached for later jobs.
//!
//! `mutirao up` runs a master and a worker as two processes, with their states in `master/*` and `worker/*`. Such a
//! master requests space by writing a file into the worker's state, which the worker deletes when it has freed what it
//! can.

use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, io, thread};

use mutirao_store::files::{DATASETS, SETUPS};
use mutirao_wire::doctor::CacheSizes;

use crate::{SharedFiles, TransferState};

/// The file with which a master requests space. It contains the number of bytes that should be free.
const REQUEST_FILE: &str = "room-wanted";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a master waits for its worker to free space. The worker may not be running.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Asks the worker on the same machine to free space, if it has caches, and waits for it. `state` is the master's state
/// directory.
pub(crate) fn request_space(state: &Path, bytes: u64) {
    let Some(masters) = state.parent().filter(|dir| dir.ends_with("master")) else { return };
    for worker in fs::read_dir(masters.with_file_name("worker")).into_iter().flatten().flatten() {
        let has = |cache| fs::read_dir(worker.path().join(cache)).is_ok_and(|mut all| all.next().is_some());
        let request = worker.path().join(REQUEST_FILE);
        let age = || Some(request.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_else(|ahead| ahead.duration()));
        if (has(SETUPS) || has(DATASETS)) && age().is_none() {
            // On a completely full disk, the write fails and leaves the file empty. The worker takes that as a request
            // for any amount of free space.
            let _: io::Result<()> = fs::write(&request, bytes.to_string());
        }
        while age().is_some_and(|age| age < ANSWER_TIMEOUT) {
            thread::sleep(POLL_INTERVAL / 10);
        }
    }
}

/// Serves the master's requests for space, until the worker with this `state` exits.
pub(crate) fn serve_space_requests(state: PathBuf, shared: Weak<SharedFiles>) {
    if !state.parent().is_some_and(|dir| dir.ends_with("worker")) {
        return;
    }
    let serve = move || {
        while shared.strong_count() > 0 {
            if let (Ok(text), Some(shared)) = (fs::read_to_string(state.join(REQUEST_FILE)), shared.upgrade()) {
                // Errors are ignored: the master reports it if the disk is still full.
                let _: io::Result<()> = shared.store.ensure_space(text.parse().unwrap_or(1));
                let _: io::Result<()> = fs::remove_file(state.join(REQUEST_FILE));
            }
            thread::sleep(POLL_INTERVAL);
        }
    };
    if let Err(error) = thread::Builder::new().name("caches".into()).spawn(serve) {
        log::warn!(target: crate::LOG, "cannot start the thread that frees this worker's cache: {error}");
    }
}

/// Moves the setups of the worker with this `state` to `place`, and leaves a link, through which those that name their
/// old path keep working. Call it before the cache is used. After an error, the cache works in the state directory.
pub(crate) fn move_setups(state: &Path, place: &Path) -> io::Result<()> {
    let link = state.join(SETUPS);
    if fs::read_link(&link).is_ok_and(|target| target == place) {
        return mutirao_os::create_scratch_dir(place);
    }
    // Whatever is there belongs to a state that has been deleted.
    mutirao_os::remove_all(place)?;
    if link.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        fs::rename(&link, place)?;
    } else {
        mutirao_os::remove_all(&link)?;
        mutirao_os::create_scratch_dir(place)?;
    }
    #[cfg(unix)]
    std::os::unix::fs::symlink(place, link)?;
    Ok(())
}

/// Follows the sizes of a node's caches, without using the disk.
#[derive(Default)]
pub struct CacheMeter {
    shared: Weak<SharedFiles>,
    last: CacheSizes,
}

impl TransferState {
    pub fn cache_meter(&self) -> CacheMeter {
        CacheMeter { shared: Arc::downgrade(&self.shared), last: CacheSizes::default() }
    }
}

impl CacheMeter {
    /// Measures again, and returns whether [`CacheMeter::sizes`] has changed.
    pub fn has_changed(&mut self) -> bool {
        let Some(shared) = self.shared.upgrade() else { return false };
        let before = self.sizes();
        let rounded = |bytes: u64| bytes >> 20 << 20;
        self.last = CacheSizes {
            files: shared.store.bytes_if_known().map_or(self.last.files, rounded),
            datasets: rounded(shared.datasets.bytes.load(Relaxed)),
            setups: rounded(shared.setups.bytes.load(Relaxed)),
            limit: shared.store.max_cache_bytes.load(Relaxed),
        };
        self.sizes() != before
    }

    /// `None` while the caches are empty.
    pub fn sizes(&self) -> Option<CacheSizes> {
        let CacheSizes { files, datasets, setups, .. } = self.last;
        ([files, datasets, setups] != [0; 3]).then_some(self.last)
    }
}

/// Lets a worker's caches, which share one disk, reclaim space from each other.
#[derive(Debug)]
pub(crate) struct CacheReclaimer(AssertUnwindSafe<Weak<SharedFiles>>);

impl CacheReclaimer {
    pub(crate) fn new(shared: &Weak<SharedFiles>) -> CacheReclaimer {
        CacheReclaimer(AssertUnwindSafe(Weak::clone(shared)))
    }

    /// Evicts unused cache entries until `bytes` are free. Setups are evicted last, because they take longest to
    /// rebuild.
    pub(crate) fn reclaim(&self, bytes: u64) {
        let Some(shared) = self.0.upgrade() else { return };
        shared.spares.trim(0);
        // If there is no free space at all, the shortfall is unknown, so evict all unused datasets. Errors are ignored,
        // because the caller reports a disk that stays full.
        let free = shared.store.free_bytes();
        let _: io::Result<()> = shared.datasets.trim(if free == 0 { u64::MAX } else { bytes.saturating_sub(free) });
        shared.setups.free_space(bytes);
    }
}

impl mutirao_service::setup::CacheDisk for CacheReclaimer {
    fn free_bytes(&self) -> u64 {
        self.0.upgrade().map_or(u64::MAX, |shared| shared.store.free_bytes())
    }

    fn clear_other_caches(&self) {
        // Ask for more space than any disk has. The call deletes all that it can, and then fails as expected.
        let _: Option<io::Result<()>> = self.0.upgrade().map(|shared| shared.store.ensure_space(u64::MAX));
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn setups_leave_a_state_directory_with_a_space_and_are_still_found_there() {
        let top = tempfile::Builder::new().prefix("top").tempdir().unwrap();
        let state = top.path().join("Application Support/worker");
        fs::create_dir_all(state.join("setups/earlier")).unwrap();
        assert_eq!(mutirao_os::place_without_spaces(top.path()), None);
        let place = mutirao_os::place_without_spaces(&state).unwrap();
        assert!(!place.to_string_lossy().contains(' '));
        for _start in 0..2 {
            move_setups(&state, &place).unwrap();
            assert_eq!(state.join("setups/earlier").canonicalize().unwrap(), place.join("earlier"));
        }
        fs::remove_file(state.join(SETUPS)).unwrap();
        move_setups(&state, &place).unwrap();
        assert_eq!(fs::read_dir(state.join(SETUPS)).unwrap().count(), 0);
    }
}
