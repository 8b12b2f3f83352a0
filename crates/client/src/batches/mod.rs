//! Batches as a whole, for programs and for the command line. A part of a batch never passes for all of it.

mod census;
mod comparison;
mod marks;
mod update;

pub use census::{Census, Holding, has_records};
pub use comparison::{Comparison, Identity, Keep, UpdateReport};
pub use marks::OpenBatches;
use mutirao_wire::batch::{BatchChange, BatchQuery, OPTIONS, sort_by_place};
use mutirao_wire::{ErrorCode, JobCounts, JobId, JobOptions, ServiceName, Submit, is_shell};
pub use update::Update;
use uuid::Uuid;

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
    /// have expired, or a master with a part of it is away. An unknown batch is `NOT_FOUND`.
    pub fn batch(&mut self, name: &ServiceName) -> Result<Vec<JobId>, Error> {
        let whole = |census: Census| {
            let lacks = Vec::from_iter(census.merged().iter().flat_map(|(it, _)| it.gaps.describe(name.as_str())));
            if lacks.is_empty() { Ok(census) } else { Err(census.refusal(ErrorCode::WrongState, lacks.join("; "))) }
        };
        let census = whole(self.census(name)?)?;
        let mut jobs = census.jobs(&BatchQuery::of(name))?;
        // Jobs may have expired while they were listed.
        whole(self.census(name)?)?;
        sort_by_place(&mut jobs, |(_, job)| job.place);
        Ok(jobs.into_iter().map(|(_, job)| job.job_id).collect())
    }

    /// Makes a batch consist of these jobs, and returns their ids in the same order. A job that the batch has from an
    /// earlier update is kept unless it has failed, or its parameters, the content of its [upload](Client::upload) or the
    /// outputs of its predecessors have changed. All other jobs of the batch are stopped and removed.
    ///
    /// The keys of the jobs are ignored. A job whose predecessors have not ended runs again, so wait for these first.
    /// After an error the batch may count as incomplete, and the same call does what is left.
    pub fn update_batch(
        &mut self,
        name: &ServiceName,
        jobs: impl IntoIterator<Item = (Submit, JobOptions)>,
    ) -> Result<(Vec<JobId>, UpdateReport), Error> {
        self.node.roam();
        self.requiring(Some(OPTIONS), |_| Ok(()))?;
        self.node.look_around();
        let mut update = Update::new(&self.node, name, None)?;
        update.go_home(&mut self.node);
        let open = OpenBatches::begin(&self.node, [name], &Uuid::new_v4().to_string(), None)?;
        update.forget_expired()?;
        update.compare(Keep::Good)?;
        let mut ids = Vec::new();
        for ((job, mut options), place) in jobs.into_iter().zip(1..) {
            let files = options.files.as_ref().map(|set| self.uploads.get(set).map_or(set.as_str(), String::as_str));
            let input = options.row.as_ref().and_then(|row| row.member("INPUTS")).unwrap_or_else(|| job.params.clone());
            let identity = Identity::of(&job, &options, input.as_str(), files.unwrap_or_default());
            options.batch = Some(name.clone());
            options.identity = identity.to_name();
            options.set_place(place);
            if options.files.is_none() && is_shell(&job.service, &job.method) {
                options.files = ServiceName::new(format!("_{}", mutirao_auth::nonce()));
            }
            ids.push(match update.comparison.find(identity, Some(place)) {
                Some(kept) => kept,
                None => self.submit_with(Submit { key: None, ..job }, &options)?.job_id,
            });
        }
        update.finish(&open, 0).map(|report| (ids, report))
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
