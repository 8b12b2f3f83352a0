//! Waits for the end of a job. Passes on its output, and repeats the query until the job has ended or the time limit is
//! reached. Once the job is accepted, the loss of a master never ends the wait: it goes on wherever the job turns up.

use std::time::{Duration, Instant};

use mutirao_wire::cause::{Cause, Extra, Facts};
use mutirao_wire::reader::Bookmark;
use mutirao_wire::text::printable;
use mutirao_wire::{
    Address, Body, ErrorCode, JobAnswer, JobId, JobOutput, JobRecord, JobRef, JobTask, JobView, MAX_WAIT, Message,
    RecordsAnswer, RecordsQuery, RequestId, ResultQuery, Watch,
};

use super::ask::{AskError, Conversation, PAUSES, Reply, accept, ask, unexpected};
use super::connection::ConnectionError;
use super::failover::{Next, Search, Submission};
use super::masters::AWAY;
use super::question::{Answer, question};
use super::reading::Reporter;
use super::silence::Silence;

/// If the job has not started after this time, the user is told why.
const TOLD_AFTER: Duration = Duration::from_secs(2);

/// The `ID` of the query for that reason.
const REASON: &str = "reason";

/// The `ID` of a query that only carries a bookmark.
const BOOKMARK: &str = "bookmark";

/// Asks the master whether no worker can run an accepted job, and returns a sentence about it. `None` if a worker can,
/// or if the master does not answer.
pub fn nobody_offers(talk: &mut dyn Conversation, job: &JobId) -> Option<String> {
    let reply = ask(talk, status_query(JobRef::Id(job.clone()), None), Duration::ZERO).ok()?;
    let facts = reply.facts();
    let job = JobAnswer::of(reply.message.body)?.job;
    let note = no_worker_note(&job, &facts)?;
    talk.note_told(job.reason.as_deref()?);
    Some(note)
}

/// The record of a job, in the form that `query` asks for. `None` if the master does not give it.
pub fn record_of(talk: &mut dyn Conversation, job: &JobId, mut query: RecordsQuery) -> Option<JobRecord> {
    query.job_id = Some(job.clone());
    let (_, page) = question::<RecordsAnswer>(talk, Body::Records(Box::new(query)), Duration::ZERO).ok()?;
    // An older master ignores `JOB_ID`.
    page.jobs.into_iter().find(|record| record.view.job_id == *job)
}

/// A query for the state of a job, without its output. The node may delay the answer by `wait` until the job ends.
pub fn status_query(job: JobRef, wait: Option<Duration>) -> Body {
    Body::Result(Box::new(ResultQuery { job, wait, output: Watch::No }))
}

fn no_worker_note(job: &JobView, facts: &Facts) -> Option<String> {
    let cause = facts.cause();
    let fits_nowhere = cause.is_misfit() || cause == Cause::FailsHere;
    let may_borrow = facts.help.contains(&Cause::MayBorrow) && !facts.help.contains(&Cause::StaysHere);
    let until = match may_borrow {
        _ if cause == Cause::AwaitsAllocation => "a worker comes",
        true if fits_nowhere => "one comes or is borrowed",
        false if fits_nowhere || cause == Cause::NotOffered => "one comes",
        _ => return None,
    };
    let why = printable(job.reason.as_deref()?.trim_start_matches("waits: "));
    Some(format!("{why}; the job is kept until {until}"))
}

/// Takes the id of an accepted job, and the master that has it.
pub type OnAccepted<'a> = dyn FnMut(&JobId, &Address) + 'a;

/// Settings for waiting.
pub struct Waiting<'a> {
    /// Time limit; `None` waits until the job has ended.
    pub until: Option<Instant>,
    /// Whether to request the output of the job.
    pub output: Watch,
    /// Receives the output of the job.
    pub print: &'a mut dyn FnMut(&JobOutput),
    /// Called once with the id of a submitted job when the job is accepted.
    pub told: Option<&'a mut OnAccepted<'a>>,
    /// Pauses for this time.
    pub pause: &'a mut dyn FnMut(Duration),
    /// Tells the user why the job has not started yet.
    pub tell: fn(&str),
}

