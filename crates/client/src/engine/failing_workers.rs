//! Tells the user which workers a batch's jobs are failing on. The master is queried only after a job has failed or
//! been retried, so a healthy batch causes no extra requests.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mutirao_wire::text::printable;
use mutirao_wire::{Body, JobId, JobRef, JobStatus, JobView, WhyAnswer, WhyQuery};

use super::EngineEvent;
use super::exchange::PipelinedRequests;
use crate::question::question;
use crate::waiting::rerun_note;

/// The minimum interval between queries, except for the final one.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);

const SEND_ADVICE: &str =
    "--project sends your project's files and packages; for others, use --input, --dataset or --software";

/// How programs report, in lower case, that a file or package is missing.
const SIGNS_OF_MISSING: [&str; 8] =
    ["not found", "notfound", "no such file", "no module", "importerror", "no package", "cannot find", "status 127"];

#[derive(Default)]
pub(crate) struct FailingWorkers {
    /// The job to ask about next.
    job: Option<JobId>,
    /// A job with several attempts, which serves as the example if no worker can be named.
    retried: Option<JobView>,
    has_reported_rerun: bool,
    queried_at: Option<Instant>,
    /// The workers that were already reported.
    reported: BTreeSet<String>,
}

impl FailingWorkers {
    /// Remembers a finished job for the next query, if it failed or was retried.
    pub(crate) fn on_job_ended(&mut self, job: &JobView) {
        if job.attempt > 1 || job.status == JobStatus::Nok {
            self.job = Some(job.job_id.clone());
        }
        if job.attempt > 1 && !self.has_reported_rerun {
            self.retried.get_or_insert_with(|| job.clone());
        }
    }

    /// Reports each new failing worker, if a query is due. `is_last` means that no more jobs will finish.
    pub(crate) fn report(&mut self, exchange: &PipelinedRequests, is_last: bool) {
        let is_due = is_last || self.queried_at.is_none_or(|at| at.elapsed() >= QUERY_INTERVAL);
        let Some(job) = self.job.take_if(|_| is_due) else { return };
        let query = Body::Why(Box::new(WhyQuery::Job(JobRef::Id(job))));
        let answer = question::<WhyAnswer>(&mut exchange.client.duplicate(), query, Duration::ZERO);
        self.queried_at = Some(Instant::now());
        let Ok((_, answer)) = answer else { return };
        let mut workers = answer.failing_workers;
        workers.retain(|worker| worker.why.is_some() && self.reported.insert(worker.of.clone()));
        let reasons = Vec::from_iter(workers.iter().filter_map(|worker| worker.why.as_deref()).map(printable));
        if !reasons.is_empty() {
            let mut note = format!("note: {}", reasons.join("; ").trim_end_matches('.'));
            if SIGNS_OF_MISSING.iter().any(|sign| note.to_lowercase().contains(sign)) {
                note += &format!(". {SEND_ADVICE}");
            }
            (exchange.show)(EngineEvent::Explanation(&note));
        }
        if let Some(job) = self.retried.take()
            && self.reported.is_empty()
            && let Some(note) = rerun_note(&mut exchange.client.duplicate(), &job)
        {
            self.has_reported_rerun = true;
            (exchange.show)(EngineEvent::Explanation(&note));
        }
    }
}
