//! Changes an unfinished job in place if an update affects only its scheduling options: priority, limits, number of
//! attempts, or whose workers it may use.
//!
//! A job's identity has a single digest for all options. To check that nothing else has changed, the new job's digest
//! is recomputed with the old job's scheduling options, and compared with the old digest.

use std::collections::BTreeMap;

use mutirao_wire::batch::{BatchChange, BatchJob};
use mutirao_wire::schedule::{NewIdentity, Reschedule, SchedulingOptions};
use mutirao_wire::{BatchName, Body, JobOptions, JobStatus, Submit};

use super::comparison::settings_digest;
use super::{BatchSummary, JobIdentity};
use crate::Error;

/// The maximum number of jobs changed per request, so that it fits in one protocol line.
const JOBS_PER_REQUEST: usize = 250;

/// The in-place changes to jobs that one update makes.
#[derive(Default)]
pub(crate) struct Rescheduling {
    /// The new job that is being compared.
    pub(crate) wanted: Option<(Submit, JobOptions)>,
    unsent: BTreeMap<SchedulingOptions, Vec<NewIdentity>>,
    /// How many jobs are rescheduled.
    pub(super) count: usize,
    /// How many rescheduled jobs keep running with their old limits.
    not_raised: u64,
}

impl Rescheduling {
    /// Whether an unfinished job may use the same masters' workers as the new one. Their identities do not show that.
    pub(super) fn has_wanted_reach(&self, job: &BatchJob) -> bool {
        self.wanted.as_ref().is_none_or(|(_, wanted)| {
            job.lab_only == wanted.lab_only && job.schedule.as_ref().is_none_or(|it| it.current.local == wanted.local)
        })
    }

    /// Queues a change that gives an existing job the new job's scheduling options and identity. Returns false if it
    /// must be replaced instead.
    pub(super) fn try_reschedule(&mut self, job: &BatchJob, identity: JobIdentity) -> bool {
        let Some((schedule, identity)) = self.schedule_for(job).zip(identity.to_name()) else { return false };
        self.unsent.entry(schedule).or_default().push(NewIdentity { job_id: job.job_id.clone(), identity });
        self.count += 1;
        true
    }

    fn schedule_for(&self, job: &BatchJob) -> Option<SchedulingOptions> {
        let (submit, options) = self.wanted.as_ref()?;
        let listed = job.schedule.as_ref()?;
        let memory = options.needs.memory();
        let is_lower = submit.timeout.or(Some(listed.default_timeout)) < listed.current.timeout
            || memory.unwrap_or(u64::MAX) < listed.current.memory.unwrap_or(u64::MAX)
            || options.local && !listed.current.local;
        if is_lower && job.status == JobStatus::Running {
            return None;
        }
        let old = listed.submitted.unwrap_or(listed.current);
        let digest = JobIdentity::from_job(job)?.settings;
        let JobOptions { local, lab_only, .. } = *options;
        let mut options = options.clone();
        options.lab_only = false;
        options.needs = options.needs.with_memory_or_none(old.memory);
        // The master's job list does not say whether the old timeout and number of attempts were explicit or defaults.
        // The digest depends on that, and on whether the job counted as local, so try each combination.
        let candidates = [(None, None), (old.timeout, None), (None, old.attempts), (old.timeout, old.attempts)];
        let is_rest_equal = [false, true].into_iter().any(|was_local| {
            options.local = was_local;
            candidates.into_iter().any(|(timeout, attempts)| {
                settings_digest(&Submit { priority: old.priority as u8, timeout, attempts, ..submit.clone() }, &options)
                    == digest
            })
        });
        let Submit { priority, timeout, attempts, .. } = *submit;
        is_rest_equal.then_some(SchedulingOptions {
            priority: priority.into(),
            timeout,
            memory,
            attempts,
            local,
            lab_only,
        })
    }

    /// Sends the planned changes to all masters that have the batch, including those with replicas.
    pub(super) fn flush(&mut self, summary: &BatchSummary, name: &BatchName) -> Result<(), Error> {
        for (schedule, jobs) in std::mem::take(&mut self.unsent) {
            for jobs in jobs.chunks(JOBS_PER_REQUEST) {
                let request = Body::BatchChange(Box::new(BatchChange::Edit {
                    name: name.clone(),
                    remove: Vec::new(),
                    moves: Vec::new(),
                    forgets_expired: false,
                    undo: Default::default(),
                    reschedule: Some(Reschedule { schedule, jobs: jobs.to_vec() }),
                }));
                for holder in summary.holders() {
                    self.not_raised += summary.ask(&holder.address, &request)?.not_raised;
                }
            }
        }
        Ok(())
    }

    /// Returns a note for the user if the higher limits could not be applied to some running jobs.
    pub(crate) fn note(&self) -> Option<String> {
        (self.not_raised > 0).then(|| {
            format!(
                "note: {} of the running jobs cannot get the higher limits now, because the worker is disconnected \
                 or low on memory. They keep running, and start again if they reach an old limit",
                self.not_raised
            )
        })
    }
}
