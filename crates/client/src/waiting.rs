//! Waits for a job to finish. It forwards the job's output, and repeats the query until the job has finished or the
//! time limit expires. Once the job is accepted, losing a master never ends the wait, which continues on whichever
//! master has the job.

use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, CauseCodes};
use mutirao_wire::output_cursor::OutputCursor;
use mutirao_wire::text::printable;
use mutirao_wire::{
    Address, Body, ErrorCode, JobAnswer, JobId, JobOutput, JobRecord, JobRef, JobTask, JobView, MAX_WAIT, Message,
    RecordsAnswer, RecordsQuery, RequestId, ResultQuery, Watch,
};

use super::ask::{AskError, NodeReply, RETRY_BACKOFF, RequestChannel, ask, check_reply, unexpected};
use super::connection::ConnectionError;
use super::failover::{JobLocation, PendingSubmission, SubmitRecovery};
use super::masters::OUTAGE_TIMEOUT;
use super::question::{TypedAnswer, question};
use super::read_position::PositionReporter;
use super::stalls::StallNotifier;

/// If the job has not started after this time, the user is told why.
const EXPLAIN_AFTER: Duration = Duration::from_secs(2);

/// The `ID` of the query that asks why the job has not started.
const REASON_ID: &str = "reason";

/// The `ID` of a query that only carries the output cursor.
const CURSOR_ID: &str = "bookmark";

/// Asks the master whether any worker can run an accepted job. Returns a note for the user if none can, and `None`
/// otherwise or if the master does not answer.
pub fn check_no_worker(channel: &mut dyn RequestChannel, job: &JobId) -> Option<String> {
    let reply = ask(channel, status_query(JobRef::Id(job.clone()), None), Duration::ZERO).ok()?;
    let codes = reply.cause_codes();
    let job = JobAnswer::of(reply.message.body)?.job;
    let note = no_worker_note(&job, &codes)?;
    channel.mark_reported(job.reason.as_deref()?);
    Some(note)
}

/// The record of a job, in the form that `query` asks for. `None` if the master does not give it.
pub fn record_of(channel: &mut dyn RequestChannel, job: &JobId, mut query: RecordsQuery) -> Option<JobRecord> {
    query.job_id = Some(job.clone());
    let (_, page) = question::<RecordsAnswer>(channel, Body::Records(Box::new(query)), Duration::ZERO).ok()?;
    page.jobs.into_iter().next()
}

/// A note for the user if a job has run again because there was evidence against its worker.
pub fn rerun_note(channel: &mut dyn RequestChannel, job: &JobView) -> Option<String> {
    if job.attempt <= 1 {
        return None;
    }
    let record = record_of(channel, &job.job_id, RecordsQuery { newest: Some(1), ..RecordsQuery::default() })?;
    Some(format!(
        "note: job {} ran again, because its worker may be at fault, and the result is that of its last attempt. It \
         first failed {}",
        job.job_id,
        printable(&record.moved_after?)
    ))
}

/// A query for the state of a job, without its output. The node may delay the answer by `wait` until the job ends.
pub fn status_query(job: JobRef, wait: Option<Duration>) -> Body {
    Body::Result(Box::new(ResultQuery { job, wait, output: Watch::No, cursor: None }))
}

/// A `RESULT` that tells the master how far the client has read a job's output.
pub(crate) fn cursor_query(job: JobRef, cursor: OutputCursor) -> Body {
    Body::Result(Box::new(ResultQuery { job, wait: None, output: Watch::No, cursor: Some(cursor) }))
}

fn no_worker_note(job: &JobView, codes: &CauseCodes) -> Option<String> {
    let cause = codes.cause();
    let fits_nowhere = cause.is_unplaceable() || cause == Cause::FailsHere;
    let may_borrow = codes.help.contains(&Cause::MayBorrow) && !codes.help.contains(&Cause::StaysHere);
    let until = match may_borrow {
        _ if cause == Cause::AwaitsAllocation => "a worker connects",
        true if fits_nowhere => "a suitable worker connects or is borrowed",
        false if fits_nowhere || cause == Cause::NotOffered => "a suitable worker connects",
        _ => return None,
    };
    let why = printable(job.reason.as_deref()?.trim_start_matches("waits: "));
    Some(format!("{why}; the job is kept until {until}"))
}

