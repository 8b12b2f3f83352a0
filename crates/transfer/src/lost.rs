//! Finds successful jobs whose outputs are no longer in the store, and reports them to the core. All functions here
//! block.
//!
//! All jobs are checked once after the start, and then only when the store has lost something.

use std::io::{self, ErrorKind};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use mutirao_core::FileEvent;
use mutirao_files::attached::has_output_files;
use mutirao_wire::files::{RESULT_IN_FILE, folder_of};
use mutirao_wire::{Attempt, Json};

use crate::SharedFiles;
use crate::folders::{FolderRef, StoredFolder};

/// The number of jobs fetched from the event loop at a time.
const PAGE_SIZE: usize = 2000;

/// The minimum time between two listings of the store, per thousand files. It is about 20 times the cost of a listing.
const COOLDOWN_PER_1000_FILES: Duration = Duration::from_millis(200);

/// The result of the last search for lost outputs.
pub(crate) struct LostOutputSearch {
    losses: u64,
    next_at: Instant,
}

impl SharedFiles {
    /// Searches for lost outputs, unless that was done very recently. Blocks until the core has been told of each loss.
    pub(crate) fn find_lost(&self) -> io::Result<()> {
        let mut last = self.last_search.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_some_and(|last| Instant::now() < last.next_at) {
            return Ok(());
        }
        let (files, losses) = self.store.reconcile_with_disk()?;
        if last.as_ref().is_none_or(|last| last.losses != losses) {
            // Drop the cached trees of dependency outputs, which may refer to lost objects too.
            self.forget_older_than(Duration::ZERO);
            self.check_all_jobs()?;
        }
        *last = Some(LostOutputSearch {
            losses,
            next_at: Instant::now() + COOLDOWN_PER_1000_FILES * (files / 1000) as u32,
        });
        Ok(())
    }

    fn check_all_jobs(&self) -> io::Result<()> {
        let mut after = None;
        loop {
            let jobs = self.mailbox.query(move |transfers| {
                Vec::from_iter(transfers.host.view().jobs_with_outputs(after, transfers.now).take(PAGE_SIZE))
            })?;
            if jobs.is_empty() {
                return Ok(());
            }
            for (number, set, job) in jobs {
                after = Some(number);
                if self.is_lost(&FolderRef { set: set.to_string(), folder: folder_of(&job), result: job.result })? {
                    let attempt = Attempt { job_id: job.job_id, attempt: job.attempt };
                    self.mailbox.query(|transfers| transfers.notify_file_event(attempt, FileEvent::Lost))?;
                }
            }
        }
    }

    /// Whether any output of a successful job is missing. If the store has no record of the output folder, the outputs
    /// count as lost only if the job's result says that there were some.
    pub(crate) fn is_lost(&self, location: &FolderRef) -> io::Result<bool> {
        let promises_files = |result: &Json| {
            has_output_files(result)
                || result.as_str() == RESULT_IN_FILE
                || result.value()["STDOUT_LEFT_OUT"].as_u64() > Some(0)
        };
        let Some(roots) = self.store.roots(&location.set, &location.folder)? else {
            let is_expected = location.result.as_ref().is_some_and(promises_files);
            return Ok(is_expected
                && matches!(self.stored_folder(location), Ok(StoredFolder::Plain(listing)) if listing.files.is_empty()));
        };
        match self
            .store
            .reachable_objects(&roots)
            .and_then(|reachable| self.store.check_presence(&Vec::from_iter(reachable.seen)))
        {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(true),
            checked => checked.map(|()| false),
        }
    }
}
