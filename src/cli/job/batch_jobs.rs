//! Gathers a batch from all masters of the cluster. Its jobs may be at several of them, and a job with two copies counts
//! once.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_api::ask::AskError;
use mutirao_api::connection::Connection;
use mutirao_api::failover::is_standby;
use mutirao_api::question::{Told, all_pages};

use mutirao_wire::{
    Address, BatchView, BatchesAnswer, Body, JobCounts, JobId, JobRecord, JobStatus, Message, NamesQuery, RecordsQuery,
    ServiceName, literal,
};

use super::jobs::each_page_of_records;

/// What the masters have said, and why the others could not be asked.
pub(super) struct Gathered<T> {
    pub(super) found: T,
    pub(super) away: Vec<AskError>,
}

impl<T> Gathered<T> {
    /// Tells the user which masters are left out.
    pub(super) fn noted(self) -> T {
        self.away.iter().for_each(|error| eprintln!("note: jobs that only this master has are left out: {error}"));
        self.found
    }
}

/// Asks all masters. Fails if none answers.
fn gather<T: Send>(
    talk: &Connection,
    question: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
) -> Result<Gathered<Vec<(Address, T)>>, AskError> {
    let mut all = Gathered { found: Vec::new(), away: Vec::new() };
    let patient = |other: &mut Connection| {
        other.connect()?;
        other.patience = talk.patience;
        question(other)
    };
    for (master, outcome) in talk.survey(patient) {
        match outcome {
            Ok(answer) => all.found.push((master, answer)),
            Err(error) => all.away.push(error),
        }
    }
    all.away.sort_by_key(|error| !error.retry());
    if all.found.is_empty() { Err(all.away.remove(0)) } else { Ok(all) }
}

/// The jobs of a batch, oldest first, each with the master at which it has come furthest. Their results are left out.
pub(super) fn jobs(talk: &Connection, name: &ServiceName) -> Result<Gathered<Vec<(Address, JobRecord)>>, AskError> {
    let query = literal!(RecordsQuery { batch: Some(name.clone()), ..RecordsQuery::default() });
    let Gathered { found, away } = gather(talk, |talk| {
        let mut jobs = Vec::new();
        each_page_of_records(talk, &query, |_, _, mut page| {
            page.jobs.iter_mut().for_each(|job| job.view.result = None);
            jobs.append(&mut page.jobs);
            Ok::<(), AskError>(())
        })?;
        Ok(jobs)
    })?;
    let progress = |job: &JobRecord| {
        let job = &job.view;
        (job.status == JobStatus::Ok, job.attempt, job.status.is_ended(), !is_standby(job))
    };
    let mut jobs = Vec::<(Address, JobRecord)>::new();
    let mut places = BTreeMap::<JobId, usize>::new();
    for (master, records) in found {
        for job in records {
            let place = *places.entry(job.view.job_id.clone()).or_insert(jobs.len());
            match jobs.get_mut(place) {
                None => jobs.push((master.clone(), job)),
                Some(known) if progress(&job) > progress(&known.1) => *known = (master.clone(), job),
                Some(_) => {}
            }
        }
    }
    Ok(Gathered { found: jobs, away })
}

/// The progress of this batch or of all, with the answer that one master would give if it had all jobs.
pub(super) fn views(talk: &Connection, name: Option<&ServiceName>) -> Result<Gathered<Told<Vec<BatchView>>>, AskError> {
    let page = |after| Body::Batches(Box::new(NamesQuery { name: name.cloned(), after }));
    let Gathered { found, mut away } = gather(talk, |talk| all_pages::<BatchesAnswer>(talk, Duration::ZERO, page))?;
    let mut batches = BTreeMap::<ServiceName, BatchView>::new();
    let mut shared = Vec::new();
    let mut lines = Vec::new();
    let is_alone = found.len() == 1;
    for (_, (answer, pages)) in found {
        lines = answer;
        for batch in pages.into_iter().flat_map(|page| page.batches) {
            let Some(known) = batches.get_mut(&batch.name) else {
                batches.insert(batch.name.clone(), batch);
                continue;
            };
            known.age = known.age.max(batch.age);
            known.remaining = known.remaining.max(batch.remaining);
            known.held = known.held.take().or(batch.held);
            if !shared.contains(&batch.name) {
                shared.push(batch.name);
            }
        }
    }
    for name in shared {
        let jobs = jobs(talk, &name)?;
        if jobs.away.len() > away.len() {
            away = jobs.away;
        }
        batches
            .entry(name)
            .and_modify(|batch| batch.counts = counts(jobs.found.iter().map(|(_, job)| job.view.status)));
    }
    let batches: Vec<BatchView> = batches.into_values().collect();
    if !is_alone {
        let answer = Body::BatchesAnswer(Box::new(BatchesAnswer { batches: batches.clone(), more: false }));
        let mut line = Vec::new();
        mutirao_wire::encode(&Message::plain(answer), &mut line);
        lines = vec![String::from_utf8_lossy(line.trim_ascii_end()).into_owned()];
    }
    Ok(Gathered { found: (lines, batches), away })
}

fn counts(statuses: impl Iterator<Item = JobStatus>) -> JobCounts {
    let mut counts = JobCounts::default();
    for status in statuses {
        *match status {
            JobStatus::Delayed => &mut counts.delayed,
            JobStatus::Queued => &mut counts.queued,
            JobStatus::Running => &mut counts.running,
            JobStatus::Ok => &mut counts.ok,
            JobStatus::Nok => &mut counts.nok,
            JobStatus::Cancelled => &mut counts.cancelled,
            JobStatus::Buried => &mut counts.buried,
        } += 1;
    }
    counts
}
