//! Tells the user of a batch on which workers its jobs fail. The master is asked only when a job was started twice or has
//! failed, so a healthy batch costs nothing.

use std::time::{Duration, Instant};

use mutirao_sorted::SortedSet;
use mutirao_wire::sentences::shown::failing_workers;
use mutirao_wire::text::printable;
use mutirao_wire::{Body, JobId, JobRef, JobStatus, JobView, WhyAnswer, WhyQuery};

use super::Event;
use super::exchange::Exchange;
use crate::question::question;

/// The shortest time between two questions, except the last one.
const ASK_EVERY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Failing {
    /// The job to ask about next.
    job: Option<JobId>,
    asked_at: Option<Instant>,
    /// The workers that were named.
    told: SortedSet<String>,
}

impl Failing {
    /// Takes a job that has ended.
    pub(crate) fn note(&mut self, job: &JobView) {
        if job.attempt > 1 || job.status == JobStatus::Nok {
            self.job = Some(job.job_id.clone());
        }
    }

    /// Names each new failing worker, if a question is due. `is_last`: no more jobs will end.
    pub(crate) fn tell(&mut self, exchange: &Exchange, is_last: bool) {
        let is_due = is_last || self.asked_at.is_none_or(|at| at.elapsed() >= ASK_EVERY);
        let Some(job) = self.job.take_if(|_| is_due) else { return };
        let query = Body::Why(Box::new(WhyQuery::Job(JobRef::Id(job))));
        let answer = question::<WhyAnswer>(&mut exchange.client.another(), query, Duration::ZERO);
        self.asked_at = Some(Instant::now());
        let why = answer.ok().and_then(|(_, answer)| answer.why).unwrap_or_default();
        for (worker, reason) in failing_workers(&why) {
            if self.told.insert(worker.to_owned()) {
                (exchange.show)(Event::Explained(&format!("note: {}", printable(reason))));
            }
        }
    }
}