impl Waiting<'_> {
    /// `WAIT_MS` for a query that is sent at this moment.
    pub fn wait(&self) -> Duration {
        let left = self.until.map(|until| until.saturating_duration_since(Instant::now()));
        // Round up to whole milliseconds. Rounding down would cause many short queries just before the deadline.
        let whole =
            |left: Duration| Duration::from_millis(u64::try_from(left.as_micros().div_ceil(1000)).unwrap_or(u64::MAX));
        left.map_or(MAX_WAIT, whole).min(MAX_WAIT)
    }

    fn is_over(&self) -> bool {
        self.until.is_some_and(|until| until <= Instant::now())
    }

    /// Sends `first`, a SUBMIT or RESULT with `WAIT_MS`, and repeats the query until the end. Returns the last answer:
    /// a redirect of a SUBMIT, or the job, which has ended unless the time limit was reached.
    pub fn run(&mut self, talk: &mut dyn Conversation, first: Body) -> Result<Reply, AskError> {
        let options = if let Body::SubmitWith(with) = &first { Some(&with.options) } else { None };
        let mut submission = Submission::new(first.as_submit().and_then(|submit| submit.key.clone()), options);
        let mut question = first;
        let mut seen = Seen { has_connected: talk.is_acquainted(), ..Seen::default() };
        if self.output.is_wanted() && talk.second().is_some() {
            seen.reader = Some(crate::engine::new_key());
        }
        let mut pauses = PAUSES;
        let mut away_since: Option<Instant> = None;
        let mut told_away = false;
        loop {
            let began = Instant::now();
            let error = match self.ask(talk, &question, &mut seen) {
                Ok(reply) => {
                    let Body::JobAnswer(answer) = &reply.message.body else { return Ok(reply) };
                    if answer.job.status.is_ended() || self.is_over() {
                        if let Some(bookmark) = seen.bookmark().filter(|bookmark| bookmark.attempt > 0) {
                            let done = Extra::Bookmark(Bookmark { is_done: true, ..bookmark });
                            let query = status_query(JobRef::Id(answer.job.job_id.clone()), None).with(done);
                            // If this fails, the master keeps the output until it expires.
                            let _: Result<_, _> = ask(talk, query, Duration::ZERO);
                        }
                        return Ok(reply);
                    }
                    None
                }
                Err(error) => Some(error),
            };
            if error.is_none() || seen.is_back {
                away_since = None;
                told_away = false;
            }
            if let Some(error) = error {
                let away = away_since.get_or_insert_with(Instant::now).elapsed();
                let job = match (&seen.job, &question) {
                    (Some(id), _) => Some(JobRef::Id(id.clone())),
                    (None, Body::Result(query)) => Some(query.job.clone()),
                    (None, _) => None,
                };
                let asked = talk.address().clone();
                let awaited = match job {
                    Some(job) => follow(talk, &job, &error, &mut seen),
                    None => match submission.after(talk, &error, seen.refusal) {
                        Next::Accepted(job) => {
                            self.accepted(&job, talk.address(), &mut seen);
                            Some(asked.clone())
                        }
                        Next::Repeat if away < AWAY && !self.is_over() => Some(asked.clone()),
                        Next::Repeat | Next::Fail => return Err(submission.give_up(error)),
                    },
                };
                let Some(awaited) = awaited else { return Err(error) };
                if *talk.address() == asked && self.is_over() {
                    return seen.last.filter(|job| !job.status.is_ended()).map(unfinished).ok_or(error);
                }
                if away >= TOLD_AFTER && !std::mem::replace(&mut told_away, true) {
                    let why = if awaited == asked { error.to_string() } else { format!("{awaited} does not answer") };
                    (self.tell)(&format!("waiting: {why}; no other master has the job"));
                }
            }
            // A query that ends at once must not be repeated at once.
            if began.elapsed() < PAUSES.longest {
                (self.pause)(pauses.fail());
            } else {
                pauses = PAUSES;
            }
            match &seen.job {
                Some(id) => question = self.query(JobRef::Id(id.clone())),
                None => self.renew(&mut question),
            }
        }
    }

    /// Notes that a master has the job.
    fn accepted(&mut self, job: &JobView, master: &Address, seen: &mut Seen) {
        if let Some(told) = self.told.take() {
            told(&job.job_id, master);
        }
        seen.job = Some(job.job_id.clone());
        seen.last = Some(job.clone());
    }

    /// The next query for a job.
    pub fn query(&self, job: JobRef) -> Body {
        Body::Result(Box::new(ResultQuery { job, wait: Some(self.wait()), output: self.output }))
    }

    /// Updates the question with the remaining time.
    fn renew(&self, question: &mut Body) {
        match question {
            Body::SubmitWith(with) => with.submit.wait = with.submit.wait.map(|_| self.wait()),
            Body::Submit(submit) => submit.wait = submit.wait.map(|_| self.wait()),
            Body::Result(query) => query.wait = query.wait.map(|_| self.wait()),
            _ => {}
        }
    }

    /// Sends one query, passes on the output that arrives, and returns the answer.
    fn ask(&mut self, talk: &mut dyn Conversation, question: &Body, seen: &mut Seen) -> Result<Reply, AskError> {
        seen.is_back = false;
        seen.refusal = Cause::Other;
        let (wait, job) = match (question.as_submit(), question) {
            (Some(submit), _) => (submit.wait, submit.key.clone().map(JobRef::Key)),
            (_, Body::Result(query)) => (query.wait, Some(query.job.clone())),
            _ => (None, None),
        };
        let bookmark = seen.bookmark().zip(job.clone()).map(|(bookmark, job)| Message {
            id: RequestId::new(BOOKMARK),
            body: status_query(job, None).with(Extra::Bookmark(Bookmark { is_here: true, ..bookmark })),
        });
        // The master needs the bookmark before the question, but a new job exists only after its SUBMIT.
        if (seen.has_asked || question.as_submit().is_none())
            && let Some(bookmark) = &bookmark
        {
            talk.send(bookmark)?;
        }
        talk.send(&Message::plain(question.clone()))?;
        seen.has_asked = true;
        seen.has_connected = true;
        // The question has left, so a failure of what follows must not look as if nothing was sent.
        let lost = |error: AskError, talk: &dyn Conversation| match error {
            error if error.is_unreachable() => ConnectionError::Closed(talk.address().clone()).into(),
            error => error,
        };
        let beside = match question.as_submit() {
            Some(submit) if self.told.is_some() => submit.key.clone(),
            _ => None,
        };
        // The SUBMIT is answered when the job ends. This query is answered as soon as the job is accepted.
        if let Some(key) = &beside {
            talk.send(&Message::plain(status_query(JobRef::Key(key.clone()), None))).map_err(|it| lost(it, talk))?;
        }
        if question.as_submit().is_some()
            && let Some(bookmark) = &bookmark
        {
            talk.send(bookmark).map_err(|it| lost(it, talk))?;
        }
        if let Some(job) = job.clone().filter(|_| wait.is_some_and(|wait| wait > TOLD_AFTER)) {
            talk.send(&Message { id: RequestId::new(REASON), body: status_query(job, Some(TOLD_AFTER)) })
                .map_err(|it| lost(it, talk))?;
        }
        let deadline = Instant::now() + wait.unwrap_or_default() + talk.patience();
        let mut told_reason = false;
        let mut last_reason = None;
        let mut silence = Silence::new(self.tell);
        let mut reporter = Reporter::new(talk.second());
        loop {
            let reply = match &job {
                Some(job) => talk.attend(job, deadline, &mut silence)?,
                None => talk.receive(Some(deadline))?,
            };
            if reply.message.id.as_ref().is_some_and(|id| id.as_str() == BOOKMARK) {
                continue;
            }
            if let Body::JobAnswer(answer) = &reply.message.body {
                // The late answer of an earlier wait must not decide which job is asked for on the next connection.
                if reply.message.id.is_some() && matches!(&job, Some(JobRef::Id(id)) if *id != answer.job.job_id) {
                    continue;
                }
                self.accepted(&answer.job, talk.address(), seen);
                seen.is_back = true;
            }
            if reply.message.id.as_ref().is_some_and(|id| id.as_str() == REASON) {
                if let Body::JobAnswer(answer) = &reply.message.body
                    && !told_reason
                    && !answer.job.status.is_ended()
                    && let Some(reason) = &answer.job.reason
                {
                    let cause = reply.facts().cause();
                    // Of a job that waits for others, the first reason is told, and then each failure among them.
                    let is_failure = cause == Cause::AwaitsRetry;
                    let before = last_reason.replace(reason.clone());
                    if before.is_none_or(|before| is_failure && before != *reason) {
                        talk.note_told(reason);
                        // The id of a worker would tell the user nothing.
                        let runs = format!("is running, in attempt {}", answer.job.attempt);
                        let state = if cause == Cause::Running { runs } else { printable(reason) };
                        (self.tell)(&format!("job {} {state}", answer.job.job_id));
                    }
                    if is_failure || cause == Cause::AwaitsOthers {
                        let body = status_query(JobRef::Id(answer.job.job_id.clone()), Some(TOLD_AFTER));
                        talk.send(&Message { id: RequestId::new(REASON), body }).map_err(|it| lost(it, talk))?;
                    }
                    if cause == Cause::Standby {
                        // Only the master that runs the job has its output.
                        let asked = talk.address().clone();
                        talk.find(&JobRef::Id(answer.job.job_id.clone()));
                        if *talk.address() != asked {
                            return Err(ConnectionError::Closed(asked).into());
                        }
                    }
                }
                continue;
            }
            match &reply.message.body {
                Body::JobOutput(output) => {
                    if let Some(new) = seen.new_part(output) {
                        reporter.pass_on(&new, seen.bookmark().unwrap_or_default(), self.print);
                    }
                }
                Body::JobAnswer(answer) if beside.is_some() && answer.task == JobTask::Result => {
                    if let Some(note) = no_worker_note(&answer.job, &reply.facts()) {
                        told_reason = true;
                        talk.note_told(answer.job.reason.as_deref().unwrap_or_default());
                        (self.tell)(&format!("note: {note}"));
                    }
                }
                // The answer to the SUBMIT reports the same error.
                Body::Error(error) if beside.is_some() && error.task == JobTask::Result.as_str() => {}
                Body::JobAnswer(_) | Body::Redirect(_) | Body::Error(_) => {
                    seen.refusal = reply.facts().cause();
                    return accept(talk.address(), reply);
                }
                _ => return Err(unexpected(talk.address(), &reply.line)),
            }
        }
    }
}

