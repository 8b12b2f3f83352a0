//! Queries all masters of the cluster concurrently, and merges their lists of jobs, in which a replicated job counts
//! once. The connected master is listed first. A query fails only if no master answers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::{Address, Body, ErrorCode, HelloAnswer, JobId, JobRecord, JobStatus, RecordsQuery};
use serde_json::json;

use crate::ask::AskError;
use crate::connection::Connection;
use crate::failover::is_standby;
use crate::question::{each_page_of_records, question};

/// Jobs, each with the address of its master.
pub type PlacedJobs = Vec<(Address, JobRecord)>;

/// The masters' answers, and the errors from those that could not be queried.
pub struct Gathered<T> {
    pub found: T,
    pub unreachable: Vec<AskError>,
}

/// The answer of one master.
pub struct MasterAnswer<T> {
    pub address: Address,
    /// The master's name. Empty if it was the only one to be asked, as with `--local`.
    pub name: String,
    pub answer: T,
}

impl<T> MasterAnswer<T> {
    /// Adds the key `MASTER` to a JSON line from this master, except with `--local`.
    pub fn with_master_key(&self, line: &str) -> String {
        match line.trim_end().strip_suffix('}') {
            Some(fields) if !self.name.is_empty() => format!("{fields},\"MASTER\":{}}}", json!(self.name)),
            _ => line.to_owned(),
        }
    }
}

/// Queries all masters known to this connection.
pub fn gather<T: Send>(
    connection: &Connection,
    ask: impl Fn(&mut Connection) -> Result<T, AskError> + Sync,
) -> Result<Gathered<Vec<MasterAnswer<T>>>, AskError> {
    gather_with_hello(connection, |other, _| ask(other))
}

/// Like [`gather`], but `ask` also gets each master's description of itself.
pub(crate) fn gather_with_hello<T: Send>(
    connection: &Connection,
    ask: impl Fn(&mut Connection, &HelloAnswer) -> Result<T, AskError> + Sync,
) -> Result<Gathered<Vec<MasterAnswer<T>>>, AskError> {
    let query_master = |other: &mut Connection| {
        let (_, hello) = question::<HelloAnswer>(other, Body::Hello, Duration::ZERO)?;
        other.timeout = connection.timeout;
        ask(other, &hello).map(|answer| (hello.presence, answer))
    };
    let mut all = Gathered { found: Vec::new(), unreachable: Vec::new() };
    let mut ids = Vec::new();
    for (address, outcome) in connection.query_all(query_master) {
        match outcome {
            // Skip duplicates, because the user may have given a different address for a master than its peers use.
            Ok((master, _)) if ids.contains(&master.server_id) => {}
            Ok((master, answer)) => {
                ids.push(master.server_id);
                all.found.push(MasterAnswer { address, name: master.name, answer });
            }
            Err(error) => all.unreachable.push(error),
        }
    }
    if all.found.is_empty() {
        all.unreachable.sort_by_key(|error| (error.is_code(&ErrorCode::NotAMaster), !error.retry()));
        return Err(all.unreachable.remove(0));
    }
    // If the user named a worker, it only served to discover the masters, so its error is not reported.
    all.unreachable.retain(|error| !error.is_code(&ErrorCode::NotAMaster));
    Ok(all)
}

/// The jobs that match a query, oldest first, each with its master. Results are left out.
pub fn matching(connection: &Connection, query: &RecordsQuery) -> Result<Gathered<PlacedJobs>, AskError> {
    let Gathered { found, unreachable } = records(connection, query, false)?;
    let with_master = |MasterAnswer { address, answer, .. }: MasterAnswer<Vec<JobRecord>>| {
        answer.into_iter().map(move |job| (address.clone(), job))
    };
    let by_age = |(_, job): &(Address, JobRecord)| job.view.age;
    Ok(Gathered { found: oldest_first(found.into_iter().map(with_master), by_age), unreachable })
}

/// The matching jobs of each master. A replicated job is listed only for the master where it has progressed furthest.
pub fn records(
    connection: &Connection,
    query: &RecordsQuery,
    with_results: bool,
) -> Result<Gathered<Vec<MasterAnswer<Vec<JobRecord>>>>, AskError> {
    let mut all = gather(connection, |connection| {
        let mut jobs = Vec::new();
        each_page_of_records(connection, query, |_, _, mut page| {
            if !with_results {
                page.jobs.iter_mut().for_each(|job| job.view.result = None);
            }
            jobs.append(&mut page.jobs);
            Ok::<(), AskError>(())
        })?;
        Ok(jobs)
    })?;
    let mut furthest = BTreeMap::<JobId, _>::new();
    for (nth, part) in all.found.iter().enumerate() {
        for record @ JobRecord { view: job, .. } in &part.answer {
            let progress =
                (job.status == JobStatus::Ok, job.attempt, job.status.is_ended(), !is_standby(&record.codes));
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

/// Merges lists by the age of their entries, preserving the order within each list. Sorting would not preserve it,
/// because each page's ages are measured at a different time.
pub fn oldest_first<T>(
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
