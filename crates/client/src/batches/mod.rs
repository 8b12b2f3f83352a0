//! Operations on whole batches, for the library and the command line. An incomplete batch is never presented as
//! complete.

mod comparison;
mod control;
mod open_marks;
mod owners;
mod reschedule;
mod summary;
mod unfetched;
mod update;
pub(crate) mod uses;
mod warnings;

pub(crate) use comparison::{BatchComparison, JobIdentity};
pub use comparison::{KeepPolicy, UpdateReport};
use mutirao_wire::batch::{BatchChange, BatchQuery, sort_by_position};
use mutirao_wire::{ErrorCode, JobCounts, JobId, JobOptions, ServiceName, Submit};
pub use open_marks::OpenBatches;
pub use owners::current_user;
pub use summary::{BatchSummary, MasterBatches, jobs_of};
pub use unfetched::Thoroughness;
pub(crate) use update::{BatchUpdate, discard_displaced};
pub use uses::BatchUses;
pub(crate) use warnings::UpdateWarnings;

use crate::engine::{self, BatchMode, BatchPlan, JobDraft};
use crate::{Client, Error};

/// The number of jobs of all statuses.
pub fn total(counts: &JobCounts) -> u64 {
    let JobCounts { delayed, queued, running, ok, nok, cancelled, buried } = *counts;
    [delayed, queued, running, ok, nok, cancelled, buried].into_iter().fold(0, u64::saturating_add)
}

/// The number of jobs that are waiting or running.
pub fn unfinished(counts: &JobCounts) -> u64 {
    counts.delayed.saturating_add(counts.queued).saturating_add(counts.running)
}

impl Client {
    /// Lists all jobs of a batch, finished or not, in input order.
    ///
    /// Fails with [`Error::Refused`] and `WRONG_STATE` if the list would be incomplete: the batch is still being
    /// submitted; results have expired, are lost or do not come from the current outputs of their dependencies; or a
    /// master with a part of it is unavailable. An unknown batch is `NOT_FOUND`.
    pub fn batch(&mut self, name: &ServiceName) -> Result<Vec<JobId>, Error> {
        let require_complete = |summary: BatchSummary| {
            let missing = Vec::from_iter(summary.merged().iter().flat_map(|(it, _)| it.gaps.describe(name.as_str())));
            if missing.is_empty() {
                Ok(summary)
            } else {
                Err(summary.refusal(ErrorCode::WrongState, missing.join("; ")))
            }
        };
        let summary = require_complete(self.batch_summary(name)?)?;
        if let Some(why) = summary.merged().iter().find_map(|(batch, _)| batch.why_outdated()) {
            return Err(summary.refusal(ErrorCode::WrongState, why));
        }
        summary.note(name).iter().for_each(|note| log::warn!("{note}"));
        let mut jobs = summary.jobs(&BatchQuery::first_page(name))?;
        // Jobs may have expired while they were listed.
        require_complete(self.batch_summary(name)?)?;
        sort_by_position(&mut jobs, |(_, job)| job.position);
        Ok(jobs.into_iter().map(|(_, job)| job.job_id).collect())
    }

    /// Makes a batch consist of these jobs, and returns their ids in the same order. A job from an earlier update is
    /// kept unless it has failed, or its parameters, the content of its [upload](Client::upload) or the outputs of its
    /// dependencies have changed, or it is a command without an upload. All other jobs of the batch are stopped and removed. A later update restores those
    /// that succeeded in a private directory, as long as the master has space to keep them.
    ///
    /// The jobs' keys are ignored. A job whose dependencies have not finished runs again, so wait for them first. After
    /// an error the batch may count as incomplete; repeat the call to finish the update.
    pub fn update_batch(
        &mut self,
        name: &ServiceName,
        jobs: impl IntoIterator<Item = (Submit, JobOptions)>,
    ) -> Result<(Vec<JobId>, UpdateReport), Error> {
        let common_options = JobOptions { batch: Some(name.clone()), ..JobOptions::default() };
        let plan = BatchPlan::new(
            self.node.duplicate(),
            common_options,
            BatchMode::Update(KeepPolicy::UnlessFailed),
            engine::PlanSettings::default(),
            |event| log::debug!("{event}"),
        );
        let run = plan.start().map_err(engine::Error::into_public)?;
        self.node.switch_to(run.master());
        let uploads = self.uploads.clone();
        let drafts = jobs.into_iter().zip(1..).map(|((job, mut options), position)| {
            let content =
                options.files.as_ref().map(|set| uploads.get(set).cloned().unwrap_or_else(|| set.to_string()));
            let input = options.row.as_ref().and_then(|row| row.member("INPUTS")).map(|inputs| inputs.to_string());
            options.batch = Some(name.clone());
            options.set_position(position);
            JobDraft {
                input,
                content: content.unwrap_or_default(),
                ..JobDraft::new(Submit { key: None, ..job }, options)
            }
        });
        let send = |draft: JobDraft| Ok(self.submit_with(draft.submit, &draft.options)?.job_id);
        run.submit_sequentially(drafts, send).map_err(engine::Error::into_public)
    }

    /// Declares a batch complete with its current jobs, even though others have expired, were never submitted, or are
    /// on an unavailable master. Jobs that depend on the batch can then start.
    pub fn close_batch(&mut self, name: &ServiceName) -> Result<(), Error> {
        self.batch_summary(name)?.change(BatchChange::Close { name: name.clone() })
    }

    /// Stops and removes all jobs of a batch, and deletes the files that no other job needs, whether or not they were
    /// downloaded. This is refused while a job is waiting for the batch, or a master that holds part of it is
    /// unavailable.
    pub fn remove_batch(&mut self, name: &ServiceName) -> Result<(), Error> {
        let summary = self.batch_summary(name)?;
        summary.check_changeable(name)?;
        summary.change(BatchChange::Remove { name: name.clone() })
    }

    fn batch_summary(&mut self, name: &ServiceName) -> Result<BatchSummary, Error> {
        self.node.allow_failover().connect()?;
        self.node.refresh_masters();
        let summary = BatchSummary::fetch(&self.node, Some(name))?;
        match summary.merged().is_empty() {
            true => Err(summary.refusal(ErrorCode::NotFound, BatchSummary::not_found(&self.node, name))),
            false => Ok(summary),
        }
    }
}