/// What a wait has seen so far.
#[derive(Default)]
struct Seen {
    /// Whether any connection was made. If the first one fails, the address is probably wrong.
    has_connected: bool,
    /// Whether the last query has reached a master that has the job.
    is_back: bool,
    /// Why the last query was refused.
    refusal: Cause,
    /// The id of the job, once it is accepted.
    job: Option<JobId>,
    /// The last state of the job.
    last: Option<JobView>,
    /// The attempt that has printed last, and the position after its output.
    printed: (u32, u64),
    /// The id in its bookmarks, if it sends any.
    reader: Option<String>,
    /// Whether the question has been sent before.
    has_asked: bool,
}

impl Seen {
    fn bookmark(&self) -> Option<Bookmark> {
        let (attempt, through) = self.printed;
        Some(Bookmark { reader: self.reader.clone()?, attempt, through, ..Bookmark::default() })
    }

    /// The part of a piece that was not passed on yet. After a lost connection, some output arrives twice.
    fn new_part(&mut self, output: &JobOutput) -> Option<JobOutput> {
        let (Some(at), Some(end)) = (output.at, output.end()) else { return Some(output.clone()) };
        let next = if self.printed.0 == output.attempt { self.printed.1.max(at) } else { at };
        let data = output.data.get(usize::try_from(next - at).ok()?..).filter(|data| !data.is_empty())?.to_vec();
        self.printed = (output.attempt, end);
        Some(JobOutput { at: Some(next), data, ..output.clone() })
    }
}

