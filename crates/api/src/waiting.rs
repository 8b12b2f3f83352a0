//! Waits for the end of a job. Passes on its output, reconnects, and repeats the query until the job has ended or the
//! time limit is reached.

use std::time::{Duration, Instant};

use mutirao_wire::text::printable;
use mutirao_wire::time::Backoff;
use mutirao_wire::{
    Body, ErrorCode, JobAnswer, JobId, JobOutput, JobRef, JobStatus, JobTask, JobView, MAX_WAIT, Message, RequestId,
    ResultQuery, Watch,
};

use super::ask::{AskError, Conversation, Reply, accept, ask, may_repeat, unexpected};
use super::question::Answer;

/// How long a node may be unreachable. A restarted master is back within seconds.
const AWAY: Duration = Duration::from_secs(60);

/// After a connection that lasted this long, a new outage gets the full [`AWAY`] again.
const STOOD: Duration = Duration::from_secs(15);

/// First and longest pause before reconnecting, and before repeating a query that the node answered without waiting.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// If the job has not started after this time, the user is told why.
const TOLD_AFTER: Duration = Duration::from_secs(2);

/// The `ID` of the query for that reason.
const REASON: &str = "reason";

/// Asks the master whether no worker can run an accepted job, and returns a sentence about it. `None` if a worker can,
/// or if the master does not answer.
pub fn nobody_offers(talk: &mut dyn Conversation, job: &JobId) -> Option<String> {
    let reply = ask(talk, status_query(JobRef::Id(job.clone()), None), Duration::ZERO).ok()?;
    no_worker_note(&JobAnswer::of(reply.message.body)?.job)
}

/// A query for the state of a job, without its output. The node may delay the answer by `wait` until the job ends.
pub fn status_query(job: JobRef, wait: Option<Duration>) -> Body {
    Body::Result(Box::new(ResultQuery { job, wait, output: Watch::No }))
}

fn no_worker_note(job: &JobView) -> Option<String> {
    let why = job.reason.as_deref()?.strip_prefix("waits: ")?;
    let stays_here = why.contains("it is local") || why.contains("(threshold rule)");
    let has_no_worker = why.starts_with("no worker offers") || (why.starts_with("no worker of this") && stays_here);
    (job.status == JobStatus::Queued && has_no_worker)
        .then(|| format!("{}; the job is kept until one comes", printable(why)))
}

