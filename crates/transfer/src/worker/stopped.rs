//! Uploads the partial outputs of a stopped run. The master accepts them if the job was cancelled.
//!
//! The upload has its own threads and connections, so it blocks neither the slot nor the next job's transfers.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::local::LocalObjects;
use mutirao_files::store::Folder;
use mutirao_files::worker::Checkout;
use mutirao_files::{RECONNECT_TIMEOUT, listing, stopped};
use mutirao_service::Workspace;

use super::{RunFiles, outputs, release_checkout};
use crate::HOUR;

/// How often the master is notified that an upload is pending.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A marker that is kept alive while a run may still upload files.
pub(super) struct UnsentMarker;

impl RunFiles {
    /// Uploads a stopped run's `folders`, as a `PUT` with `STOPPED`. `has_more` announces a further upload. Times out
    /// after a minute without progress, or an hour in total.
    fn put_stopped(
        &self,
        pool: &LinkPool,
        has_more: bool,
        folders: Vec<Folder>,
        mut local: &LocalObjects,
    ) -> io::Result<()> {
        let started = Instant::now();
        let progress_at = Cell::new(started);
        let progress = &|_| progress_at.set(Instant::now());
        let keepalive = &|| {
            if progress_at.get().elapsed() < RECONNECT_TIMEOUT && started.elapsed() < HOUR {
                Ok(())
            } else {
                Err(stopped())
            }
        };
        self.with_peer(|peer| {
            let template = LinkRequest { stopped: Some(has_more), ..peer.template.clone() };
            TransferPeer { pool, template, keepalive, progress, ..peer }.put(folders, &[], &mut local, &|_| {})
        })
    }
}

/// Periodically notifies the master that a stopping run has files to upload, so that clients wait for them.
pub(super) fn announce_pending_upload(run_files: Arc<RunFiles>, unsent: Weak<UnsentMarker>) {
    spawn_logged(move || {
        let pool = LinkPool::default();
        let mut due = Instant::now();
        while unsent.strong_count() > 0 {
            if due <= Instant::now() {
                run_files.put_stopped(&pool, true, Vec::new(), &LocalObjects::default())?;
                due = Instant::now() + REPORT_INTERVAL;
            }
            thread::sleep(REPORT_INTERVAL / 20);
        }
        run_files.put_stopped(&pool, false, Vec::new(), &LocalObjects::default())
    });
}

/// Uploads the files of a run whose processes have exited, and then releases its directory.
pub(super) fn deliver(
    run_files: Arc<RunFiles>,
    workspace: Arc<Workspace>,
    mut checkout: Checkout,
    unsent: Arc<UnsentMarker>,
) {
    spawn_logged(move || {
        // Limit pending guest uploads, so that a borrower cannot fill the disk by cancelling jobs and reading slowly.
        let quota = &run_files.shared.stopped_guest_quota;
        let needed = usize::from(run_files.is_guest());
        quota.try_update(Relaxed, Relaxed, |left| left.checked_sub(needed)).map_err(|_| stopped())?;
        let pool = LinkPool::default();
        // First send an empty upload, to check that the master wants the files. It wants them for a cancelled job, but
        // not for a preempted one, for which hashing them would be wasted.
        let sent = run_files.put_stopped(&pool, true, Vec::new(), &LocalObjects::default()).and_then(|()| {
            // These files would be kept without a warning that they may be wrong.
            if workspace.has_unreported_denial.load(Relaxed) {
                return Ok(());
            }
            let mut outputs = outputs::collect_from_stopped(&run_files, &workspace, &mut checkout)?;
            let roots = vec![listing::write(&outputs.tree, &mut outputs.local.listings)];
            let folders =
                if outputs.tree.is_empty() { Vec::new() } else { vec![Folder { roots, ..Folder::default() }] };
            run_files.put_stopped(&pool, true, folders, &outputs.local)
        });
        drop(unsent);
        quota.fetch_add(needed, Relaxed);
        sent.and(release_checkout(&run_files, checkout))
    });
}

fn spawn_logged(work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    let report = |error: io::Error| log::debug!(target: crate::LOG, "cannot save the files of a stopped job: {error}");
    thread::Builder::new().name("files".into()).spawn(move || work().unwrap_or_else(report)).map_or_else(report, drop);
}
