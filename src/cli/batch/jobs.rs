//! Gathers jobs and batches from all masters of the cluster. The jobs of a batch may be at several of them, and a job
//! with two copies counts once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mutirao_client::ask::AskError;
use mutirao_client::batches::Census;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::question::{Told, question};
use mutirao_client::silence::news_of_stuck;

use mutirao_wire::{
    Address, BatchView, BatchesAnswer, Body, JobCounts, JobId, JobRecord, JobStatus, RecordsAnswer, RecordsQuery,
    ServiceName, literal,
};

use crate::cli::everywhere::{Gathered, Part, gather};
use crate::cli::job::ls::each_page_of_records;
use crate::cli::output::command_output::Form;

/// The jobs of a batch, oldest first, each with the master at which it has come furthest. Their results are left out.
pub(super) fn jobs(talk: &Connection, name: &ServiceName) -> Result<Gathered<Vec<(Address, JobRecord)>>, AskError> {
    matching(talk, &literal!(RecordsQuery { batch: Some(name.clone()), ..RecordsQuery::default() }))
}

/// The same for any jobs.
pub(crate) fn matching(
    talk: &Connection,
    query: &RecordsQuery,
) -> Result<Gathered<Vec<(Address, JobRecord)>>, AskError> {
    let Gathered { found, away } = records(talk, query, false)?;
    let with_master =
        |Part { address, answer, .. }: Part<Vec<JobRecord>>| answer.into_iter().map(move |job| (address.clone(), job));
    let by_age = |(_, job): &(Address, JobRecord)| job.view.age;
    Ok(Gathered { found: oldest_first(found.into_iter().map(with_master), by_age), away })
}

/// The jobs that match. A job with two copies is listed only for the master at which it has come furthest.
pub(crate) fn records(
    talk: &Connection,
    query: &RecordsQuery,
    with_results: bool,
) -> Result<Gathered<Vec<Part<Vec<JobRecord>>>>, AskError> {
    let mut all = gather(talk, |talk| {
        let mut jobs = Vec::new();
        each_page_of_records(talk, query, |_, _, mut page| {
            page.jobs.iter_mut().filter(|_| !with_results).for_each(|job| job.view.result = None);
            jobs.append(&mut page.jobs);
            Ok::<(), AskError>(())
        })?;
        Ok(jobs)
    })?;
    let mut furthest = BTreeMap::<JobId, _>::new();
    for (nth, part) in all.found.iter().enumerate() {
        for record @ JobRecord { view: job, .. } in &part.answer {
            let progress =
                (job.status == JobStatus::Ok, job.attempt, job.status.is_ended(), !is_standby(&record.facts()));
            let best = furthest.entry(job.job_id.clone()).or_insert((progress, nth));
            if progress > best.0 {
                *best = (progress, nth);
            }
        }
    }
    for (nth, part) in all.found.iter_mut().enumerate() {
        part.answer.retain(|job| furthest[&job.view.job_id].1 == nth);
    }
    Ok(all)
}

/// A line about a job of the batch that no worker can run, unless the user knows its reason already.
pub(super) fn news_of_queued(talk: &Connection, name: &ServiceName) -> Option<String> {
    newest(talk, name, JobStatus::Queued).find_map(|job| news_of_stuck(&job.view, job.facts().cause(), talk.masters()))
}

/// The newest job of the batch with this status at each master.
pub(super) fn newest(talk: &Connection, name: &ServiceName, status: JobStatus) -> impl Iterator<Item = JobRecord> {
    let batch = Some(name.clone());
    let status = Some(status);
    let query = Box::new(literal!(RecordsQuery { batch, status, newest: Some(1), ..RecordsQuery::default() }));
    let pages = talk.survey(|talk| question::<RecordsAnswer>(talk, Body::Records(query.clone()), Duration::ZERO));
    pages.into_iter().filter_map(|(_, page)| page.ok()?.1.jobs.into_iter().next())
}

/// Merges lists by the age of their entries, and keeps the order within each. Sorting would not, because the pages of a
/// list are made at different moments.
pub(crate) fn oldest_first<T>(
    lists: impl Iterator<Item = impl Iterator<Item = T>>,
    age: impl Fn(&T) -> Option<Duration>,
) -> Vec<T> {
    let mut lists: Vec<_> = lists.map(Iterator::peekable).collect();
    let next = || {
        let heads = lists.iter_mut().filter_map(|list| Some((age(list.peek()?), list)));
        heads.min_by_key(|(age, _)| Reverse(*age))?.1.next()
    };
    std::iter::from_fn(next).collect()
}

/// The progress of this batch or of all, with the answer that one master would give if it had all jobs.
pub(crate) fn views(talk: &Connection, name: Option<&ServiceName>) -> Result<Gathered<Told<Vec<BatchView>>>, AskError> {
    let census = Census::take(talk, name)?;
    if let Some(name) = name {
        tell_whose(&census, name);
    }
    views_of(talk, census)
}

/// Says who else has jobs in a batch, or a batch of its name. A command says that only once.
pub(super) fn tell_whose(census: &Census, name: &ServiceName) {
    static TOLD: Mutex<Vec<ServiceName>> = Mutex::new(Vec::new());
    let mut told = TOLD.lock().unwrap_or_else(PoisonError::into_inner);
    if !told.contains(name) && census.holders().next().is_some() {
        told.push(name.clone());
        census.notes(name).iter().for_each(|note| eprintln!("{note}"));
    }
}

/// The same from the answers of the masters.
pub(super) fn views_of(talk: &Connection, census: Census) -> Result<Gathered<Told<Vec<BatchView>>>, AskError> {
    let mut batches = Vec::new();
    for (mut batch, holders) in census.merged() {
        if holders.len() > 1 {
            let mut jobs = jobs(talk, &batch.name)?;
            if jobs.away.len() > census.away.len() {
                return Err(jobs.away.remove(0));
            }
            batch.counts = counts(jobs.found.iter().map(|(_, job)| job.view.status));
        }
        let is_complete = batch.gaps == Default::default() && super::open(&batch.counts) == 0;
        batch.is_complete = holders.iter().all(|holder| holder.has_records).then_some(is_complete);
        batches.push(batch);
    }
    let lines = match &census.answers[..] {
        [only] => only.lines.clone(),
        _ => {
            Form::pages(&batches, false, |batches, more| Body::BatchesAnswer(Box::new(BatchesAnswer { batches, more })))
        }
    };
    Ok(Gathered { found: (lines, batches), away: census.away })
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
