//! Gathers jobs and batches from all masters of the cluster. A batch may be spread over several masters, and a
//! replicated job counts once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use mutirao_client::ask::AskError;
use mutirao_client::batches::BatchSummary;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::question::{WithLines, question};
use mutirao_client::stalls::stuck_job_note;

use mutirao_wire::{
    Address, BatchView, BatchesAnswer, Body, JobCounts, JobId, JobRecord, JobStatus, RecordsAnswer, RecordsQuery,
    ServiceName, literal,
};

use crate::cli::all_masters::{Gathered, MasterAnswer, gather};
use crate::cli::job::ls::each_page_of_records;
use crate::cli::output::command_output::OutputStyle;

/// A batch's jobs, oldest first, each with the master where it has progressed furthest. Results are omitted.
pub(super) fn jobs(
    connection: &Connection,
    name: &ServiceName,
) -> Result<Gathered<Vec<(Address, JobRecord)>>, AskError> {
    matching(connection, &literal!(RecordsQuery { batch: Some(name.clone()), ..RecordsQuery::default() }))
}

/// The jobs that match a query, oldest first, each with its master. Results are left out.
pub(crate) fn matching(
    connection: &Connection,
    query: &RecordsQuery,
) -> Result<Gathered<Vec<(Address, JobRecord)>>, AskError> {
    let Gathered { found, unreachable } = records(connection, query, false)?;
    let with_master = |MasterAnswer { address, answer, .. }: MasterAnswer<Vec<JobRecord>>| {
        answer.into_iter().map(move |job| (address.clone(), job))
    };
    let by_age = |(_, job): &(Address, JobRecord)| job.view.age;
    Ok(Gathered { found: oldest_first(found.into_iter().map(with_master), by_age), unreachable })
}

/// The matching jobs of each master. A replicated job is listed only for the master where it has progressed furthest.
pub(crate) fn records(
    connection: &Connection,
    query: &RecordsQuery,
    with_results: bool,
) -> Result<Gathered<Vec<MasterAnswer<Vec<JobRecord>>>>, AskError> {
    let mut all = gather(connection, |connection| {
        let mut jobs = Vec::new();
        each_page_of_records(connection, query, |_, _, mut page| {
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
                (job.status == JobStatus::Ok, job.attempt, job.status.is_ended(), !is_standby(&record.cause_codes()));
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

/// A note about a queued job that no worker can run, unless the reason has already been shown.
pub(super) fn queued_job_note(connection: &Connection, name: &ServiceName) -> Option<String> {
    newest(connection, name, JobStatus::Queued)
        .find_map(|job| stuck_job_note(&job.view, &job.cause_codes(), connection.masters()))
}

/// The newest job of the batch with this status at each master.
pub(super) fn newest(
    connection: &Connection,
    name: &ServiceName,
    status: JobStatus,
) -> impl Iterator<Item = JobRecord> {
    let batch = Some(name.clone());
    let status = Some(status);
    let query = Box::new(literal!(RecordsQuery { batch, status, newest: Some(1), ..RecordsQuery::default() }));
    let pages = connection
        .query_all(|connection| question::<RecordsAnswer>(connection, Body::Records(query.clone()), Duration::ZERO));
    pages.into_iter().filter_map(|(_, page)| page.ok()?.1.jobs.into_iter().next())
}

/// Merges lists by the age of their entries, preserving the order within each list. Sorting would not preserve it,
/// because each page's ages are measured at a different time.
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

/// Fetches the progress of one batch or all batches, merged across masters. Also returns it as a raw response, as if a
/// single master held all the jobs.
pub(crate) fn views(
    connection: &Connection,
    name: Option<&ServiceName>,
) -> Result<Gathered<WithLines<Vec<BatchView>>>, AskError> {
    let summary = BatchSummary::fetch(connection, name)?;
    if let Some(name) = name {
        print_owner_notes(&summary, name);
    }
    merged_views(connection, summary)
}

/// Prints a note if other users have jobs in this batch, or have their own batch of the same name. Prints it only once
/// per batch.
pub(super) fn print_owner_notes(summary: &BatchSummary, name: &ServiceName) {
    static REPORTED: Mutex<Vec<ServiceName>> = Mutex::new(Vec::new());
    let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
    if !reported.contains(name) && summary.holders().next().is_some() {
        reported.push(name.clone());
        summary.notes(name).iter().for_each(|note| eprintln!("{note}"));
    }
}

/// Builds the merged progress of each batch from the masters' answers.
pub(super) fn merged_views(
    connection: &Connection,
    summary: BatchSummary,
) -> Result<Gathered<WithLines<Vec<BatchView>>>, AskError> {
    let mut batches = Vec::new();
    for (mut batch, holders) in summary.merged() {
        if holders.len() > 1 {
            let mut jobs = jobs(connection, &batch.name)?;
            if jobs.unreachable.len() > summary.unavailable.len() {
                return Err(jobs.unreachable.remove(0));
            }
            batch.counts = counts(jobs.found.iter().map(|(_, job)| job.view.status));
        }
        let is_complete = batch.gaps == Default::default() && super::unfinished(&batch.counts) == 0;
        batch.is_complete = holders.iter().all(|holder| holder.supports_batch).then_some(is_complete);
        batches.push(batch);
    }
    let lines = match &summary.answers[..] {
        [only] => only.lines.clone(),
        _ => OutputStyle::pages(&batches, false, |batches, more| {
            Body::BatchesAnswer(Box::new(BatchesAnswer { batches, more }))
        }),
    };
    Ok(Gathered { found: (lines, batches), unreachable: summary.unavailable })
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
