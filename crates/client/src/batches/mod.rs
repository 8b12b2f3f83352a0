//! Batches as a whole, for programs and for the command line. A part of a batch never passes for all of it.

mod caution;
mod census;
mod comparison;
mod marks;
mod people;
mod reschedule;
mod update;

pub(crate) use caution::Caution;
pub use census::{Census, Holding, has_records};
pub(crate) use comparison::{Comparison, Identity};
pub use comparison::{Keep, UpdateReport};
pub use marks::OpenBatches;
use mutirao_wire::batch::{BatchChange, BatchQuery, OPTIONS, sort_by_place};
use mutirao_wire::{ErrorCode, JobCounts, JobId, JobOptions, ServiceName, Submit, literal};
pub(crate) use update::{Update, discard_displaced};

use crate::engine::{self, Draft, Mode, Plan};
use crate::{Client, Error};

/// The number of jobs of all statuses.
pub fn total(counts: &JobCounts) -> u64 {
    let JobCounts { delayed, queued, running, ok, nok, cancelled, buried } = *counts;
    [delayed, queued, running, ok, nok, cancelled, buried].into_iter().fold(0, u64::saturating_add)
}

impl Client {
    /// All jobs of a batch, in the order of their inputs. They need not have ended.
    ///
    /// It is [`Error::Refused`] with `WRONG_STATE` if these would not be all: somebody still submits the batch, results
    /// have expired, are lost or come from two versions of their predecessors, or a master with a part of it is away.
    /// An unknown batch is `NOT_FOUND`.
    pub fn batch(&mut self, name: &ServiceName) -> Result<Vec<JobId>, Error> {
        let whole = |census: Census| {
            let lacks = Vec::from_iter(census.merged().iter().flat_map(|(it, _)| it.gaps.describe(name.as_str())));
            if lacks.is_empty() { Ok(census) } else { Err(census.refusal(ErrorCode::WrongState, lacks.join("; "))) }
        };
        let census = whole(self.census(name)?)?;
        census.merged().iter().filter_map(|(batch, _)| batch.warning()).for_each(|warning| log::warn!("{warning}"));
        census.notes(name).iter().for_each(|note| log::warn!("{note}"));
        let mut jobs = census.jobs(&BatchQuery::of(name))?;
        // Jobs may have expired while they were listed.
        whole(self.census(name)?)?;
        sort_by_place(&mut jobs, |(_, job)| job.place);
        Ok(jobs.into_iter().map(|(_, job)| job.job_id).collect())
    }

    /// Makes a batch consist of these jobs, and returns their ids in the same order. A job that the batch has from an
    /// earlier update is kept unless it has failed, or its parameters, the content of its [upload](Client::upload) or the
    /// outputs of its predecessors have changed. All other jobs of the batch are stopped and removed. A later
    /// update restores those that have succeeded in a private directory, as long as the master has room for them.
    ///
    /// The keys of the jobs are ignored. A job whose predecessors have not ended runs again, so wait for these first.
    /// After an error the batch may count as incomplete, and the same call does what is left.
    pub fn update_batch(
        &mut self,
        name: &ServiceName,
        jobs: impl IntoIterator<Item = (Submit, JobOptions)>,
    ) -> Result<(Vec<JobId>, UpdateReport), Error> {
        let of_all = literal!(JobOptions { batch: Some(name.clone()), ..JobOptions::default() });
        let mut plan = Plan::new(self.node.another(), of_all, Mode::Update(Keep::Good), |event| log::debug!("{event}"));
        plan.newer_option = Some(OPTIONS);
        let run = plan.start().map_err(engine::Error::published)?;
        self.node.move_to(run.master());
        let uploads = self.uploads.clone();
        let drafts = jobs.into_iter().zip(1..).map(|((job, mut options), place)| {
            let content =
                options.files.as_ref().map(|set| uploads.get(set).cloned().unwrap_or_else(|| set.to_string()));
            let input = options.row.as_ref().and_then(|row| row.member("INPUTS")).map(|inputs| inputs.to_string());
            options.batch = Some(name.clone());
            options.set_place(place);
            Draft { input, content: content.unwrap_or_default(), ..Draft::new(Submit { key: None, ..job }, options) }
        });
        let send = |draft: Draft| Ok(self.submit_with(draft.submit, &draft.options)?.job_id);
        run.submit_in_turn(drafts, send).map_err(engine::Error::published)
    }

    /// Declares a batch complete with the jobs that it has, although others have expired, were never submitted, or are
    /// at a master that is away. Jobs that wait for it can then start.
    pub fn close_batch(&mut self, name: &ServiceName) -> Result<(), Error> {
        self.census(name)?.change(BatchChange::Close { name: name.clone() })
    }

    /// Stops and removes all jobs of a batch, and deletes the files that no other job needs. It is refused while a job
    /// waits for the batch, or a master with a part of it is away.
    pub fn remove_batch(&mut self, name: &ServiceName) -> Result<(), Error> {
        let census = self.census(name)?;
        census.check_changeable(name)?;
        census.change(BatchChange::Remove { name: name.clone() })
    }

    fn census(&mut self, name: &ServiceName) -> Result<Census, Error> {
        self.node.roam().connect()?;
        self.node.look_around();
        let census = Census::take(&self.node, Some(name))?;
        match census.merged().is_empty() {
            true => Err(census.refusal(ErrorCode::NotFound, format!("the cluster has no batch `{name}`"))),
            false => Ok(census),
        }
    }
}
