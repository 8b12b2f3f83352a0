//! Finds the OK jobs whose outputs are no longer in the store, and tells the core. Everything blocks.
//!
//! All jobs are looked at once after the start, and then only when the store has lost something.

use std::io::{self, ErrorKind};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use mutirao_core::{CoreInput, FileNews};
use mutirao_files::attached::has_written;
use mutirao_wire::files::{RESULT_IN_FILE, folder_of};
use mutirao_wire::{Attempt, Json};

use super::Shared;
use super::folders::{Held, Place};

/// How many jobs the event loop hands over at a time.
const AT_ONCE: usize = 2000;

/// A store is not listed again for this long for each thousand of its files, which is about 20 times what that takes.
const REST: Duration = Duration::from_millis(200);

/// The last search.
pub(super) struct Search {
    losses: u64,
    rests_until: Instant,
}

impl Shared {
    /// Returns when the core knows of all losses.
    pub(super) fn find_lost(&self) -> io::Result<()> {
        let mut last = self.last_search.lock().unwrap_or_else(PoisonError::into_inner);
        if last.as_ref().is_some_and(|last| Instant::now() < last.rests_until) {
            return Ok(());
        }
        let (files, losses) = self.store.take_stock()?;
        if last.as_ref().is_none_or(|last| last.losses != losses) {
            // What was laid out for successors may be gone too.
            self.forget_older_than(Duration::ZERO);
            self.check_all_jobs()?;
        }
        *last = Some(Search { losses, rests_until: Instant::now() + REST * (files / 1000) as u32 });
        Ok(())
    }

    fn check_all_jobs(&self) -> io::Result<()> {
        let mut after = None;
        loop {
            let jobs = self.post.ask_transfers(move |transfers| {
                Vec::from_iter(transfers.core.view().jobs_with_outputs(after, transfers.scheduler.now).take(AT_ONCE))
            })?;
            if jobs.is_empty() {
                return Ok(());
            }
            for (number, set, job) in jobs {
                after = Some(number);
                if self.is_lost(&Place { set: set.to_string(), folder: folder_of(&job), result: job.result })? {
                    let attempt = Box::new(Attempt { job_id: job.job_id, attempt: job.attempt });
                    self.post
                        .ask_transfers(|transfers| transfers.tell_core(CoreInput::Files(attempt, FileNews::Lost)))?;
                }
            }
        }
    }

    /// Whether any output of an OK job is missing. If the record of its folder is gone, only its result can tell.
    pub(super) fn is_lost(&self, place: &Place) -> io::Result<bool> {
        let promises_files = |result: &Json| {
            has_written(result)
                || result.as_str() == RESULT_IN_FILE
                || result.value()["STDOUT_LEFT_OUT"].as_u64() > Some(0)
        };
        let Some(roots) = self.store.roots(&place.set, &place.folder)? else {
            let is_expected = place.result.as_ref().is_some_and(promises_files);
            return Ok(is_expected && matches!(self.held(place), Ok(Held::Plain(listing)) if listing.files.is_empty()));
        };
        match self.store.survey(&roots).and_then(|survey| self.store.check_presence(&Vec::from_iter(survey.seen))) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => Ok(true),
            checked => checked.map(|()| false),
        }
    }
}
