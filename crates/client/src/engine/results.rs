//! Waits for accepted jobs, and reports their outcomes in completion order. Jobs that the current master does not know
//! are looked up on each of the other masters in turn.

use std::collections::BTreeMap;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::cause::Cause;
use mutirao_wire::text::printable;
use mutirao_wire::{Address, Body, ErrorCode, JobAnswer, JobId, JobRef, JobStatus, Json, MAX_WAIT, Message, RequestId};

use super::EngineEvent;
use super::exchange::PipelinedRequests;
use super::pipeline::{SubmitOutcome, WINDOW};
use super::spill_map::AcceptedJobs;
use crate::ask::{AskError, encode_line, refusal};
use crate::connection::{ConnectionError, LIVENESS_INTERVAL};
use crate::outside::{ResultCheck, RunningJobs};
use crate::question::question;
use crate::stalls::stuck_job_note;
use crate::waiting::status_query;

/// How long to stay with the current master while other jobs are waiting to be looked up elsewhere.
const SWITCH_AFTER: Duration = Duration::from_secs(3);

/// If no job finishes for this long, the master is asked why.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// The delay before asking the next master about jobs that have not been found.
const SWITCH_DELAY: Duration = Duration::from_millis(200);

/// New jobs are taken from the source only once the send window has room for this many, so that their status requests
/// go out in one write.
const REFILL_THRESHOLD: usize = 64;

/// Jobs that the current master does not know wait to be looked up on another. Up to this many of them do not count
/// against the send window.
const MAX_HELD: usize = 16 * WINDOW;

/// Number of jobs by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutcomeCounts {
    /// Jobs that succeeded.
    pub ok: usize,
    /// Jobs that finished unsuccessfully, or that no master knows.
    pub failed: usize,
    /// How many of the `failed` jobs were cancelled.
    pub cancelled: usize,
    /// Jobs that did not finish within the time limit.
    pub unfinished: usize,
}

/// The status of a job, or why no master gave one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CollectedStatus {
    Known(JobStatus),
    /// No master has a record of the job.
    Forgotten,
    /// The master did not answer, or refused the request.
    Unknown,
}

impl CollectedStatus {
    pub fn is_ok(self) -> bool {
        self == CollectedStatus::Known(JobStatus::Ok)
    }

    /// The status as it is written in JSON and in saved results.
    pub fn as_str(self) -> &'static str {
        match self {
            CollectedStatus::Known(status) => status.as_str(),
            CollectedStatus::Forgotten => "FORGOTTEN",
            CollectedStatus::Unknown => "UNKNOWN",
        }
    }

    /// The inverse of [`CollectedStatus::as_str`].
    pub fn parse(text: &str) -> CollectedStatus {
        match text {
            "FORGOTTEN" => CollectedStatus::Forgotten,
            _ => JobStatus::parse(text).map_or(CollectedStatus::Unknown, CollectedStatus::Known),
        }
    }
}

/// The outcome of a job, as reported by a master.
pub struct CollectedJob<'a, T> {
    /// The master that reported the outcome.
    pub master: &'a Address,
    pub id: &'a JobId,
    /// The caller's own data about the job.
    pub info: &'a T,
    pub status: CollectedStatus,
    /// False if the job is still waiting or running.
    pub ended: bool,
    /// The job's result, if it has one.
    pub result: Option<&'a Json>,
    /// The reason why the job failed, or why its status is unknown.
    pub reason: Option<&'a str>,
    /// The cause code for `reason`.
    pub cause: Cause,
}

impl<T> CollectedJob<'_, T> {
    /// A word for the job's status, followed by the reason if there is one.
    pub fn with_reason(&self, status: &str) -> String {
        self.reason.map_or_else(|| status.to_owned(), |reason| format!("{status}: {reason}"))
    }
}

/// A callback that receives the latest outcomes and the running totals.
type OutcomeHandler<'a, T> = dyn FnMut(&[CollectedJob<'_, T>], OutcomeCounts) -> io::Result<()> + 'a;

