//! Offers the files of a stopped run to its master, which takes them if the job was cancelled.
//!
//! This uses its own threads and links, so neither the slot nor the transfers of the next job wait for it.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use mutirao_files::link::{Peer, Pool, Request};
use mutirao_files::local::Local;
use mutirao_files::store::Folder;
use mutirao_files::worker::Checkout;
use mutirao_files::{AWAY, listing, stopped};
use mutirao_service::Workspace;

use super::{Supply, outputs, put_away};
use crate::files::HOUR;

/// How often the master is told that files will follow.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// Exists for as long as a run may still send files.
pub(super) struct Unsent;

impl Supply {
    /// Sends a `PUT` with `STOPPED`. It gives up after a minute without progress, and after an hour in any case.
    fn put_stopped(&self, pool: &Pool, has_more: bool, folders: Vec<Folder>, mut local: &Local) -> io::Result<()> {
        let begun = Instant::now();
        let moved = Cell::new(begun);
        let progress = &|_| moved.set(Instant::now());
        let pulse = &|| if moved.get().elapsed() < AWAY && begun.elapsed() < HOUR { Ok(()) } else { Err(stopped()) };
        self.with_peer(|peer| {
            let about = Request { stopped: Some(has_more), ..peer.about.clone() };
            Peer { pool, about, pulse, progress, ..peer }.put(folders, &[], &mut local, &|_| {})
        })
    }
}

/// Keeps clients waiting for the files of a run that is being stopped.
pub(super) fn announce(supply: Arc<Supply>, unsent: Weak<Unsent>) {
    spawn_logged(move || {
        let pool = Pool::default();
        let mut due = Instant::now();
        while unsent.strong_count() > 0 {
            if due <= Instant::now() {
                supply.put_stopped(&pool, true, Vec::new(), &Local::default())?;
                due = Instant::now() + REPORT_EVERY;
            }
            thread::sleep(REPORT_EVERY / 20);
        }
        supply.put_stopped(&pool, false, Vec::new(), &Local::default())
    });
}

/// Uploads the files of a run whose processes have ended, and then gives up its directory.
pub(super) fn deliver(supply: Arc<Supply>, workspace: Arc<Workspace>, mut checkout: Checkout, unsent: Arc<Unsent>) {
    spawn_logged(move || {
        // A borrower that cancels jobs and reads slowly must not fill this disk.
        let room = &supply.shared.room_for_stopped;
        let needed = usize::from(supply.is_guest());
        room.fetch_update(Relaxed, Relaxed, |left| left.checked_sub(needed)).map_err(|_| stopped())?;
        let pool = Pool::default();
        // Asking first saves hashing the files of a job that was only recalled.
        let sent = supply.put_stopped(&pool, true, Vec::new(), &Local::default()).and_then(|()| {
            let mut outputs = outputs::of_stopped(&supply, &workspace, &mut checkout)?;
            let roots = vec![listing::write(&outputs.tree, &mut outputs.local.listings)];
            let folders =
                if outputs.tree.is_empty() { Vec::new() } else { vec![Folder { roots, ..Folder::default() }] };
            supply.put_stopped(&pool, true, folders, &outputs.local)
        });
        drop(unsent);
        room.fetch_add(needed, Relaxed);
        sent.and(put_away(&supply, checkout))
    });
}

fn spawn_logged(work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    let report = |error: io::Error| log::debug!(target: crate::LOG, "the files of a stopped job are not kept: {error}");
    thread::Builder::new().name("files".into()).spawn(move || work().unwrap_or_else(report)).map_or_else(report, drop);
}
