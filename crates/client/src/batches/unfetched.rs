//! Finds the files of which a master has the only copy, so that no command deletes them unasked.
//!
//! A job's files are *unfetched* until one command has saved them all, whoever ran it and wherever. Results that an
//! update has displaced do not count, because their user has replaced them.

use std::io::ErrorKind;

use mutirao_wire::batch::{BatchJob, BatchQuery};
use mutirao_wire::{Address, BatchName};

use super::{BatchSummary, MasterBatches};
use crate::ask::AskError;
use crate::engine::saving::FileLinkPools;

/// How many lists of outputs a [`Thoroughness::Quick`] search reads for one batch.
const QUICK_LISTS: usize = 20;

/// What to do about jobs whose results do not say whether they have written files, such as failed ones. Each needs a
/// request of its own.
#[derive(Clone, Copy, PartialEq)]
pub enum Thoroughness {
    /// Look at the first few. This is enough for a listing.
    Quick,
    Exact,
}

impl BatchSummary {
    /// Whether a job of this batch has unfetched files.
    pub fn has_unfetched_files(&self, name: &BatchName, thoroughness: Thoroughness) -> Result<bool, AskError> {
        let is_holder = |answer: &&MasterBatches| answer.batches.iter().any(|batch| batch.name == *name);
        // Of the masters with a replicated job, only the one that has served its files knows that they are saved.
        let only_unsaved = self.holders().filter(is_holder).count() == 1;
        let jobs = self.jobs(&BatchQuery { only_unsaved, ..BatchQuery::first_page(name) })?;
        Ok(self.any_unfetched(&jobs, thoroughness))
    }

    /// The batches that have unfetched files.
    pub fn batches_with_unfetched_files(&self, thoroughness: Thoroughness) -> Vec<BatchName> {
        let names = self.merged().into_iter().map(|(batch, _)| batch.name);
        names.filter(|name| self.has_unfetched_files(name, thoroughness).unwrap_or(true)).collect()
    }

    /// Whether the batch has a job that is unfinished, or whose result or files nobody has got.
    pub(crate) fn has_uncollected_jobs(&self, name: &BatchName) -> Result<bool, AskError> {
        let jobs = self.jobs(&BatchQuery::first_page(name))?;
        let is_open = jobs.iter().any(|(_, job)| !job.status.is_ended() || job.is_unread);
        Ok(is_open || self.any_unfetched(&jobs, Thoroughness::Exact))
    }

    fn any_unfetched(&self, jobs: &[(&Address, BatchJob)], thoroughness: Thoroughness) -> bool {
        let mut links = FileLinkPools::default();
        let has_files = |(master, job): &(&Address, BatchJob)| {
            let contents = links.outputs_of(&self.connection.pinned_to(master), &job.job_id, None).own_contents();
            contents.map_or_else(|error| error.kind() != ErrorKind::NotFound, |contents| !contents.is_empty())
        };
        let limit = if thoroughness == Thoroughness::Quick { QUICK_LISTS } else { usize::MAX };
        jobs.iter().any(|(_, job)| job.has_unsaved && !job.is_lost)
            || jobs.iter().filter(|(_, job)| job.may_have_unsaved).take(limit).any(has_files)
    }
}