/// An error while collecting results.
#[derive(Debug, thiserror::Error)]
pub enum ResultsError {
    /// The master refused a request.
    #[error(transparent)]
    Ask(#[from] AskError),
    /// No master was reachable when the time limit expired. Contains the last error.
    #[error("{0}")]
    Lost(String),
    /// The list of the jobs cannot be read.
    #[error("{0}")]
    Jobs(io::Error),
    /// The results cannot be written.
    #[error("standard output: {0}")]
    Output(#[from] io::Error),
}

/// Collects the results of these jobs until all have finished and the source is exhausted, or until the deadline. It
/// waits for unavailable masters, and takes only a bounded number of jobs from the source at a time. A job whose result
/// `check` does not accept is reported as failed.
pub fn collect_results<T>(
    jobs: &dyn AcceptedJobs<T>,
    mut exchange: PipelinedRequests,
    until: Option<Instant>,
    check: &ResultCheck,
    print: &mut OutcomeHandler<'_, T>,
) -> Result<OutcomeCounts, ResultsError> {
    let mut pending = BTreeMap::<usize, (JobId, T)>::new();
    let mut counts = OutcomeCounts::default();
    // For each job, the masters that do not know it. Such jobs are held back until the next master is asked.
    let mut not_found_at = BTreeMap::<usize, Vec<Address>>::new();
    let mut held = Vec::<usize>::new();
    let mut switched_at = Instant::now();
    let mut late_failures = 0;
    let mut failing = super::failing_workers::FailingWorkers::default();
    let mut warnings = super::checkpoints::CheckpointWarnings::default();
    let mut differences = super::terminal::TerminalWarnings::default();
    let mut reported_down = Vec::new();
    let mut stalls = StallReporter { since: Instant::now(), unblocked: None, reported: None };
    let mut running = RunningJobs::new(check);
    loop {
        let capacity = (WINDOW + held.len().min(MAX_HELD)).saturating_sub(pending.len());
        for _ in 0..if capacity < REFILL_THRESHOLD { 0 } else { capacity } {
            let Some(job) = jobs.next(pending.is_empty()).map_err(ResultsError::Jobs)? else { break };
            pending.insert(exchange.jobs.add(), job);
        }
        failing.report(&exchange, pending.is_empty());
        if pending.is_empty() {
            return Ok(counts);
        }
        let request = |job: usize| {
            let left = until.map_or(MAX_WAIT, |until| until.saturating_duration_since(Instant::now()));
            // Round up, because nodes count whole milliseconds and must not answer just before the deadline.
            let wait = Some((left + Duration::from_millis(1)).min(MAX_WAIT));
            let body = status_query(JobRef::Id(pending[&job].0.clone()), wait);
            encode_line(&Message { id: RequestId::new(job.to_string()), body })
        };
        let mut answers =
            exchange.poll(&request, &|id| id.as_str().parse().ok().filter(|job| pending.contains_key(job)))?;
        match pending.values().next() {
            Some((oldest, _)) if answers.is_empty() && !exchange.is_unavailable => stalls.explain(&exchange, oldest),
            _ => stalls.since = Instant::now(),
        }
        for (_, body, _) in &mut answers {
            if let Body::JobAnswer(answer) = body {
                check.apply(&exchange.client, &mut answer.job);
            }
        }
        if let (Some((oldest, _)), false) = (pending.values().next(), exchange.is_unavailable) {
            running.look(&exchange.client, oldest, |job| pending.values().any(|(id, _)| id == job));
        }
        let timed_out = until.is_some_and(|until| until <= Instant::now());
        let mut outcomes = Vec::new();
        let mut settled = Vec::new();
        let master = exchange.address().clone();
        for (job, body, cause) in &answers {
            let mut ended = true;
            let (status, view, reason) = match body {
                Body::JobAnswer(answer) if answer.job.status.is_ended() || timed_out => {
                    match answer.job.status {
                        JobStatus::Ok => counts.ok += 1,
                        status if status.is_ended() => counts.failed += 1,
                        _ => counts.unfinished += 1,
                    }
                    counts.cancelled += usize::from(answer.job.status == JobStatus::Cancelled);
                    failing.on_job_ended(&answer.job);
                    differences.report(&answer.job, &exchange.client, exchange.show);
                    ended = answer.job.status.is_ended();
                    (CollectedStatus::Known(answer.job.status), Some(&answer.job), answer.job.reason.as_deref())
                }
                Body::Error(error) if error.code == ErrorCode::NotFound => {
                    exchange.client.refresh_masters();
                    let tried = not_found_at.entry(*job).or_default();
                    if !tried.contains(&master) {
                        tried.push(master.clone());
                    }
                    let awaited = exchange.masters().possible_holders(&JobRef::Id(pending[job].0.clone()), tried);
                    if let Some(master) = exchange.masters().first_if_all_exposed(&awaited) {
                        return Err(AskError::from(ConnectionError::Unencrypted(master)).into());
                    }
                    if awaited.is_empty() {
                        counts.failed += 1;
                        (CollectedStatus::Forgotten, None, Some("no master knows this job any more"))
                    } else if timed_out && awaited.iter().all(|master| exchange.masters().is_unavailable(master)) {
                        counts.unfinished += 1;
                        ended = false;
                        (CollectedStatus::Unknown, None, Some("the master that may have this job does not answer"))
                    } else {
                        exchange.jobs.hold(*job);
                        held.push(*job);
                        continue;
                    }
                }
                Body::Error(error) if !error.retry => {
                    counts.failed += 1;
                    (CollectedStatus::Unknown, None, Some(error.detail.as_str()))
                }
                // Reconnect and resend, which is safe because all these requests are idempotent.
                Body::Error(error) => {
                    exchange.on_lost(refusal(exchange.address(), error));
                    break;
                }
                _ => {
                    exchange.on_lost(format!("{} answered before the job had finished", exchange.address()));
                    break;
                }
            };
            let (id, info) = &pending[job];
            not_found_at.remove(job);
            settled.push(*job);
            late_failures = 0;
            let result = view.and_then(|view| view.result.as_ref());
            outcomes.push(CollectedJob { master: &master, id, info, status, ended, result, reason, cause: *cause });
            exchange.jobs.on_answer(*job, SubmitOutcome::Accepted { known: false });
        }
        if !outcomes.is_empty() {
            print(&outcomes, counts)?;
            outcomes.iter().filter(|job| job.ended).for_each(|job| warnings.report(job.id, job.result, exchange.show));
        }
        for job in settled.iter() {
            _ = pending.remove(job);
        }
        let others = exchange.masters().others(&master);
        let delay = exchange.jobs.take_backoff();
        if delay.is_some() {
            late_failures += usize::from(timed_out);
            // Once the deadline has passed, give up after two failures per other master. One try may only reveal that a
            // master is unavailable, and a second is needed to ask about the remaining jobs.
            if late_failures > 2 * others.len() {
                return Err(ResultsError::Lost(exchange.jobs.last_error));
            }
            if exchange.masters().is_unavailable(&master) && !reported_down.contains(&master) {
                reported_down.push(master.clone());
                (exchange.show)(EngineEvent::MasterUnavailable(&exchange.jobs.last_error));
            }
        } else if held.is_empty() || (!exchange.jobs.is_idle() && switched_at.elapsed() < SWITCH_AFTER) {
            continue;
        }
        sleep(delay.unwrap_or(SWITCH_DELAY).min(2 * SWITCH_DELAY));
        exchange.jobs.release(held.drain(..));
        exchange.switch_to(others.first().unwrap_or(&master));
        switched_at = Instant::now();
    }
}

/// Tells the user when no job finishes because a dependency has failed, or because no worker can run the jobs.
struct StallReporter {
    /// When a job last finished, or when the master was last asked about the stall.
    since: Instant,
    /// A job known not to be waiting for a dependency, which is therefore polled less often.
    unblocked: Option<JobId>,
    reported: Option<String>,
}

impl StallReporter {
    fn explain(&mut self, exchange: &PipelinedRequests, job: &JobId) {
        let delay = if self.unblocked.as_ref() == Some(job) { LIVENESS_INTERVAL } else { EXPLAIN_AFTER };
        if self.since.elapsed() < delay {
            return;
        }
        let query = status_query(JobRef::Id(job.clone()), None);
        let answer = question::<JobAnswer>(&mut exchange.client.duplicate(), query, Duration::ZERO);
        self.since = Instant::now();
        let Ok((_, answer)) = answer else { return };
        let codes = answer.codes;
        if let Some(line) = stuck_job_note(&answer.job, &codes, exchange.masters()) {
            (exchange.show)(EngineEvent::Explanation(&line));
        }
        let reason = answer.job.reason.unwrap_or_default();
        if codes.cause() == Cause::AwaitsRetry {
            if self.reported.as_ref() != Some(&reason) {
                (exchange.show)(EngineEvent::Explanation(&format!("job {job} {}", printable(&reason))));
            }
        } else if answer.job.status != JobStatus::Delayed {
            self.unblocked = Some(job.clone());
        }
        self.reported = Some(reason);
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
        let mut print = |jobs: &[CollectedJob<'_, u32>], _| {
            for CollectedJob { info, id, status, result, reason, .. } in jobs {
                lines.push(format!(
                    "{info} {id} {} {}",
                    status.as_str(),
                    result.map(Json::as_str).or(*reason).unwrap()
                ));
            }
            Ok(())
        };
        let exchange = PipelinedRequests::long_polling(&Connection::new(master, Duration::from_secs(20)), |_| {});
        let counts = collect_results(&jobs, exchange, None, &ResultCheck::default(), &mut print).unwrap();
        assert_eq!(counts, OutcomeCounts { ok: 4, failed: 1, cancelled: 0, unfinished: 0 });
        lines.sort_unstable();
        assert_eq!(
            lines,
            ["1 a-1-1 OK 1.0", "2 a-1-2 OK 1.0", "3 a-1-3 NOK no ink", "4 a-1-4 OK 1.0", "5 a-1-5 OK 1.0"]
        );
    }
}