/// Settings for waiting.
pub struct Waiting<'a> {
    /// Time limit; `None` waits until the job has ended.
    pub until: Option<Instant>,
    /// Whether to request the output of the job.
    pub output: Watch,
    /// Receives the output of the job.
    pub print: &'a mut dyn FnMut(&JobOutput),
    /// Called once with the id of a submitted job when the job is accepted.
    pub told: Option<&'a mut dyn FnMut(&JobId)>,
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
        let mut question = first;
        let mut lost_since: Option<Instant> = None;
        let mut pauses = PAUSES;
        let mut connected = false;
        loop {
            let began = Instant::now();
            let outcome = self.ask(talk, &question);
            if began.elapsed() >= STOOD {
                (lost_since, pauses) = (None, PAUSES);
            }
            let away = match &outcome {
                // If the first connection fails, the address is probably wrong, so do not retry.
                Err(error) if error.is_unreachable() => connected,
                Err(error) if error.is_lost() => may_repeat(&question),
                // A stopping master refuses requests, but may be restarted.
                Err(error) if error.is_code(&ErrorCode::Stopping) => connected && may_repeat(&question),
                _ => false,
            };
            if away {
                connected = true;
                let since = *lost_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= AWAY || self.is_over() {
                    return outcome;
                }
                (self.pause)(pauses.fail());
                self.renew(&mut question);
                continue;
            }
            let reply = outcome?;
            connected = true;
            lost_since = None;
            let Body::JobAnswer(answer) = &reply.message.body else { return Ok(reply) };
            // A short job may end before the query beside the SUBMIT is answered.
            if let Some(told) = self.told.take() {
                told(&answer.job.job_id);
            }
            if answer.job.status.is_ended() || self.is_over() {
                return Ok(reply);
            }
            question = self.query(JobRef::Id(answer.job.job_id.clone()));
            if began.elapsed() >= PAUSES.first {
                pauses = PAUSES;
            } else {
                // The node did not wait as requested, so pause before the next query.
                (self.pause)(pauses.fail());
            }
        }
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
    fn ask(&mut self, talk: &mut dyn Conversation, question: &Body) -> Result<Reply, AskError> {
        talk.send(&Message::plain(question.clone()))?;
        let beside = match question.as_submit() {
            Some(submit) if self.told.is_some() => submit.key.clone(),
            _ => None,
        };
        // The SUBMIT is answered when the job ends. This query is answered as soon as the job is accepted.
        if let Some(key) = &beside {
            talk.send(&Message::plain(status_query(JobRef::Key(key.clone()), None)))?;
        }
        let (wait, job) = match (question.as_submit(), question) {
            (Some(submit), _) => (submit.wait, submit.key.clone().map(JobRef::Key)),
            (_, Body::Result(query)) => (query.wait, Some(query.job.clone())),
            _ => (None, None),
        };
        if let Some(job) = job.filter(|_| wait.is_some_and(|wait| wait > TOLD_AFTER)) {
            talk.send(&Message { id: RequestId::new(REASON), body: status_query(job, Some(TOLD_AFTER)) })?;
        }
        let deadline = Instant::now() + wait.unwrap_or_default() + talk.patience();
        let mut told_reason = false;
        loop {
            let reply = talk.receive(Some(deadline))?;
            if reply.message.id.as_ref().is_some_and(|id| id.as_str() == REASON) {
                if let Body::JobAnswer(answer) = &reply.message.body
                    && !told_reason
                    && !answer.job.status.is_ended()
                    && let Some(reason) = &answer.job.reason
                {
                    (self.tell)(&format!("job {} {}", answer.job.job_id, printable(reason)));
                }
                continue;
            }
            match &reply.message.body {
                Body::JobOutput(output) => (self.print)(output),
                Body::JobAnswer(answer) if beside.is_some() && answer.task == JobTask::Result => {
                    if let Some(told) = self.told.take() {
                        told(&answer.job.job_id);
                    }
                    if let Some(note) = no_worker_note(&answer.job) {
                        told_reason = true;
                        (self.tell)(&format!("note: {note}"));
                    }
                }
                // The answer to the SUBMIT reports the same error.
                Body::Error(error) if beside.is_some() && error.task == JobTask::Result.as_str() => {}
                Body::JobAnswer(_) | Body::Redirect(_) | Body::Error(_) => return accept(talk.address(), reply),
                _ => return Err(unexpected(talk.address(), &reply.line)),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{ErrorAnswer, Stream, Submit};

    use super::*;
    use crate::scripted::{Act, Script, job, submit};

    fn answer(status: JobStatus) -> Act {
        Act::Say(Body::JobAnswer(Box::new(JobAnswer { task: JobTask::Submit, duplicate: false, job: job(status) })))
    }

    #[test]
    fn the_id_is_reported_even_if_the_end_of_the_job_is_the_first_answer() {
        let mut ids = Vec::new();
        let mut told = |id: &JobId| ids.push(id.clone());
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
        let (mut out, mut pauses) = (String::new(), 0);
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
            let mut told = |id: &JobId| *seen.borrow_mut() += &format!("told {id}, ");
            let (told, pause) = (Some(&mut told as &mut dyn FnMut(&JobId)), &mut |_| ());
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
    fn a_node_that_was_never_there_and_one_that_refuses_end_it_at_once() {
        let (outcome, _, pauses) = run(&mut Script::new("a:1", [Act::Refuse]), Some("k"), None);
        assert!(outcome.unwrap_err().is_unreachable() && pauses == 0);
        let full = Act::Say(Body::Error(Box::new(ErrorAnswer::new("SUBMIT", ErrorCode::QueueFull, "full"))));
        let (outcome, _, pauses) = run(&mut Script::new("a:1", [full]), Some("k"), None);
        assert!(outcome.unwrap_err().is_code(&ErrorCode::QueueFull) && pauses == 0);
    }
}
