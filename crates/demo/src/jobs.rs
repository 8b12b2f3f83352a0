//! Submits the jobs of a cluster, and counts the results.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::engine::JobDraft;
use mutirao_client::engine::exchange::PipelinedRequests;
use mutirao_client::engine::record::SubmissionRecord;
use mutirao_client::engine::submitter::{EncodedJob, JobSubmitter, SubmitVerdict};
use mutirao_client::question::each_page_of_jobs;
use mutirao_wire::ServiceMethod;
use mutirao_wire::{Address, JobOptions, JobStatus, JobsQuery, Json, Submit};

/// The timeout for connecting and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the master to persist the last results.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to keep trying to reach the master.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Submits `count` sleep jobs. Each has an idempotency key, so resending it does not run it twice. With `local`, they
/// only run on the master's own workers. Returns the number of accepted jobs.
pub(super) fn submit_all(address: &Address, count: u32, job: Duration, local: bool) -> Result<u32, String> {
    let ServiceMethod { service, method } = "sleep.run".parse().expect("it is a valid target");
    let params = Json::new(format!("{{\"ms\":{}}}", job.as_millis())).expect("it is JSON");
    let submit = Submit::new(service, method, params);
    let options = JobOptions { local, ..JobOptions::default() };
    let mut exchange =
        PipelinedRequests::new(0, &mutirao_cli_support::credentials::connection(address, REQUEST_TIMEOUT), |_| {});
    exchange.jobs.slow_start();
    let mut submitter = JobSubmitter::new(exchange, SubmissionRecord::in_memory(), CONNECT_TIMEOUT);
    // Fail if the queue is full, because waiting would block forever if the workers have not started yet.
    submitter.waits_when_full = false;
    while submitter.added < count as usize || !submitter.is_idle() {
        while submitter.added < count as usize && submitter.has_capacity() {
            let draft = JobDraft::new(submit.clone(), options.clone());
            let job =
                EncodedJob::new(&submitter.record.run, submitter.added.to_string(), draft, ()).expect("it is short");
            submitter.add(job).map_err(|error| error.to_string())?;
        }
        for ((), verdict) in submitter.poll().map_err(|error| error.to_string())? {
            if let SubmitVerdict::Refused(why) | SubmitVerdict::InDoubt(why) = verdict {
                return Err(why);
            }
        }
    }
    Ok(count)
}

/// A master's job counts by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DemoJobTotals {
    /// Jobs that succeeded.
    pub(super) ok: u64,
    /// Jobs that finished without success.
    pub(super) failed: u64,
    /// Jobs that are waiting or running.
    pub(super) unfinished: u64,
    /// Number of successful jobs by worker id.
    pub(super) by_worker: BTreeMap<String, u64>,
}

/// Counts a master's jobs by listing them. If `ended` is true (the master has reported that all jobs have finished),
/// retries until none is listed as unfinished or `PERSIST_TIMEOUT` passes. The listing shows a result only once it is
/// on disk.
pub(super) fn settled_totals(address: &Address, ended: bool) -> Result<DemoJobTotals, AskError> {
    let until = Instant::now() + PERSIST_TIMEOUT;
    loop {
        let totals = count_jobs(address.clone())?;
        if totals.unfinished == 0 || !ended || Instant::now() >= until {
            return Ok(totals);
        }
        sleep(Duration::from_millis(50));
    }
}

/// Counts all listed jobs.
fn count_jobs(address: Address) -> Result<DemoJobTotals, AskError> {
    let mut totals = DemoJobTotals::default();
    let mut node = Connection::interactive(address, REQUEST_TIMEOUT);
    each_page_of_jobs::<AskError>(&mut node, JobsQuery::default(), |_, _, page| {
        for job in page.jobs.iter().flatten() {
            match job.status {
                JobStatus::Ok => {
                    totals.ok += 1;
                    if let Some(worker) = &job.worker {
                        *totals.by_worker.entry(worker.to_string()).or_default() += 1;
                    }
                }
                status if status.is_ended() => totals.failed += 1,
                _ => totals.unfinished += 1,
            }
        }
        Ok(())
    })?;
    Ok(totals)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::sync::{Arc, Mutex};

    use mutirao_testing::scripted::peer;
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn jobs_reported_as_finished_are_counted_once_persisted() {
        let mut asked = 0;
        let address = peer(move |mut stream| {
            let mut line = String::new();
            while stream.read_line(&mut line).unwrap_or(0) > 0 {
                asked += 1;
                line.clear();
                let status = if asked < 3 { "RUNNING" } else { "OK" };
                let answer = format!(
                    r#"{{"TASK":"JOBS","RESPONSE":"OK","DELAYED":0,"QUEUED":0,"RUNNING":0,"OK":1,"NOK":0,"CANCELLED":0,"BURIED":0,"BYTES":0,"MAX_JOBS":9,"MAX_BYTES":9,"DURABILITY":"fsync","JOBS":[{{"JOB_ID":"a-1-1","STATUS":"{status}","ATTEMPT":1,"PRIORITY":0,"AGE_MS":1,"SERVICE":"sleep","METHOD":"run"}}],"MORE":false}}"#
                );
                stream.get_mut().write_all(format!("{answer}\n").as_bytes()).unwrap();
            }
        });
        assert_eq!(settled_totals(&address, false).map(|totals| (totals.ok, totals.unfinished)).ok(), Some((0, 1)));
        assert_eq!(settled_totals(&address, true).map(|totals| (totals.ok, totals.unfinished)).ok(), Some((1, 0)));
    }

    #[test]
    fn lost_submissions_are_resent_with_the_same_keys() {
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let keys = Arc::clone(&seen);
        let mut calls = 0;
        let address = peer(move |mut stream| {
            calls += 1;
            let mut line = String::new();
            // The first connection drops after acknowledging two jobs and accepting a third.
            for answered in 0.. {
                line.clear();
                if stream.read_line(&mut line).unwrap() == 0 {
                    return;
                }
                let value: serde_json::Value = serde_json::from_str(&line).unwrap();
                assert_eq!(value["PARAMS"]["ms"], 50);
                keys.lock().unwrap().push(value["KEY"].as_str().unwrap().to_owned());
                if calls == 1 && answered == 2 {
                    return;
                }
                let answer = format!(
                    "{{\"TASK\":\"SUBMIT\",\"RESPONSE\":\"OK\",\"JOB_ID\":\"a-1-1\",\"STATUS\":\"QUEUED\",\"ATTEMPT\":0,\"ID\":{}}}\n",
                    value["ID"]
                );
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
            }
        });
        assert_eq!(submit_all(&address, 5, Duration::from_millis(50), false), Ok(5));
        let keys = seen.lock().unwrap();
        assert_eq!((keys.len(), keys.iter().collect::<BTreeSet<_>>().len()), (6, 5));
    }
}
