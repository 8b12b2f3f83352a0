//! Caches a run's large outputs on its worker, because the next pipeline stage may run there too.
//!
//! A background thread copies the outputs after their upload, so the job does not wait. They are verified like
//! downloads, and a file that has changed or does not fit is skipped.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mutirao_files::local::{LocalObjects, ObjectOrigin};
use mutirao_files::store::{AccessScope, ObjectStore};
use mutirao_files::{LARGE_BYTES, Object};

use super::RunFiles;

/// Together, these two limits bound the number of open files.
const MAX_THREADS: usize = 8;
const MAX_FILES: usize = 16;

/// A loopback connection slower than this many bytes per second is probably a tunnel to another machine.
const LOCAL_RATE: u64 = 20 << 20;

/// Caches the large outputs in the background. `took` is how long their delivery took.
pub(super) fn cache_outputs(run_files: &RunFiles, outputs: &LocalObjects, took: Duration) {
    let mut large = Vec::from_iter(outputs.files.iter().filter(|(object, _)| object.size >= LARGE_BYTES));
    let bytes: u64 = large.iter().map(|(object, _)| object.size).sum();
    // Do not cache if the master is on this machine: making the copy would cost as much as fetching the file later.
    let is_at_master = run_files.master.is_loopback() && took.as_secs() <= bytes / LOCAL_RATE;
    if large.is_empty() || is_at_master || run_files.is_guest() {
        return;
    }
    large.sort_by_key(|(object, _)| u64::MAX - object.size);
    let store = &run_files.shared.store;
    // One job must not evict the whole cache or use up the disk space that the next job needs.
    let mut free = (store.max_cache_bytes.load(Relaxed) / 2).min(store.free_bytes() / (2 * MAX_THREADS as u64));
    // Open the files now, so that they stay readable after the run's directory is deleted.
    let open = |(object, origin): (&Object, &ObjectOrigin)| {
        let ObjectOrigin::Path(path, _) = origin else { return None };
        free = free.checked_sub(object.size)?;
        Some((*object, File::open(path).ok()?))
    };
    let files = Vec::from_iter(large.into_iter().filter_map(open).take(MAX_FILES));
    let shared = Arc::clone(&run_files.shared);
    let scope = run_files.scope;
    let work = move || {
        if shared.caching.fetch_add(1, Relaxed) < MAX_THREADS {
            let _: io::Result<()> = copy(&shared.store, scope, files);
        }
        shared.caching.fetch_sub(1, Relaxed);
    };
    let _: io::Result<_> = std::thread::Builder::new().name("cache".to_owned()).spawn(work);
}

fn copy(store: &ObjectStore, scope: AccessScope, files: Vec<(Object, File)>) -> io::Result<()> {
    // Claim all objects first, so that a job that needs one waits for this copy instead of downloading it.
    let claims = Vec::from_iter(files.iter().map(|(object, _)| store.claim(scope, &mut vec![*object], u64::MAX)));
    for ((object, mut file), claim) in files.into_iter().zip(claims) {
        let claim = claim?;
        if !claim.objects.is_empty() {
            let mut writer = store.writer(scope, &store.pin()?);
            writer.receive(object, 0, &mut file)?;
            writer.flush()?;
        }
    }
    if store.cache_headroom()?.is_none() { store.trim(0) } else { Ok(()) }
}
