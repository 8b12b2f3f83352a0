//! Warns before an update removes jobs that its user may not mean to lose. Each warning appears once.

use std::collections::HashMap;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::time::age_text;
use mutirao_wire::{BatchName, Body, JobId, JobStatus, RecordsAnswer, RecordsQuery};

use super::BatchSummary;
use crate::Error;
use crate::engine::{EngineEvent, EventHandler};
use crate::question::all_pages;

/// The total run time that an update may cancel without a warning.
const NEGLIGIBLE_WORK: Duration = Duration::from_secs(600);

/// How long an update pauses after its warning, so that the user can abort with Ctrl-C.
const ABORT_WINDOW: Duration = Duration::from_secs(10);

/// The warnings of one update.
pub(crate) struct UpdateWarnings {
    batch: BatchName,
    show: EventHandler,
    /// The directory from which the batch was last submitted, if it differs from the current one.
    pub(crate) other_project: Option<PathBuf>,
    /// How long each running job had run at `listed_at`. It is empty once the user was warned.
    running: HashMap<JobId, Duration>,
    listed_at: Instant,
    /// Whether a user is present who could press Ctrl-C.
    is_interactive: bool,
    cancelled: Duration,
}

impl UpdateWarnings {
    pub(crate) fn new(batch: BatchName, show: EventHandler) -> UpdateWarnings {
        let listed_at = Instant::now();
        UpdateWarnings {
            batch,
            show,
            other_project: None,
            running: HashMap::new(),
            listed_at,
            is_interactive: false,
            cancelled: Duration::ZERO,
        }
    }

    /// Asks the masters which jobs of the batch are running. Without this call, the update never pauses to let the user
    /// press Ctrl-C before jobs are removed.
    pub(crate) fn list_running(&mut self, summary: &BatchSummary) -> Result<(), Error> {
        for holder in summary.holders() {
            let page = |after| {
                let batch = Some(self.batch.clone());
                let status = Some(JobStatus::Running);
                Body::Records(Box::new(RecordsQuery { batch, status, after, ..RecordsQuery::default() }))
            };
            let (_, pages) =
                all_pages::<RecordsAnswer>(&mut summary.connection.pinned_to(&holder.address), Duration::ZERO, page)?;
            let jobs = pages.into_iter().flat_map(|page| page.jobs);
            self.running.extend(jobs.map(|job| (job.view.job_id, job.duration.unwrap_or_default())));
        }
        self.listed_at = Instant::now();
        self.is_interactive = true;
        Ok(())
    }

    /// Whether a later removal could still cause a warning and a pause for Ctrl-C, because the run time of the running
    /// and cancelled jobs exceeds `NEGLIGIBLE_WORK`.
    pub(crate) fn may_pause(&self) -> bool {
        self.cancelled + self.running.values().sum::<Duration>() > NEGLIGIBLE_WORK && !self.running.is_empty()
    }

    /// Excludes this job from the total of cancelled work.
    pub(crate) fn exempt(&mut self, job: &JobId) {
        self.running.remove(job);
    }

    /// Warns, if necessary, before these jobs are cancelled or removed. It may block for [`ABORT_WINDOW`].
    pub(crate) fn before_removing(&mut self, jobs: &[JobId]) {
        if !jobs.is_empty()
            && let Some(directory) = self.other_project.take()
        {
            (self.show)(EngineEvent::Explanation(&format!(
                "warning: this update replaces jobs that batch `{}` got from {directory:?}. If that is another \
                 project, use a new --batch here, and repeat that project's command there: results with a private \
                 directory are restored, and the other jobs run again",
                self.batch
            )));
            if self.is_interactive {
                (self.show)(EngineEvent::Explanation(&format!(
                    "to keep those jobs, press Ctrl-C within {} s",
                    ABORT_WINDOW.as_secs()
                )));
                sleep(ABORT_WINDOW);
            }
        }
        if self.crosses_threshold(jobs, Instant::now()) {
            (self.show)(EngineEvent::Explanation(&format!(
                "warning: this update cancels {} of running work in batch `{}`. To keep that work, press Ctrl-C within \
                 {} s, and repeat the earlier command with --update",
                age_text(self.cancelled),
                self.batch,
                ABORT_WINDOW.as_secs()
            )));
            sleep(ABORT_WINDOW);
        }
    }

    /// Adds these jobs' run time to the cancelled total. Returns true the first time that the total exceeds
    /// `NEGLIGIBLE_WORK`.
    fn crosses_threshold(&mut self, jobs: &[JobId], now: Instant) -> bool {
        if self.running.is_empty() {
            return false;
        }
        let times = jobs.iter().filter_map(|job| self.running.remove(job));
        self.cancelled += times.map(|time| time + (now - self.listed_at)).sum::<Duration>();
        if self.cancelled > NEGLIGIBLE_WORK {
            self.running.clear();
        }
        self.cancelled > NEGLIGIBLE_WORK
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_work_adds_up_and_is_reported_once() {
        let id = |text: &str| JobId::new(text).unwrap();
        let mut caution = UpdateWarnings::new(BatchName::new("b").unwrap(), |_| {});
        caution.running.extend(["a", "b", "c", "d", "saved"].map(|job| (id(job), NEGLIGIBLE_WORK / 2)));
        caution.exempt(&id("saved"));
        let now = caution.listed_at;
        let warned = ["a", "a", "queued", "saved", "b", "c", "d"].map(|job| caution.crosses_threshold(&[id(job)], now));
        assert_eq!(warned, [false, false, false, false, false, true, false]);
    }
}
