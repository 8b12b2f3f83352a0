//! Submits the jobs of a cluster, and counts the results.

use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_client::ask::AskError;
use mutirao_client::connection::Connection;
use mutirao_client::engine::Draft;
use mutirao_client::engine::exchange::Exchange;
use mutirao_client::engine::record::Record;
use mutirao_client::engine::submitter::{Job, Submitter, Verdict};
use mutirao_client::question::each_page_of_jobs;
use mutirao_sorted::SortedMap;
use mutirao_wire::Target;
use mutirao_wire::{Address, JobOptions, JobStatus, JobsQuery, Json, Submit};

/// Time limit for a connection and for each answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Time limit for the master to write the last results to its disk.
const WRITTEN: Duration = Duration::from_secs(5);

/// Time limit for reaching the master.
const GIVE_UP: Duration = Duration::from_secs(30);

/// Submits `count` jobs that sleep. Each has a key, so that none runs twice if it has to be sent again. `local` jobs
/// run only on the master's own workers. Returns the number of accepted jobs, or an error sentence.
pub(super) fn submit_all(address: &Address, count: u32, job: Duration, local: bool) -> Result<u32, String> {
    let Target { service, method } = "sleep.run".parse().expect("it is a valid target");
    let params = Json::new(format!("{{\"ms\":{}}}", job.as_millis())).expect("it is JSON");
    let submit = Submit::new(service, method, params);
    let mut options = JobOptions::default();
    options.local = local;
    let mut exchange = Exchange::new(0, &mutirao_cli_support::credentials::connection(address, PATIENCE), |_| {});
    exchange.jobs.begin_slowly();
    let mut submitter = Submitter::new(exchange, Record::unkept(), GIVE_UP);
    // A cluster that submits before its workers have started would wait for ever.
    submitter.waits_for_room = false;
    while submitter.added < count as usize || !submitter.is_idle() {
        while submitter.added < count as usize && submitter.has_room() {
            let draft = Draft::new(submit.clone(), options.clone());
            let job = Job::new(&submitter.record.run, submitter.added.to_string(), draft, ()).expect("it is short");
            submitter.add(job).map_err(|error| error.to_string())?;
        }
        for ((), verdict) in submitter.turn().map_err(|error| error.to_string())? {
            if let Verdict::Refused(why) | Verdict::Unsure(why) = verdict {
                return Err(why);
            }
        }
    }
    Ok(count)
}

/// Number of jobs of a master by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Ended OK.
    pub(super) ok: u64,
    /// Ended otherwise.
    pub(super) failed: u64,
    /// Waiting or running.
    pub(super) open: u64,
    /// Number of successful jobs by worker id.
    pub(super) by: SortedMap<String, u64>,
}

/// Counts the listed jobs. `ended`: the master has reported that all have ended. The list shows this only after the
/// results are on disk, so the count is repeated until then.
pub(super) fn settled_tally(address: &Address, ended: bool) -> Result<Tally, AskError> {
    let until = Instant::now() + WRITTEN;
    loop {
        let tally = tally(address.clone())?;
        if tally.open == 0 || !ended || Instant::now() >= until {
            return Ok(tally);
        }
        sleep(Duration::from_millis(50));
    }
}

/// Counts all listed jobs.
fn tally(address: Address) -> Result<Tally, AskError> {
    let mut tally = Tally::default();
    let mut node = Connection::telling(address, PATIENCE);
    each_page_of_jobs::<AskError>(&mut node, JobsQuery::default(), |_, _, page| {
        for job in page.jobs.iter().flatten() {
            match job.status {
                JobStatus::Ok => {
                    tally.ok += 1;
                    if let Some(worker) = &job.worker {
                        *tally.by.entry(worker.to_string()).or_default() += 1;
                    }
                }
                status if status.is_ended() => tally.failed += 1,
                _ => tally.open += 1,
            }
        }
        Ok(())
    })?;
    Ok(tally)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::sync::{Arc, Mutex};

    use mutirao_client::scripted::peer;
    use mutirao_sorted::SortedSet;

    use super::*;

    #[test]
    fn who_is_said_to_have_ended_is_counted_once_that_is_written() {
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
        assert_eq!(settled_tally(&address, false).map(|tally| (tally.ok, tally.open)).ok(), Some((0, 1)));
        assert_eq!(settled_tally(&address, true).map(|tally| (tally.ok, tally.open)).ok(), Some((1, 0)));
    }

    #[test]
    fn what_was_lost_on_its_way_is_sent_again_under_the_same_keys() {
        let seen = Arc::<Mutex<Vec<String>>>::default();
        let keys = Arc::clone(&seen);
        let mut calls = 0;
        let address = peer(move |mut stream| {
            calls += 1;
            let mut line = String::new();
            // The first connection fails after two answers, when it has taken a third job.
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
        assert_eq!((keys.len(), keys.iter().collect::<SortedSet<_>>().len()), (6, 5));
    }
}
