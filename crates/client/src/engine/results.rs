//! Follows accepted jobs, and passes on their outcomes in the order in which they end. Its connection goes from master to
//! master while jobs are missing at the current one.

use std::collections::BTreeMap;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_sorted::SortedMap;
use mutirao_wire::cause::{Cause, Facts};
use mutirao_wire::text::printable;
use mutirao_wire::{Address, Body, ErrorCode, JobAnswer, JobId, JobRef, JobStatus, Json, MAX_WAIT, Message, RequestId};

use super::Event;
use super::exchange::Exchange;
use super::pipeline::{Fate, WINDOW};
use super::shelf::Source;
use crate::ask::{AskError, line, refusal};
use crate::connection::WATCH_EVERY;
use crate::question::question;
use crate::silence::news_of_stuck;
use crate::waiting::status_query;

/// How long jobs that the current master does not know wait behind those that it has.
const STAY: Duration = Duration::from_secs(3);

/// If no job ends for this long, the master is asked for the reason.
const EXPLAINED_AFTER: Duration = Duration::from_secs(2);

/// The pause before the next master is asked for jobs that are still missing.
const PAUSE: Duration = Duration::from_millis(200);

/// Further jobs are asked for when there is room for this many, so that their requests share one write.
const REFILL: usize = 64;

/// The most jobs that wait for another master while further ones are asked for at the current one.
const MOST_HELD: usize = 16 * WINDOW;

/// Number of jobs by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Ended with OK.
    pub ok: usize,
    /// Ended otherwise, or unknown to all masters.
    pub failed: usize,
    /// Not ended within the time limit.
    pub unfinished: usize,
}

/// What became of a job.
pub struct Outcome<'a, T> {
    /// The master that has answered.
    pub master: &'a Address,
    /// The id of the job.
    pub id: &'a JobId,
    /// What the caller has said about it.
    pub about: &'a T,
    /// Its status, or FORGOTTEN or UNKNOWN if the master gave none.
    pub status: &'a str,
    /// False if it still waits or runs.
    pub ended: bool,
    /// Its result, if it has one.
    pub result: Option<&'a Json>,
    /// Why it failed, or why its status is not known.
    pub reason: Option<&'a str>,
    /// The code for that reason.
    pub cause: Cause,
}

/// Takes the latest outcomes, and the progress.
type Print<'a, T> = dyn FnMut(&[Outcome<'_, T>], Tally) -> io::Result<()> + 'a;

/// Why results are missing.
#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    /// The master refused a request.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// No master could be reached when the time was over, with the last error.
    #[error("{0}")]
    Lost(String),
    /// The list of the jobs cannot be read.
    #[error("{0}")]
    Jobs(io::Error),
    /// The results cannot be written.
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
}

