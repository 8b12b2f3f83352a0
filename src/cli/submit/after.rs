//! The client's part of `--after`: finds the master that has the predecessors, and marks a batch as open while its jobs
//! are being submitted.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_client::Client;
use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::failover::is_standby;
use mutirao_client::masters::AWAY;
use mutirao_client::question::question;
use mutirao_client::waiting::status_query;
use mutirao_wire::{
    Address, BatchName, BatchesAnswer, Body, ErrorCode, JobAnswer, JobId, JobRef, MAX_AFTER, MAX_DELAY, NamesQuery,
    OPEN_PREFIX, ServiceName,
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
        Ok((_, answer)) => return Ok(Share { jobs: 1, delayed: is_standby(&answer.job).into() }),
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
        if masters.iter().all(|(_, shares)| shares[nth].jobs == 0) {
            if !Client::over(talk.another()).read(&open_key(name)).is_ok_and(|value| value.is_some()) {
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

fn open_key(batch: &BatchName) -> String {
    format!("{OPEN_PREFIX}{batch}")
}

/// Batches that are being submitted. Jobs that wait for them stay held until [`OpenBatches::close`], also if this
/// process is interrupted, because the same command then continues the batches.
pub(crate) struct OpenBatches<'a> {
    to: &'a ToArgs,
    keys: Vec<String>,
}

impl<'a> OpenBatches<'a> {
    /// Marks the batches. A refusal is no reason to keep their jobs back: a master of an older version refuses users.
    pub(crate) fn begin<'n>(to: &'a ToArgs, batches: impl IntoIterator<Item = &'n ServiceName>) -> OpenBatches<'a> {
        let mut client = Client::over(to.open());
        let keys = batches.into_iter().map(open_key).take_while(|key| client.publish_for(key, "", MAX_DELAY).is_ok());
        OpenBatches { to, keys: keys.collect() }
    }

    /// Says that no more jobs follow.
    pub(crate) fn close(self) {
        let mut client = Client::over(self.to.open());
        let until = Instant::now() + AWAY;
        for key in &self.keys {
            let mut deleted = client.delete(key);
            // The master may just be restarting.
            while deleted.is_err() && Instant::now() < until {
                sleep(Duration::from_millis(200));
                deleted = client.delete(key);
            }
            if let Err(error) = deleted {
                let advice = format!("jobs that wait for it stay held until `node value rm {key}`");
                eprintln!("warning: cannot mark a batch as complete: {error}; {advice}");
            }
        }
    }
}
