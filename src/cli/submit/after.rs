//! The client's part of `--after`: finds the master that has the predecessors.

use std::time::Duration;

use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::question::question;
use mutirao_client::waiting::status_query;
use mutirao_wire::cause::Facts;
use mutirao_wire::{
    Address, BatchesAnswer, Body, ErrorCode, JobAnswer, JobId, JobRef, MAX_AFTER, NamesQuery, OPEN_PREFIX, ServiceName,
};

use crate::cli::batch::{jobs, total};
use crate::cli::node_args::ToArgs;

/// What one master has of a job or batch.
#[derive(Clone, Copy, Default)]
struct Share {
    jobs: u64,
    /// The copies that wait while another master runs the job are among these.
    delayed: u64,
}

fn share_at(talk: &mut Connection, name: &ServiceName) -> Result<Share, AskError> {
    let id = JobId::new(name.as_str()).expect("a name has only characters that an id may have");
    match question::<JobAnswer>(talk, status_query(JobRef::Id(id), None), Duration::ZERO) {
        Ok((lines, answer)) => {
            return Ok(Share { jobs: 1, delayed: is_standby(&Facts::of_job(&lines[0], &answer.job)).into() });
        }
        Err(error) if error.is_code(&ErrorCode::NotFound) => {}
        Err(error) => return Err(error),
    }
    let query = Body::Batches(Box::new(NamesQuery { name: Some(name.clone()), after: None }));
    let (_, answer) = question::<BatchesAnswer>(talk, query, Duration::ZERO)?;
    let batch = answer.batches.first();
    Ok(batch.map(|batch| Share { jobs: total(&batch.counts), delayed: batch.counts.delayed }).unwrap_or_default())
}

/// The master that has all these jobs and batches. The error says which one is unknown, or that no master has them all.
pub(crate) fn home_of(to: &ToArgs, names: &[ServiceName]) -> Result<Address, String> {
    if names.len() > MAX_AFTER {
        return Err(format!("--after is given more than {MAX_AFTER} times; put the jobs into a batch, and name that"));
    }
    let talk = to.join().map_err(|error| error.to_string())?;
    // A batch may grow meanwhile, so it is counted before the masters are asked for their shares.
    let mut sizes = Vec::new();
    for name in names {
        let batches = jobs::views(&talk, Some(name)).map_err(|error| error.to_string())?.found.1;
        for gaps in batches.iter().map(|batch| &batch.gaps) {
            let lacks = gaps.describe(name.as_str()).join("; ");
            if !gaps.elsewhere.is_empty() || gaps.needs_update() && gaps.open.is_empty() {
                return Err(format!("nothing was submitted: {lacks}"));
            } else if !lacks.is_empty() {
                eprintln!("note: {lacks}");
            }
        }
        batches.iter().filter_map(|batch| batch.warning()).for_each(|warning| eprintln!("{warning}"));
        sizes.push(batches.first().map_or(1, |batch| total(&batch.counts)));
    }
    let mut masters = Vec::new();
    let mut doubt = String::new();
    for (master, outcome) in
        talk.survey(|talk| names.iter().map(|name| share_at(talk, name)).collect::<Result<Vec<_>, _>>())
    {
        match outcome {
            Ok(shares) => masters.push((master, shares)),
            Err(error) if error.is_away() || error.is_unreachable() => doubt = format!(", unless it is there: {error}"),
            Err(error) => return Err(error.to_string()),
        }
    }
    for (nth, name) in names.iter().enumerate() {
        if sizes[nth] > 0 && masters.iter().all(|(_, shares)| shares[nth].jobs == 0) {
            // An earlier release does not list a batch that has only its mark.
            if !Client::over(talk.another()).read(&format!("{OPEN_PREFIX}{name}")).is_ok_and(|value| value.is_some()) {
                return Err(format!("--after {name}: there is no such job or batch{doubt}; nothing was submitted"));
            }
            // Its first job is still to come.
            sizes[nth] = 0;
        }
    }
    masters.retain(|(_, shares)| shares.iter().zip(&sizes).all(|(share, size)| share.jobs >= *size));
    let home = masters.into_iter().min_by_key(|(_, shares)| shares.iter().map(|share| share.delayed).sum::<u64>());
    let apart = "the jobs that --after names are at several masters, and a job can wait only at one";
    home.map(|(master, _)| master).ok_or_else(|| format!("{apart}; submit them all with the same --to"))
}
