//! Warns before an update removes jobs that its user may not mean to lose. Each warning appears once.

use std::collections::HashMap;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::time::age_text;
use mutirao_wire::{BatchName, Body, JobId, JobStatus, RecordsAnswer, RecordsQuery, literal};

use super::Census;
use crate::Error;
use crate::engine::{Event, Show};
use crate::question::all_pages;

/// An update cancels this much running work, summed over its jobs, without a warning.
const NEGLIGIBLE: Duration = Duration::from_secs(600);

/// How long the user has to press Ctrl-C.
const PAUSE: Duration = Duration::from_secs(10);

/// The warnings of one update.
pub(crate) struct Caution {
    batch: BatchName,
    show: Show,
    /// The directory from which the batch was last submitted, if that is another one.
    pub(crate) other_project: Option<PathBuf>,
    /// How long each running job had run at `listed`. It is empty once the user was warned.
    running: HashMap<JobId, Duration>,
    listed: Instant,
    /// Whether somebody is there to press Ctrl-C.
    is_attended: bool,
    cancelled: Duration,
}

impl Caution {
    pub(crate) fn new(batch: BatchName, show: Show) -> Caution {
        let listed = Instant::now();
        Caution {
            batch,
            show,
            other_project: None,
            running: HashMap::new(),
            listed,
            is_attended: false,
            cancelled: Duration::ZERO,
        }
    }

    /// Asks the masters which jobs of the batch are running. Without this call, the update never pauses.
    pub(crate) fn list_running(&mut self, census: &Census) -> Result<(), Error> {
        for holder in census.holders() {
            let page = |after| {
                let batch = Some(self.batch.clone());
                let status = Some(JobStatus::Running);
                Body::Records(Box::new(literal!(RecordsQuery { batch, status, after, ..RecordsQuery::default() })))
            };
            let (_, pages) = all_pages::<RecordsAnswer>(&mut census.talk.at(&holder.address), Duration::ZERO, page)?;
            let jobs = pages.into_iter().flat_map(|page| page.jobs);
            self.running.extend(jobs.map(|job| (job.view.job_id, job.duration.unwrap_or_default())));
        }
        self.listed = Instant::now();
        self.is_attended = true;
        Ok(())
    }

    /// Whether removing further jobs may still lead to a pause.
    pub(crate) fn may_pause(&self) -> bool {
        self.cancelled + self.running.values().sum::<Duration>() > NEGLIGIBLE && !self.running.is_empty()
    }

    /// Does not count the work of this job as lost.
    pub(crate) fn exempt(&mut self, job: &JobId) {
        self.running.remove(job);
    }

    /// Call it before these jobs are cancelled or removed. It may block for [`PAUSE`].
    pub(crate) fn before_removing(&mut self, jobs: &[JobId]) {
        if !jobs.is_empty()
            && let Some(directory) = self.other_project.take()
        {
            (self.show)(Event::Explained(&format!(
                "warning: this update replaces jobs that batch `{}` got from {directory:?}. If that is another \
                 project, give this one its own --batch, and repeat the command there: results with a private \
                 directory are restored, and the other jobs run again",
                self.batch
            )));
            if self.is_attended {
                (self.show)(Event::Explained(&format!(
                    "to keep those jobs, press Ctrl-C within {} s",
                    PAUSE.as_secs()
                )));
                sleep(PAUSE);
            }
        }
        if self.passes_limit(jobs, Instant::now()) {
            (self.show)(Event::Explained(&format!(
                "warning: this update cancels {} of running work in batch `{}`. To keep that work, press Ctrl-C within \
                 {} s, and repeat the earlier command with --update",
                age_text(self.cancelled),
                self.batch,
                PAUSE.as_secs()
            )));
            sleep(PAUSE);
        }
    }

    /// Adds the work of these jobs to what is cancelled. Returns true the first time that this is too much.
    fn passes_limit(&mut self, jobs: &[JobId], now: Instant) -> bool {
        if self.running.is_empty() {
            return false;
        }
        let times = jobs.iter().filter_map(|job| self.running.remove(job));
        self.cancelled += times.map(|time| time + (now - self.listed)).sum::<Duration>();
        if self.cancelled > NEGLIGIBLE {
            self.running.clear();
        }
        self.cancelled > NEGLIGIBLE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_work_adds_up_and_is_reported_once() {
        let id = |text: &str| JobId::new(text).unwrap();
        let mut caution = Caution::new(BatchName::new("b").unwrap(), |_| {});
        caution.running.extend(["a", "b", "c", "d", "saved"].map(|job| (id(job), NEGLIGIBLE / 2)));
        caution.exempt(&id("saved"));
        let now = caution.listed;
        let warned = ["a", "a", "queued", "saved", "b", "c", "d"].map(|job| caution.passes_limit(&[id(job)], now));
        assert_eq!(warned, [false, false, false, false, false, true, false]);
    }
}
