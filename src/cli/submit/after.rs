//! The client side of `--after`: finds the master that holds a job's dependencies.

use std::time::Duration;

use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_client::batches::BatchSummary;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::question::question;
use mutirao_client::waiting::status_query;
use mutirao_wire::{
    Address, BatchesAnswer, Body, ErrorCode, JobAnswer, JobId, JobRef, MAX_AFTER, NamesQuery, OPEN_PREFIX, ServiceName,
};

use crate::cli::batch::{total, views};
use crate::cli::node_args::ToArgs;

/// How many jobs of a dependency (a job or a batch) one master holds.
#[derive(Clone, Copy, Default)]
struct DependencyCounts {
    jobs: u64,
    /// The delayed jobs, including standby replicas of jobs that another master runs.
    delayed: u64,
}

fn counts_at(connection: &mut Connection, name: &ServiceName) -> Result<DependencyCounts, AskError> {
    let id = JobId::new(name.as_str()).expect("a name has only characters that an id may have");
    match question::<JobAnswer>(connection, status_query(JobRef::Id(id), None), Duration::ZERO) {
        Ok((_, answer)) => {
            return Ok(DependencyCounts { jobs: 1, delayed: is_standby(&answer.codes).into() });
        }
        Err(error) if error.is_code(&ErrorCode::NotFound) => {}
        Err(error) => return Err(error),
    }
    let query = Body::Batches(Box::new(NamesQuery { name: Some(name.clone()), after: None }));
    let (_, answer) = question::<BatchesAnswer>(connection, query, Duration::ZERO)?;
    let batch = answer.batches.first();
    Ok(batch
        .map(|batch| DependencyCounts { jobs: total(&batch.counts), delayed: batch.counts.delayed })
        .unwrap_or_default())
}

/// Finds the master that holds all of these jobs and batches. Fails if one is unknown or if they are spread over
/// several masters.
pub(crate) fn master_of(to: &ToArgs, names: &[ServiceName]) -> Result<Address, String> {
    if names.len() > MAX_AFTER {
        return Err(format!(
            "--after is given more than {MAX_AFTER} times; put the jobs into a batch, and pass the batch to --after"
        ));
    }
    let connection = to.join().map_err(|error| error.to_string())?;
    // Get each batch's total size before the per-master counts, because the batch may grow in between.
    let mut sizes = Vec::new();
    for name in names {
        let batches = views(&connection, Some(name)).map_err(|error| error.to_string())?.found.1;
        for gaps in batches.iter().map(|batch| &batch.gaps) {
            let missing = gaps.describe(name.as_str()).join("; ");
            if !gaps.elsewhere.is_empty() || gaps.needs_update() && gaps.open.is_empty() {
                return Err(format!("nothing was submitted: {missing}"));
            } else if !missing.is_empty() {
                eprintln!("note: {missing}");
            }
        }
        // The master refuses new jobs too, but an update that keeps all of its jobs sends none.
        if let Some(why) = batches.iter().find_map(|batch| batch.why_outdated()) {
            return Err(format!("nothing was submitted: {why}"));
        }
        sizes.push(batches.first().map_or(1, |batch| total(&batch.counts)));
    }
    let mut masters = Vec::new();
    let mut caveat = String::new();
    for (master, outcome) in connection
        .query_all(|connection| names.iter().map(|name| counts_at(connection, name)).collect::<Result<Vec<_>, _>>())
    {
        match outcome {
            Ok(shares) => masters.push((master, shares)),
            Err(error) if error.is_unavailable() => {
                caveat = format!(", unless it is on an unreachable master ({error})")
            }
            Err(error) => return Err(error.to_string()),
        }
    }
    for (nth, name) in names.iter().enumerate() {
        if sizes[nth] > 0 && masters.iter().all(|(_, shares)| shares[nth].jobs == 0) {
            // A batch that is marked as open exists, even if it has no jobs yet.
            if !Client::from_connection(connection.duplicate())
                .read(&format!("{OPEN_PREFIX}{name}"))
                .is_ok_and(|value| value.is_some())
            {
                if let Some(advice) = BatchSummary::advise_full_name(&connection, name) {
                    return Err(format!("--after {name}: {advice}; nothing was submitted"));
                }
                let is_last = name.as_str() == crate::cli::names::LAST;
                let hint = if is_last { "; name it, as in --after \"$(mutirao submit ...)\"" } else { "" };
                return Err(format!(
                    "--after {name}: there is no such job or batch{caveat}{hint}; nothing was submitted"
                ));
            }
            // The batch is open, and its first job has not been submitted yet.
            sizes[nth] = 0;
        }
    }
    masters.retain(|(_, shares)| shares.iter().zip(&sizes).all(|(share, size)| share.jobs >= *size));
    let home = masters.into_iter().min_by_key(|(_, shares)| shares.iter().map(|share| share.delayed).sum::<u64>());
    let apart = "the --after jobs are at several masters, but must all be at the same one";
    home.map(|(master, _)| master).ok_or_else(|| format!("{apart}; submit them all with the same --to"))
}