/// Requests the results of these jobs, until all have ended and no more can follow, or until the time limit.
/// Masters that are away are waited for. Only a limited number of jobs is taken from the source at a time.
pub fn results<T>(
    jobs: &dyn Source<T>,
    mut exchange: Exchange,
    until: Option<Instant>,
    print: &mut Print<'_, T>,
) -> Result<Tally, ResultsError> {
    let mut asked = BTreeMap::<usize, (JobId, T)>::new();
    let mut tally = Tally::default();
    // The masters that do not know a job, and the jobs that are held until the next master is asked.
    let mut denied = SortedMap::<usize, Vec<Address>>::new();
    let mut held = Vec::<usize>::new();
    let mut arrived = Instant::now();
    let mut late_failures = 0;
    let mut failing = super::failing::Failing::default();
    let mut warnings = super::checkpoints::Warnings::default();
    let mut differences = super::terminal::Warnings::default();
    let mut told_away = Vec::new();
    let mut silence = Silence { since: Instant::now(), free: None, told: None };
    loop {
        let room = (WINDOW + held.len().min(MOST_HELD)).saturating_sub(asked.len());
        for _ in 0..if room < REFILL { 0 } else { room } {
            let Some(job) = jobs.next(asked.is_empty()).map_err(ResultsError::Jobs)? else { break };
            asked.insert(exchange.jobs.add(), job);
        }
        failing.tell(&exchange, asked.is_empty());
        if asked.is_empty() {
            return Ok(tally);
        }
        let request = |job: usize| {
            let left = until.map_or(MAX_WAIT, |until| until.saturating_duration_since(Instant::now()));
            // Nodes count whole milliseconds. An answer just before the time is over would be too early.
            let wait = Some((left + Duration::from_millis(1)).min(MAX_WAIT));
            let body = status_query(JobRef::Id(asked[&job].0.clone()), wait);
            line(&Message { id: RequestId::new(job.to_string()), body })
        };
        let answers = exchange.turn(&request, &|id| id.as_str().parse().ok().filter(|job| asked.contains_key(job)))?;
        match asked.values().next() {
            Some((oldest, _)) if answers.is_empty() && !exchange.is_away => silence.explain(&exchange, oldest),
            _ => silence.since = Instant::now(),
        }
        let is_over = until.is_some_and(|until| until <= Instant::now());
        let mut outcomes = Vec::new();
        let mut settled = Vec::new();
        let master = exchange.address().clone();
        for (job, body, cause) in &answers {
            let mut ended = true;
            let (status, view, reason) = match body {
                Body::JobAnswer(answer) if answer.job.status.is_ended() || is_over => {
                    match answer.job.status {
                        JobStatus::Ok => tally.ok += 1,
                        status if status.is_ended() => tally.failed += 1,
                        _ => tally.unfinished += 1,
                    }
                    failing.note(&answer.job);
                    differences.tell(&answer.job, &exchange.client, exchange.show);
                    ended = answer.job.status.is_ended();
                    (answer.job.status.as_str(), Some(&answer.job), answer.job.reason.as_deref())
                }
                Body::Error(error) if error.code == ErrorCode::NotFound => {
                    exchange.client.look_around();
                    let deniers = denied.entry(*job).or_default();
                    if !deniers.contains(&master) {
                        deniers.push(master.clone());
                    }
                    let awaited = exchange.masters().awaited(&JobRef::Id(asked[job].0.clone()), deniers);
                    if awaited.is_empty() {
                        tally.failed += 1;
                        ("FORGOTTEN", None, Some("no master knows this job any more"))
                    } else if is_over && awaited.iter().all(|master| exchange.masters().is_away(master)) {
                        tally.unfinished += 1;
                        ended = false;
                        ("UNKNOWN", None, Some("the master that may have this job does not answer"))
                    } else {
                        exchange.jobs.hold(*job);
                        held.push(*job);
                        continue;
                    }
                }
                Body::Error(error) if !error.retry => {
                    tally.failed += 1;
                    ("UNKNOWN", None, Some(error.detail.as_str()))
                }
                // All requests can be repeated.
                Body::Error(error) => {
                    exchange.lost(refusal(exchange.address(), error));
                    break;
                }
                _ => {
                    exchange.lost(format!("{} answered before the job had ended", exchange.address()));
                    break;
                }
            };
            let (id, about) = &asked[job];
            denied.remove(job);
            settled.push(*job);
            late_failures = 0;
            let result = view.and_then(|view| view.result.as_ref());
            outcomes.push(Outcome { master: &master, id, about, status, ended, result, reason, cause: *cause });
            exchange.jobs.settle(*job, Fate::Accepted { known: false });
        }
        if !outcomes.is_empty() {
            print(&outcomes, tally)?;
            outcomes.iter().filter(|job| job.ended).for_each(|job| warnings.tell(job.id, job.result, exchange.show));
        }
        for job in settled.iter() {
            _ = asked.remove(job);
        }
        let others = exchange.masters().others(&master);
        let pause = exchange.jobs.pause();
        if pause.is_some() {
            late_failures += usize::from(is_over);
            // Each master gets two chances: one to be seen away, and one to answer for what is left.
            if late_failures > 2 * others.len() {
                return Err(ResultsError::Lost(exchange.jobs.last_trouble));
            }
            if exchange.masters().is_away(&master) && !told_away.contains(&master) {
                told_away.push(master.clone());
                (exchange.show)(Event::MasterAway(&exchange.jobs.last_trouble));
            }
        } else if held.is_empty() || (!exchange.jobs.is_idle() && arrived.elapsed() < STAY) {
            continue;
        }
        sleep(pause.unwrap_or(PAUSE).min(2 * PAUSE));
        exchange.jobs.release(held.drain(..));
        exchange.move_to(others.first().unwrap_or(&master));
        arrived = Instant::now();
    }
}