/// Looks for the job after its query has failed. Returns the master to wait for, or `None` if the error is final.
fn follow(talk: &mut dyn Conversation, job: &JobRef, error: &AskError, seen: &mut Seen) -> Option<Address> {
    let is_busy = matches!(error, AskError::Refused(_, answer) if answer.retry) && seen.job.is_some();
    let is_away = (error.is_away() && seen.has_connected) || is_busy;
    let is_unknown = error.is_code(&ErrorCode::NotFound);
    if !(is_away || is_unknown || error.is_unreachable()) {
        return None;
    }
    let asked = talk.address().clone();
    match talk.find(job) {
        Search::Found(view) => {
            seen.job = Some(view.job_id.clone());
            seen.last = Some(*view);
            Some(asked)
        }
        Search::Away(master) if is_unknown || is_away => Some(master),
        _ => is_away.then_some(asked),
    }
}

/// The answer for a job whose master is away when the time is over: its last known state.
fn unfinished(job: JobView) -> Reply {
    let reason = Some("its master does not answer; this is the last known state".to_owned());
    let answer = JobAnswer { task: JobTask::Result, duplicate: false, job: JobView { reason, ..job } };
    let message = Message::plain(Body::JobAnswer(Box::new(answer)));
    let mut line = Vec::new();
    mutirao_wire::encode(&message, &mut line);
    Reply { line: String::from_utf8_lossy(line.trim_ascii_end()).into_owned(), message }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::JobStatus;

    use mutirao_wire::{ErrorAnswer, Stream, Submit};

    use super::*;
    use crate::scripted::{Act, Script, job, submit};

    fn answer(status: JobStatus) -> Act {
        Act::Say(Body::JobAnswer(Box::new(JobAnswer { task: JobTask::Submit, duplicate: false, job: job(status) })))
    }

    #[test]
    fn the_id_is_reported_even_if_the_end_of_the_job_is_the_first_answer() {
        let mut ids = Vec::new();
        let mut told = |id: &JobId, _: &Address| ids.push(id.clone());
        let mut waiting = Waiting {
            until: None,
            output: Watch::No,
            print: &mut |_| {},
            told: Some(&mut told),
            pause: &mut |_| {},
            tell: |_| {},
        };
        let mut script = Script::new("a:1", [answer(JobStatus::Ok)]);
        waiting.run(&mut script, Body::Submit(Box::new(submit(Some("k"))))).unwrap();
        assert_eq!(ids, [job(JobStatus::Ok).job_id]);
    }

    fn printed(data: &str) -> Act {
        let job_id = JobId::new("a-1-1").unwrap();
        Act::Say(Body::JobOutput(Box::new(JobOutput {
            job_id,
            attempt: 1,
            at: None,
            stream: Stream::Out,
            data: data.into(),
            altered: false,
        })))
    }

    fn run(
        script: &mut Script,
        key: Option<&str>,
        until: Option<Instant>,
    ) -> (Result<JobStatus, AskError>, String, usize) {
        let mut out = String::new();
        let mut pauses = 0;
        let mut print = |output: &JobOutput| out += str::from_utf8(&output.data).unwrap();
        let mut pause = |_| pauses += 1;
        let mut waiting =
            Waiting { until, output: Watch::Bytes, print: &mut print, told: None, pause: &mut pause, tell: |_| {} };
        let first = Submit { wait: Some(waiting.wait()), ..submit(key) };
        let outcome = waiting.run(script, Body::Submit(Box::new(first))).map(|reply| match reply.message.body {
            Body::JobAnswer(answer) => answer.job.status,
            other => panic!("{other:?}"),
        });
        (outcome, out, pauses)
    }

    #[test]
    fn what_is_printed_passes_through_until_the_job_has_ended() {
        let mut script = Script::new("a:1", [printed("one "), printed("two"), answer(JobStatus::Ok)]);
        let (outcome, out, _) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), out.as_str()), (JobStatus::Ok, "one two"));
    }

    #[test]
    fn an_answer_before_the_end_is_asked_about_again_by_its_id() {
        let acts = [answer(JobStatus::Queued), answer(JobStatus::Running), printed("x"), answer(JobStatus::Buried)];
        let mut script = Script::new("a:1", acts);
        let (outcome, out, pauses) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), out.as_str()), (JobStatus::Buried, "x"));
        assert_eq!(pauses, 2, "a node that does not wait is not asked without a pause");
        let told = script.told();
        assert!(matches!(told[0], Body::Submit(_)) && told.len() == 3);
        for question in &told[1..] {
            let Body::Result(query) = question else { panic!("{question:?}") };
            assert!(
                query.output == Watch::Bytes
                    && query.wait == Some(MAX_WAIT)
                    && query.job == JobRef::Id(JobId::new("a-1-1").unwrap())
            );
        }
    }

    #[test]
    fn the_id_of_a_job_is_told_once_it_is_accepted_and_before_it_has_ended() {
        let accepted = JobAnswer { task: JobTask::Result, duplicate: false, job: job(JobStatus::Queued) };
        let unknown = ErrorAnswer::new("RESULT", ErrorCode::NotFound, "no such key");
        for (beside, expected) in
            [(Body::JobAnswer(Box::new(accepted)), "told a-1-1, x"), (Body::Error(Box::new(unknown)), "xtold a-1-1, ")]
        {
            let mut script = Script::new("a:1", [Act::Say(beside), printed("x"), answer(JobStatus::Ok)]);
            let seen = std::cell::RefCell::new(String::new());
            let mut print = |output: &JobOutput| seen.borrow_mut().push_str(str::from_utf8(&output.data).unwrap());
            let mut told = |id: &JobId, _: &Address| *seen.borrow_mut() += &format!("told {id}, ");
            let told = Some(&mut told as &mut OnAccepted<'_>);
            let pause = &mut |_| ();
            let mut waiting =
                Waiting { until: None, output: Watch::Bytes, print: &mut print, told, pause, tell: |_| {} };
            let first = Submit { wait: Some(MAX_WAIT), ..submit(Some("k")) };
            let reply = waiting.run(&mut script, Body::Submit(Box::new(first))).unwrap();
            assert!(matches!(&reply.message.body, Body::JobAnswer(answer) if answer.job.status == JobStatus::Ok));
            assert_eq!(*seen.borrow(), expected);
            let told = script.told();
            assert!(
                matches!(told.as_slice(), [Body::Submit(_), Body::Result(query)] if query.wait.is_none()),
                "{told:?}"
            );
        }
    }

    #[test]
    fn when_the_time_is_over_the_job_is_told_as_it_stands() {
        let mut script = Script::new("a:1", [answer(JobStatus::Queued)]);
        let (outcome, _, _) = run(&mut script, Some("k"), Some(Instant::now()));
        assert_eq!(outcome.unwrap(), JobStatus::Queued);
    }

    #[test]
    fn a_lost_connection_is_made_again_with_the_same_key_and_only_with_one() {
        let stopping = || Act::Say(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, "bye"))));
        let acts = || [Act::Close, Act::Refuse, Act::Refuse, stopping(), answer(JobStatus::Ok)];
        let mut script = Script::new("a:1", acts());
        let (outcome, _, pauses) = run(&mut script, Some("k"), None);
        assert_eq!((outcome.unwrap(), pauses), (JobStatus::Ok, 4));
        let keys: Vec<_> = script
            .told()
            .into_iter()
            .map(|body| match body {
                Body::Submit(submit) => submit.key,
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(keys, vec![Some("k".to_owned()); 3]);

        let mut script = Script::new("a:1", acts());
        let (outcome, _, pauses) = run(&mut script, None, None);
        assert!(outcome.unwrap_err().is_lost());
        assert_eq!((script.told().len(), pauses), (1, 0));
    }

    #[test]
    fn an_accepted_job_is_asked_for_by_its_id_however_often_its_master_is_away() {
        let stopping = Act::Say(Body::Error(Box::new(ErrorAnswer::new("RESULT", ErrorCode::Stopping, "bye"))));
        let away = (0..500).map(|_| Act::Refuse);
        let acts = [answer(JobStatus::Running), stopping].into_iter().chain(away).chain([answer(JobStatus::Ok)]);
        let mut script = Script::new("a:1", acts);
        assert_eq!(run(&mut script, Some("k"), None).0.unwrap(), JobStatus::Ok);
        assert!(script.told()[1..].iter().all(|body| matches!(body, Body::Result(_))));
    }

    #[test]
    fn a_master_that_stops_before_its_first_answer_has_not_refused_the_job() {
        let stopping = Act::Say(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::Stopping, "bye"))));
        let mut script = Script::new("a:1", [stopping, Act::Refuse, answer(JobStatus::Ok)]);
        assert_eq!(run(&mut script, Some("k"), None).0.unwrap(), JobStatus::Ok);
    }

    #[test]
    fn a_node_that_was_never_there_and_one_that_refuses_end_it_at_once() {
        let (outcome, _, pauses) = run(&mut Script::new("a:1", [Act::Refuse]), Some("k"), None);
        assert!(outcome.unwrap_err().is_unreachable() && pauses == 0);
        let full = Act::Say(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::QueueFull, "full"))));
        let (outcome, _, pauses) = run(&mut Script::new("a:1", [full]), Some("k"), None);
        assert!(outcome.unwrap_err().is_code(&ErrorCode::QueueFull) && pauses == 0);
    }
}
