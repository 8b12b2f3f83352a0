//! Fetches the reports of ended jobs from their masters. It asks for the jobs' records, so that their results still count
//! as unread.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use mutirao_os::nanoseconds_of;
use mutirao_wire::{BatchName, Body, JobAnswer, JobId, JobRecord, JobRef, JobStatus, RecordsAnswer, RecordsQuery};

use super::outside::JobUses;
use crate::ask::AskError;
use crate::batches::BatchSummary;
use crate::connection::Connection;
use crate::engine::Error;
use crate::engine::saving::FileLinkPools;
use crate::masters::through_outage;
use crate::question::{each_page, question};
use crate::waiting::{record_of, status_query};

/// For more jobs than this, listing the whole batch is quicker than asking for each.
const MAX_SINGLE: usize = 50;

/// A minute, in nanoseconds.
const TIME_STEP: i64 = 60_000_000_000;

/// Gets the id of a job, whether it has succeeded, and its uses if it was observed.
type OnReport<'a> = dyn FnMut(&JobId, bool, Option<JobUses>) + 'a;

/// Reports the `wanted` jobs, each of which must still have its status. Fails if a successful one cannot be read.
pub(super) fn fetch(
    summary: &BatchSummary,
    batch: &BatchName,
    mut wanted: HashMap<&JobId, JobStatus>,
    on_report: &mut OnReport<'_>,
) -> Result<(), Error> {
    if fetch_once(summary, batch, &mut wanted, on_report).is_ok() {
        return Ok(());
    }
    through_outage(|| BatchSummary::fetch(&summary.connection, Some(batch)))?;
    fetch_once(summary, batch, &mut wanted, on_report)
}

/// Like [`fetch`], but fails if a master is restarting. The jobs that it has not reported stay in `wanted`.
fn fetch_once(
    summary: &BatchSummary,
    batch: &BatchName,
    wanted: &mut HashMap<&JobId, JobStatus>,
    on_report: &mut OnReport<'_>,
) -> Result<(), Error> {
    let mut links = FileLinkPools::default();
    for answer in summary.answers.iter().filter(|answer| !answer.batches.is_empty()) {
        let mut master = summary.connection.pinned_to(&answer.address);
        if wanted.len() > MAX_SINGLE {
            let query = RecordsQuery { batch: Some(batch.clone()), ..RecordsQuery::default() };
            let page = |after| Body::Records(Box::new(RecordsQuery { after, ..query.clone() }));
            each_page(&mut master.duplicate(), Duration::ZERO, page, |_, _, page: RecordsAnswer| {
                page.jobs.into_iter().for_each(|job| _ = read(job, wanted, &mut master, &mut links, on_report));
                Ok::<_, AskError>(())
            })?;
        }
        for id in Vec::from_iter(wanted.keys().copied()) {
            let job = record_of(&mut master, id, RecordsQuery::default());
            job.and_then(|job| read(job, wanted, &mut master, &mut links, on_report));
        }
    }
    // Running the job again instead could apply its edits twice.
    let unread = wanted.iter().find(|(_, status)| **status == JobStatus::Ok);
    unread.map_or(Ok(()), |(id, _)| Err(Error::KeptJobUnreadable((*id).clone())))
}

/// Reports a job and removes it from the `wanted` ones. `None` if it is not among them, or cannot be read.
fn read(
    JobRecord { mut view, result_omitted, started, .. }: JobRecord,
    wanted: &mut HashMap<&JobId, JobStatus>,
    master: &mut Connection,
    links: &mut FileLinkPools,
    on_report: &mut OnReport<'_>,
) -> Option<()> {
    if wanted.get(&view.job_id) != Some(&view.status) {
        return None;
    }
    if result_omitted {
        let query = status_query(JobRef::Id(view.job_id), None);
        view = question::<JobAnswer>(master, query, Duration::ZERO).ok()?.1.job;
    }
    let report = match links.outputs_of(master, &view.job_id, view.result.as_ref()).observation() {
        Err(error) if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) => None,
        report => report.ok()?,
    };
    wanted.remove(&view.job_id);
    let since = started.and_then(|age| SystemTime::now().checked_sub(age)).map_or(0, nanoseconds_of);
    // Jobs with the same time share a line of the record.
    let since = since - since % TIME_STEP;
    on_report(&view.job_id, view.status == JobStatus::Ok, report.map(|report| JobUses { since, report }));
    Some(())
}