/// A callback that receives the id of an accepted job, and the master that has it.
pub type OnAccepted<'a> = dyn FnMut(&JobId, &Address) + 'a;

/// Waits for one job, with these settings and callbacks.
pub struct JobWaiter<'a> {
    /// Time limit; `None` waits until the job has ended.
    pub until: Option<Instant>,
    /// Whether to request the output of the job.
    pub output: Watch,
    /// Receives the output of the job.
    pub print: &'a mut dyn FnMut(&JobOutput),
    /// Called once with the id of a submitted job when the job is accepted.
    pub on_accepted: Option<&'a mut OnAccepted<'a>>,
    /// The sleep function used between retries.
    pub pause: &'a mut dyn FnMut(Duration),
    /// Tells the user why the job has not started yet.
    pub notify: fn(&str),
    /// Whether to also tell the user that a job that takes a while is running.
    pub reports_running: bool,
}

impl JobWaiter<'_> {
    /// The `WAIT_MS` value for a query that is sent now.
    pub fn wait(&self) -> Duration {
        let left = self.until.map(|until| until.saturating_duration_since(Instant::now()));
        // Round up to whole milliseconds. Rounding down would cause many short queries just before the deadline.
        let whole =
            |left: Duration| Duration::from_millis(u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
        left.map_or(MAX_WAIT, whole).min(MAX_WAIT)
    }

    fn is_expired(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Sends `first`, a SUBMIT or RESULT with `WAIT_MS`, and repeats the query until the end. Returns the last answer:
    /// a redirect of a SUBMIT, or the job, which has ended unless the time limit was reached.
    pub fn run(&mut self, channel: &mut dyn RequestChannel, first: Body) -> Result<NodeReply, AskError> {
        let options = if let Body::Submit(submission) = &first { Some(&submission.options) } else { None };
        let mut submission = PendingSubmission::new(first.as_submit().and_then(|submit| submit.key.clone()), options);
        let mut question = first;
        let mut wait_state = JobWaitState { has_connected: channel.has_reached_master(), ..JobWaitState::default() };
        if self.output.is_wanted() && channel.second_connection().is_some() {
            wait_state.reader = Some(crate::engine::new_key());
        }
        let mut backoff = RETRY_BACKOFF;
        let mut down_since: Option<Instant> = None;
        let mut reported_outage = false;
        loop {
            let began = Instant::now();
            let error = match self.ask(channel, &question, &mut wait_state) {
                Ok(reply) => {
                    let Body::JobAnswer(answer) = &reply.message.body else { return Ok(reply) };
                    if answer.job.status.is_ended() || self.is_expired() {
                        if let Some(cursor) = wait_state.cursor().filter(|cursor| cursor.attempt > 0) {
                            let done = OutputCursor { is_done: true, ..cursor };
                            let query = cursor_query(JobRef::Id(answer.job.job_id.clone()), done);
                            // If this fails, the master keeps the output until it expires.
                            let _: Result<_, _> = ask(channel, query, Duration::ZERO);
                        }
                        return Ok(reply);
                    }
                    None
                }
                Err(error) => Some(error),
            };
            if error.is_none() || wait_state.reached_holder {
                down_since = None;
                reported_outage = false;
            }
            if let Some(error) = error {
                let downtime = down_since.get_or_insert_with(Instant::now).elapsed();
                let job = match (&wait_state.job, &question) {
                    (Some(id), _) => Some(JobRef::Id(id.clone())),
                    (None, Body::Result(query)) => Some(query.job.clone()),
                    (None, _) => None,
                };
                let queried = channel.address().clone();
                let awaited = match job {
                    Some(job) => relocate_job(channel, &job, &error, &mut wait_state)?,
                    None => match submission.on_error(channel, &error, wait_state.refusal) {
                        SubmitRecovery::Accepted(job) => {
                            self.record_accepted(&job, channel.address(), &mut wait_state);
                            Some(queried.clone())
                        }
                        SubmitRecovery::Resend if downtime < OUTAGE_TIMEOUT && !self.is_expired() => {
                            Some(queried.clone())
                        }
                        SubmitRecovery::Resend | SubmitRecovery::Fail => return Err(submission.give_up(error)),
                    },
                };
                let Some(awaited) = awaited else { return Err(error) };
                if *channel.address() == queried && self.is_expired() {
                    return wait_state.last.filter(|job| !job.status.is_ended()).map(last_known_reply).ok_or(error);
                }
                if downtime >= EXPLAIN_AFTER && !std::mem::replace(&mut reported_outage, true) {
                    let why = if awaited == queried { error.to_string() } else { format!("{awaited} does not answer") };
                    (self.notify)(&format!("waiting: {why}; no other master has the job"));
                }
            }
            // Back off if the query returned quickly, to avoid a busy loop.
            if began.elapsed() < RETRY_BACKOFF.longest {
                (self.pause)(backoff.fail());
            } else {
                backoff = RETRY_BACKOFF;
            }
            match &wait_state.job {
                Some(id) => question = self.query(JobRef::Id(id.clone())),
                None => self.refresh_wait(&mut question),
            }
        }
    }

    /// Records that a master has accepted the job.
    fn record_accepted(&mut self, job: &JobView, master: &Address, wait_state: &mut JobWaitState) {
        if let Some(on_accepted) = self.on_accepted.take() {
            on_accepted(&job.job_id, master);
        }
        wait_state.job = Some(job.job_id.clone());
        wait_state.last = Some(job.clone());
    }

    /// The next query for a job.
    pub fn query(&self, job: JobRef) -> Body {
        Body::Result(Box::new(ResultQuery { job, wait: Some(self.wait()), output: self.output, cursor: None }))
    }

    /// Updates the request's `WAIT_MS` to the remaining time.
    fn refresh_wait(&self, question: &mut Body) {
        match question {
            Body::Submit(submission) => submission.submit.wait = submission.submit.wait.map(|_| self.wait()),
            Body::Result(query) => query.wait = query.wait.map(|_| self.wait()),
            _ => {}
        }
    }

    /// Sends one query, passes on the output that arrives, and returns the answer.
    fn ask(
        &mut self,
        channel: &mut dyn RequestChannel,
        question: &Body,
        wait_state: &mut JobWaitState,
    ) -> Result<NodeReply, AskError> {
        wait_state.reached_holder = false;
        wait_state.refusal = Cause::Other;
        let (wait, job) = match (question.as_submit(), question) {
            (Some(submit), _) => (submit.wait, submit.key.clone().map(JobRef::Key)),
            (_, Body::Result(query)) => (query.wait, Some(query.job.clone())),
            _ => (None, None),
        };
        let cursor = wait_state.cursor().zip(job.clone()).map(|(cursor, job)| Message {
            id: RequestId::new(CURSOR_ID),
            body: cursor_query(job, OutputCursor { is_here: true, ..cursor }),
        });
        // Send the output cursor first, so that the master knows where to resume the output. The exception is the first
        // SUBMIT, because the job does not exist before it.
        if (wait_state.has_sent || question.as_submit().is_none())
            && let Some(cursor) = &cursor
        {
            channel.send(cursor)?;
        }
        channel.send(&Message::plain(question.clone()))?;
        wait_state.has_sent = true;
        wait_state.has_connected = true;
        // The request has been sent, so later failures must not be reported as if nothing was sent.
        let lost = |error: AskError, channel: &dyn RequestChannel| match error {
            error if error.is_unreachable() => ConnectionError::Closed(channel.address().clone()).into(),
            error => error,
        };
        let accept_key = match question.as_submit() {
            Some(submit) if self.on_accepted.is_some() => submit.key.clone(),
            _ => None,
        };
        // The SUBMIT is answered only when the job ends, so also send a status query, which is answered as soon as the
        // job is accepted.
        if let Some(key) = &accept_key {
            channel
                .send(&Message::plain(status_query(JobRef::Key(key.clone()), None)))
                .map_err(|it| lost(it, channel))?;
        }
        if question.as_submit().is_some()
            && let Some(cursor) = &cursor
        {
            channel.send(cursor).map_err(|it| lost(it, channel))?;
        }
        if let Some(job) = job.clone().filter(|_| wait.is_some_and(|wait| wait > EXPLAIN_AFTER)) {
            channel
                .send(&Message { id: RequestId::new(REASON_ID), body: status_query(job, Some(EXPLAIN_AFTER)) })
                .map_err(|it| lost(it, channel))?;
        }
        let deadline = Instant::now() + wait.unwrap_or_default() + channel.timeout();
        let mut reported_reason = false;
        let mut last_reason = None;
        let mut stalls = StallNotifier::new(self.notify);
        let mut reporter = PositionReporter::new(channel.second_connection());
        loop {
            let reply = match &job {
                Some(job) => channel.receive_monitored(job, deadline, &mut stalls)?,
                None => channel.receive(Some(deadline))?,
            };
            if reply.message.id.as_ref().is_some_and(|id| id.as_str() == CURSOR_ID) {
                continue;
            }
            if let Body::JobAnswer(answer) = &reply.message.body {
                // Ignore a late answer from an earlier wait, or the wrong job would be queried after a reconnection.
                if reply.message.id.is_some() && matches!(&job, Some(JobRef::Id(id)) if *id != answer.job.job_id) {
                    continue;
                }
                self.record_accepted(&answer.job, channel.address(), wait_state);
                wait_state.reached_holder = true;
            }
            if reply.message.id.as_ref().is_some_and(|id| id.as_str() == REASON_ID) {
                if let Body::JobAnswer(answer) = &reply.message.body
                    && !reported_reason
                    && !answer.job.status.is_ended()
                    && let Some(reason) = &answer.job.reason
                {
                    let codes = reply.cause_codes();
                    let cause = codes.cause();
                    // For a job that waits for dependencies, report the first reason, and then each failure among them.
                    let is_failure = cause == Cause::AwaitsRetry;
                    let before = last_reason.replace(reason.clone());
                    let is_wanted = self.reports_running || cause != Cause::Running;
                    if is_wanted && before.is_none_or(|before| is_failure && before != *reason) {
                        channel.mark_reported(reason);
                        // For a running job, show the attempt instead of the reason, whose worker id would mean nothing
                        // to the user.
                        let runs = format!("is running, in attempt {}", answer.job.attempt);
                        let state = if cause == Cause::Running { runs } else { printable(reason) };
                        (self.notify)(&format!("job {} {state}", answer.job.job_id));
                    }
                    if is_failure || cause == Cause::AwaitsOthers {
                        let body = status_query(JobRef::Id(answer.job.job_id.clone()), Some(EXPLAIN_AFTER));
                        channel
                            .send(&Message { id: RequestId::new(REASON_ID), body })
                            .map_err(|it| lost(it, channel))?;
                    }
                    if cause == Cause::Standby {
                        // Only the master that runs the job has its output.
                        let queried = channel.address().clone();
                        channel.find_job(&JobRef::Id(answer.job.job_id.clone()));
                        if *channel.address() != queried {
                            return Err(ConnectionError::Closed(queried).into());
                        }
                    }
                }
                continue;
            }
            match &reply.message.body {
                Body::JobOutput(output) => {
                    if let Some(new) = wait_state.unseen_output(output) {
                        reporter.print_output(&new, wait_state.cursor().unwrap_or_default(), self.print);
                    }
                }
                Body::JobAnswer(answer) if accept_key.is_some() && answer.task == JobTask::Result => {
                    if let Some(note) = no_worker_note(&answer.job, &reply.cause_codes()) {
                        reported_reason = true;
                        channel.mark_reported(answer.job.reason.as_deref().unwrap_or_default());
                        (self.notify)(&format!("note: {note}"));
                    }
                }
                // Ignore an error for the status query, because the answer to the SUBMIT reports the same error.
                Body::Error(error) if accept_key.is_some() && error.task == JobTask::Result.as_str() => {}
                Body::JobAnswer(_) | Body::Redirect(_) | Body::Error(_) => {
                    wait_state.refusal = reply.cause_codes().cause();
                    return check_reply(channel.address(), reply);
                }
                _ => return Err(unexpected(channel.address(), &reply.line)),
            }
        }
    }
}

/// The state of a wait, kept across queries and reconnections.
#[derive(Default)]
struct JobWaitState {
    /// Whether any connection was made. If the first one fails, the address is probably wrong.
    has_connected: bool,
    /// Whether the last query has reached a master that has the job.
    reached_holder: bool,
    /// Why the last query was refused.
    refusal: Cause,
    /// The id of the job, once it is accepted.
    job: Option<JobId>,
    /// The last state of the job.
    last: Option<JobView>,
    /// The number of the attempt whose output was forwarded last, and the offset up to which it was forwarded.
    printed: (u32, u64),
    /// The id that identifies this client when it reports how much output it has read. `None` if it sends no such
    /// reports.
    reader: Option<String>,
    /// Whether the request has been sent before.
    has_sent: bool,
}

impl JobWaitState {
    fn cursor(&self) -> Option<OutputCursor> {
        let (attempt, through) = self.printed;
        Some(OutputCursor { reader: self.reader.clone()?, attempt, through, ..OutputCursor::default() })
    }

    /// The part of an output chunk that has not been forwarded yet. Some output arrives twice after a reconnection.
    fn unseen_output(&mut self, output: &JobOutput) -> Option<JobOutput> {
        let (Some(at), Some(end)) = (output.at, output.end()) else { return Some(output.clone()) };
        let next = if self.printed.0 == output.attempt { self.printed.1.max(at) } else { at };
        let data = output.data.get(usize::try_from(next - at).ok()?..).filter(|data| !data.is_empty())?.to_vec();
        self.printed = (output.attempt, end);
        Some(JobOutput { at: Some(next), data, ..output.clone() })
    }
}

/// Looks for the job after its query has failed. Returns the master to wait for, or `None` if the error is final.
/// Fails if the job can only be on masters that may not be sent the token.
fn relocate_job(
    channel: &mut dyn RequestChannel,
    job: &JobRef,
    error: &AskError,
    wait_state: &mut JobWaitState,
) -> Result<Option<Address>, ConnectionError> {
    let is_busy = matches!(error, AskError::Refused(_, answer) if answer.retry) && wait_state.job.is_some();
    let is_unavailable = (error.is_unavailable() && wait_state.has_connected) || is_busy;
    let is_unknown = error.is_code(&ErrorCode::NotFound);
    if !(is_unavailable || is_unknown || error.is_unreachable()) {
        return Ok(None);
    }
    let queried = channel.address().clone();
    Ok(match channel.find_job(job) {
        JobLocation::Exposed(master) if is_unknown => return Err(ConnectionError::Unencrypted(master)),
        JobLocation::Found(view) => {
            wait_state.job = Some(view.job_id.clone());
            wait_state.last = Some(*view);
            Some(queried)
        }
        JobLocation::Unavailable(master) if is_unknown || is_unavailable => Some(master),
        _ => is_unavailable.then_some(queried),
    })
}

/// Builds an answer from a job's last known state, for when the wait times out while its master is unavailable.
fn last_known_reply(job: JobView) -> NodeReply {
    let reason = Some("its master does not answer; this is the last known state".to_owned());
    let answer = JobAnswer {
        task: JobTask::Result,
        duplicate: false,
        job: JobView { reason, ..job },
        codes: Default::default(),
    };
    let message = Message::plain(Body::JobAnswer(Box::new(answer)));
    let mut line = Vec::new();
    mutirao_wire::encode(&message, &mut line);
    NodeReply { line: String::from_utf8_lossy(line.trim_ascii_end()).into_owned(), message }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobStatus;

    use mutirao_wire::{ErrorAnswer, Stream, Submit};

    use super::*;
    use crate::scripted::{ScriptStep, ScriptedNode, job, submit};

    fn answer(status: JobStatus) -> ScriptStep {
        ScriptStep::Answer(Body::JobAnswer(Box::new(JobAnswer {
            task: JobTask::Submit,
            duplicate: false,
            job: job(status),
            codes: Default::default(),
        })))
    }

    #[test]
    fn the_id_is_reported_even_if_the_end_of_the_job_is_the_first_answer() {
        let mut ids = Vec::new();
        let mut on_accepted = |id: &JobId, _: &Address| ids.push(id.clone());
        let mut waiting = JobWaiter {
            until: None,
            output: Watch::No,
            print: &mut |_| {},
            on_accepted: Some(&mut on_accepted),
            pause: &mut |_| {},
            notify: |_| {},
            reports_running: true,
        };
        let mut script = ScriptedNode::new("a:1", [answer(JobStatus::Ok)]);
        waiting.run(&mut script, Body::from(submit(Some("k")))).unwrap();
        assert_eq!(ids, [job(JobStatus::Ok).job_id]);
    }

    fn printed(data: &str) -> ScriptStep {
        let job_id = JobId::new("a-1-1").unwrap();
        ScriptStep::Answer(Body::JobOutput(Box::new(JobOutput {
            job_id,
            attempt: 1,
            at: None,
            stream: Stream::Out,
            data: data.into(),
            altered: false,
        })))
    }

    fn run(
        script: &mut ScriptedNode,
        key: Option<&str>,
        until: Option<Instant>,
    ) -> (Result<JobStatus, AskError>, String, usize) {
        let mut out = String::new();
        let mut pauses = 0;
        let mut print = |output: &JobOutput| out += str::from_utf8(&output.data).unwrap();
        let mut pause = |_| pauses += 1;
        let mut waiting = JobWaiter {
            until,
            output: Watch::Bytes,
            print: &mut print,
            on_accepted: None,
            pause: &mut pause,
            notify: |_| {},
            reports_running: true,
        };
        let first = Submit { wait: Some(waiting.wait()), ..submit(key) };
        let outcome = waiting.run(script, Body::from(first)).map(|reply| match reply.message.body {
            Body::JobAnswer(answer) => answer.job.status,
            other => panic!("{other:?}"),
        });
        (outcome, out, pauses)
    }

    #[test]
    fn output_is_forwarded_until_the_job_finishes() {
        let mut script = ScriptedNode::new("a:1", [printed("one "), printed("two"), answer(JobStatus::Ok)]);
        let (outcome, out, _) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), out.as_str()), (JobStatus::Ok, "one two"));
    }

    #[test]
    fn an_unfinished_job_is_queried_again_by_its_id() {
        let acts = [answer(JobStatus::Queued), answer(JobStatus::Running), printed("x"), answer(JobStatus::Buried)];
        let mut script = ScriptedNode::new("a:1", acts);
        let (outcome, out, pauses) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), out.as_str()), (JobStatus::Buried, "x"));
        assert_eq!(pauses, 2, "a node that does not wait is not asked without a pause");
        let requests = script.requests();
        assert!(matches!(requests[0], Body::Submit(_)) && requests.len() == 3);
        for question in &requests[1..] {
            let Body::Result(query) = question else { panic!("{question:?}") };
            assert!(
                query.output == Watch::Bytes
                    && query.wait == Some(MAX_WAIT)
                    && query.job == JobRef::Id(JobId::new("a-1-1").unwrap())
            );
        }
    }

    #[test]
    fn the_id_of_a_job_is_reported_once_it_is_accepted_and_before_it_has_ended() {
        let accepted = JobAnswer {
            task: JobTask::Result,
            duplicate: false,
            job: job(JobStatus::Queued),
            codes: Default::default(),
        };
        let unknown = ErrorAnswer::new("RESULT", ErrorCode::NotFound, "no such key");
        for (key_answer, expected) in
            [(Body::JobAnswer(Box::new(accepted)), "told a-1-1, x"), (Body::Error(Box::new(unknown)), "xtold a-1-1, ")]
        {
            let mut script =
                ScriptedNode::new("a:1", [ScriptStep::Answer(key_answer), printed("x"), answer(JobStatus::Ok)]);
            let transcript = std::cell::RefCell::new(String::new());
            let mut print =
                |output: &JobOutput| transcript.borrow_mut().push_str(str::from_utf8(&output.data).unwrap());
            let mut on_accepted = |id: &JobId, _: &Address| *transcript.borrow_mut() += &format!("told {id}, ");
            let on_accepted = Some(&mut on_accepted as &mut OnAccepted<'_>);
            let pause = &mut |_| ();
            let mut waiting = JobWaiter {
                until: None,
                output: Watch::Bytes,
                print: &mut print,
                on_accepted,
                pause,
                notify: |_| {},
                reports_running: true,
            };
            let first = Submit { wait: Some(MAX_WAIT), ..submit(Some("k")) };
            let reply = waiting.run(&mut script, Body::from(first)).unwrap();
            assert!(matches!(&reply.message.body, Body::JobAnswer(answer) if answer.job.status == JobStatus::Ok));
            assert_eq!(*transcript.borrow(), expected);
            let on_accepted = script.requests();
            assert!(
                matches!(on_accepted.as_slice(), [Body::Submit(_), Body::Result(query)] if query.wait.is_none()),
                "{on_accepted:?}"
            );
        }
    }

    #[test]
    fn a_timeout_returns_the_current_state_of_the_job() {
        let mut script = ScriptedNode::new("a:1", [answer(JobStatus::Queued)]);
        let (outcome, _, _) = run(&mut script, Some("k"), Some(Instant::now()));
        assert_eq!(outcome.unwrap(), JobStatus::Queued);
    }

    #[test]
    fn a_submit_is_resent_after_a_lost_connection_only_if_it_has_a_key() {
        let stopping =
            || ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, "bye"))));
        let acts = || [ScriptStep::Close, ScriptStep::Refuse, ScriptStep::Refuse, stopping(), answer(JobStatus::Ok)];
        let mut script = ScriptedNode::new("a:1", acts());
        let (outcome, _, pauses) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), pauses), (JobStatus::Ok, 4));
        let keys: Vec<_> = script
            .requests()
            .into_iter()
            .map(|body| match body {
                Body::Submit(job) => job.submit.key,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(keys, vec![Some("k".to_owned()); 3]);

        let mut script = ScriptedNode::new("a:1", acts());
        let (outcome, _, pauses) = run(&mut script, None, None);
        assert!(outcome.unwrap_err().is_lost());
        assert_eq!((script.requests().len(), pauses), (1, 0));
    }

    #[test]
    fn an_accepted_job_is_queried_by_id_through_any_number_of_outages() {
        let stopping =
            ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("RESULT", ErrorCode::Stopping, "bye"))));
        let refusals = (0..500).map(|_| ScriptStep::Refuse);
        let acts = [answer(JobStatus::Running), stopping].into_iter().chain(refusals).chain([answer(JobStatus::Ok)]);
        let mut script = ScriptedNode::new("a:1", acts);
        assert_eq!(run(&mut script, Some("k"), None).0.unwrap(), JobStatus::Ok);
        assert!(script.requests()[1..].iter().all(|body| matches!(body, Body::Result(_))));
    }

    #[test]
    fn a_master_that_stops_before_its_first_answer_has_not_refused_the_job() {
        let stopping =
            ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, "bye"))));
        let mut script = ScriptedNode::new("a:1", [stopping, ScriptStep::Refuse, answer(JobStatus::Ok)]);
        assert_eq!(run(&mut script, Some("k"), None).0.unwrap(), JobStatus::Ok);
    }

    #[test]
    fn an_unreachable_or_refusing_node_ends_the_wait_immediately() {
        let (outcome, _, pauses) = run(&mut ScriptedNode::new("a:1", [ScriptStep::Refuse]), Some("k"), None);
        assert!(outcome.unwrap_err().is_unreachable() && pauses == 0);
        let full = ScriptStep::Answer(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::QueueFull, "full"))));
        let (outcome, _, pauses) = run(&mut ScriptedNode::new("a:1", [full]), Some("k"), None);
        assert!(outcome.unwrap_err().is_code(&ErrorCode::QueueFull) && pauses == 0);
    }
}