/// Tells the user when no job ends because a predecessor has failed, or no worker can run them.
struct Silence {
    /// When a job last ended, or the master was asked why none does.
    since: Instant,
    /// A job that was found to wait for no other one, and is asked about less often.
    free: Option<JobId>,
    told: Option<String>,
}

impl Silence {
    fn explain(&mut self, exchange: &Exchange, job: &JobId) {
        let pause = if self.free.as_ref() == Some(job) { WATCH_EVERY } else { EXPLAINED_AFTER };
        if self.since.elapsed() < pause {
            return;
        }
        let query = status_query(JobRef::Id(job.clone()), None);
        let answer = question::<JobAnswer>(&mut exchange.client.another(), query, Duration::ZERO);
        self.since = Instant::now();
        let Ok((lines, answer)) = answer else { return };
        let cause = Facts::of_job(&lines[0], &answer.job).cause();
        if let Some(line) = news_of_stuck(&answer.job, cause, exchange.masters()) {
            (exchange.show)(Event::Explained(&line));
        }
        let reason = answer.job.reason.unwrap_or_default();
        if cause == Cause::AwaitsRetry {
            if self.told.as_ref() != Some(&reason) {
                (exchange.show)(Event::Explained(&format!("job {job} {}", printable(&reason))));
            }
        } else if answer.job.status != JobStatus::Delayed {
            self.free = Some(job.clone());
        }
        self.told = Some(reason);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};

    use crate::connection::Connection;
    use crate::scripted::peer;
    use crossbeam_channel::unbounded;

    use super::*;

    #[test]
    fn every_job_has_its_outcome_though_the_connection_breaks() {
        // Each connection answers two queries and then fails.
        let master = peer(|mut stream| {
            for _ in 0..2 {
                let mut question = String::new();
                if stream.read_line(&mut question).unwrap_or(0) == 0 {
                    return;
                }
                let question: serde_json::Value = serde_json::from_str(&question).unwrap();
                let id = &question["ID"];
                let job = &question["JOB_ID"];
                let end = if *job == "a-1-3" { "\"NOK\",\"REASON\":\"no ink\"" } else { "\"OK\",\"RESULT\":1.0" };
                let answer = format!(
                    "{{\"TASK\":\"RESULT\",\"RESPONSE\":\"OK\",\"JOB_ID\":{job},\"STATUS\":{end},\"ATTEMPT\":1,\"ID\":{id}}}\n"
                );
                stream.get_mut().write_all(answer.as_bytes()).unwrap();
            }
        });
        let (accepted, jobs) = unbounded();
        for nth in 1..=5 {
            let job_id = JobId::new(format!("a-1-{nth}")).unwrap();
            accepted.send((job_id, nth)).unwrap();
        }
        drop(accepted);
        let mut lines = Vec::new();
        let mut print = |jobs: &[Outcome<'_, u32>], _| {
            for Outcome { about, id, status, result, reason, .. } in jobs {
                lines.push(format!("{about} {id} {status} {}", result.map(Json::as_str).or(*reason).unwrap()));
            }
            Ok(())
        };
        let exchange = Exchange::patient(&Connection::new(master, Duration::from_secs(20)), |_| {});
        let tally = results(&jobs, exchange, None, &mut print).unwrap();
        assert_eq!(tally, Tally { ok: 4, failed: 1, unfinished: 0 });
        lines.sort_unstable();
        assert_eq!(
            lines,
            ["1 a-1-1 OK 1.0", "2 a-1-2 OK 1.0", "3 a-1-3 NOK no ink", "4 a-1-4 OK 1.0", "5 a-1-5 OK 1.0"]
        );
    }
}
