//! Keeps an unfinished job in an update that changes only its priority, its limits or its number of attempts.
//!
//! An identity has one digest for all options. If the new job with the earlier job's schedule has the earlier digest,
//! nothing else has changed. Earlier masters list no schedules, so their jobs are replaced.

use std::collections::BTreeMap;

use mutirao_wire::batch::{BatchChange, BatchJob};
use mutirao_wire::schedule::{NewIdentity, Reschedule, Schedule};
use mutirao_wire::{BatchName, Body, JobOptions, JobStatus, Submit};

use super::comparison::settings_digest;
use super::{Census, Identity};
use crate::Error;

/// How many jobs one request changes, so that it fits into a line.
const AT_ONCE: usize = 250;

/// The changes of one update.
#[derive(Default)]
pub(crate) struct Rescheduling {
    /// The new job that is being compared.
    pub(crate) wanted: Option<(Submit, JobOptions)>,
    unsent: BTreeMap<Schedule, Vec<NewIdentity>>,
    /// How many jobs are rescheduled.
    pub(super) count: usize,
    /// How many of them run on with their old limits.
    not_raised: u64,
}

impl Rescheduling {
    /// Plans to give an earlier job the schedule and the identity of the wanted one. Returns false if it must be replaced.
    pub(super) fn adopt(&mut self, job: &BatchJob, identity: Identity) -> bool {
        let Some((schedule, identity)) = self.schedule_for(job).zip(identity.to_name()) else { return false };
        self.unsent.entry(schedule).or_default().push(NewIdentity { job_id: job.job_id.clone(), identity });
        self.count += 1;
        true
    }

    fn schedule_for(&self, job: &BatchJob) -> Option<Schedule> {
        let (submit, options) = self.wanted.as_ref()?;
        let listed = job.schedule.as_ref()?;
        let memory = options.needs.memory();
        let is_lower = submit.timeout.or(Some(listed.default_timeout)) < listed.current.timeout
            || memory.unwrap_or(u64::MAX) < listed.current.memory.unwrap_or(u64::MAX);
        if is_lower && job.status == JobStatus::Running {
            return None;
        }
        let old = listed.submitted.unwrap_or(listed.current);
        let digest = Identity::of_job(job)?.settings;
        let mut options = options.clone();
        options.needs = options.needs.with_memory_or_none(old.memory);
        // The listing does not say which values were defaults.
        let spellings = [(None, None), (old.timeout, None), (None, old.attempts), (old.timeout, old.attempts)];
        let is_rest_equal = spellings.into_iter().any(|(timeout, attempts)| {
            settings_digest(&Submit { priority: old.priority as u8, timeout, attempts, ..submit.clone() }, &options)
                == digest
        });
        let Submit { priority, timeout, attempts, .. } = *submit;
        is_rest_equal.then_some(Schedule { priority: priority.into(), timeout, memory, attempts })
    }

    /// Sends the planned changes to all masters that have the batch, including those with copies.
    pub(super) fn flush(&mut self, census: &Census, name: &BatchName) -> Result<(), Error> {
        for (schedule, jobs) in std::mem::take(&mut self.unsent) {
            for jobs in jobs.chunks(AT_ONCE) {
                let request = Body::BatchChange(Box::new(BatchChange::Edit {
                    name: name.clone(),
                    remove: Vec::new(),
                    moves: Vec::new(),
                    forgets_expired: false,
                    undo: Default::default(),
                    reschedule: Some(Reschedule { schedule, jobs: jobs.to_vec() }),
                }));
                for holder in census.holders() {
                    self.not_raised += census.ask(&holder.address, &request)?.not_raised;
                }
            }
        }
        Ok(())
    }

    /// Returns a note for the user if the higher limits could not be applied to some running jobs.
    pub(crate) fn note(&self) -> Option<String> {
        (self.not_raised > 0).then(|| {
            format!(
                "note: {} of the running jobs cannot get the higher limits now, because the worker is away, lacks free \
                 memory or needs an upgrade. They keep running, and start again if they reach an old limit",
                self.not_raised
            )
        })
    }
}
