//! Maps the course protocol's tasks to jobs of the service `sum_range`.
//!
//! A submitted task is a job with the key `task "ID" START-END`, so it is still recognised after it has finished and
//! after a restart. It gets the course's three attempts of 30 s. Any other job uses its job id as `task_id`, and
//! attempts that fail on a course protocol worker do not count against it. The exception is an attempt that was running
//! when this master went down, because the job log does not record its worker's protocol.

use mutirao_loans::course::{CourseRequester, PendingCourseRequest, REQUEST_TIMEOUT, TASK_TIMEOUT};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{JobNumber, LinkId};
use mutirao_wire::course::{Assignment, Payload, Range, SUM_RANGE, TaskResult, derived_id};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, JobId, JobRef, JobStatus, Json, MAX_ID_BYTES, MAX_QUOTE, RequestId, ResultQuery, ServerId,
    ServiceName, Submit, Watch, WorkerStatus, quote,
};
use serde_json::{Value, json};
use uuid::Uuid;

use super::sum_range;
use crate::node::subjects::DialectHandler;

const ATTEMPTS: u32 = 3;

const NO_TASK: Payload = Payload::NoTask { retry_after_ms: 1000 };

/// The verdict on a `task_result`. `Ok` means that the result is accepted, and has the job's id. Both cases have the
/// `reason` to send in the answer.
type ResultVerdict = Result<(&'static str, JobId), &'static str>;

fn key_prefix(task_id: &str) -> String {
    format!("task {} ", Json::string(task_id))
}

fn label(number: JobNumber) -> String {
    format!("task-{:04}", number.count() + 1)
}

fn attempt_id(Attempt { job_id, attempt }: &Attempt) -> String {
    format!("attempt-{}", derived_id(&format!("{job_id}/{attempt}")))
}

fn submitted(task_id: String, number: JobNumber, refusal: Option<String>) -> Payload {
    let accepted = refusal.is_none();
    let reason = refusal.or_else(|| Some("queued".to_owned()));
    Payload::Submitted { task_id, task_label: label(number), accepted, reason }
}

impl DialectHandler<'_> {
    /// The job's `task_id`, if it was submitted through the course protocol.
    fn submitted_id(&self, job: &JobId) -> Option<String> {
        let key = self.queue.key_of(self.queue.number(job)?)?;
        serde_json::from_str(key.strip_prefix("task ")?.rsplit_once(' ')?.0).ok()
    }

    pub(super) fn submit_task(
        &mut self,
        requester: CourseRequester,
        task_id: String,
        kind: &str,
        parameters: &Value,
        now: Time,
    ) {
        let prefix = key_prefix(&task_id);
        let checked = Range::of(parameters).and_then(|range| match format!("{prefix}{}-{}", range.start, range.end) {
            _ if kind != SUM_RANGE => Err("expected the task_kind sum_range"),
            key if key.len() > MAX_ID_BYTES => Err("the task_id is longer than 100 bytes"),
            key => Ok((range, key)),
        });
        let refusal = match (checked, self.queue.find_by_key_prefix(&prefix)) {
            (Err(why), _) => Payload::error("invalid_message", why),
            (Ok((_, key)), Some(number)) if self.queue.key_of(number) != Some(&key) => {
                submitted(task_id, number, Some("task_id conflict".to_owned()))
            }
            (Ok((range, key)), _) => {
                let job = Submit::new(sum_range(), ServiceName::run(), Json::of(&json!(range)));
                let job = Submit { key: Some(key), timeout: Some(TASK_TIMEOUT), attempts: Some(ATTEMPTS), ..job };
                let reply = self.defer(requester.reply.link, PendingCourseRequest::Submit(requester, task_id));
                return self.outbox.redispatch(reply, Body::from(job));
            }
        };
        self.course.answer(requester, refusal, now);
    }

    pub(super) fn request_task(&mut self, requester: CourseRequester, epoch: u64, loan_id: Option<Uuid>, now: Time) {
        let link = requester.reply.link;
        let worker = requester.party.server_id();
        let is_here = self.farm.worker_on(link) == Some(&worker);
        let answer = match self.course.sessions.get(&link).filter(|it| it.party.node_id == requester.party.node_id) {
            Some(session) if session.move_command.is_some() || self.course.state().open_loan(&worker).is_some() => {
                NO_TASK
            }
            Some(session) if session.epoch != epoch => {
                Payload::error("stale_epoch", &format!("expected epoch {}", session.epoch))
            }
            Some(session) if session.loan_id != loan_id => {
                Payload::error("invalid_state", &format!("expected the loan_id {}", json!(session.loan_id)))
            }
            Some(session) if session.backoff_until > now || self.farm.assignment_on(link).is_some() => NO_TASK,
            Some(_) if is_here => {
                let reply = self.defer(link, PendingCourseRequest::Task(requester));
                return self.farm.on_enrolled_request(reply, now);
            }
            _ => Payload::error("invalid_state", "this worker has not registered on this connection"),
        };
        self.course.answer(requester, answer, now);
    }

    /// The task that the farm has just given to the worker on this link.
    fn assigned_task(&mut self, link: LinkId, now: Time) -> Option<Assignment> {
        let order = self.farm.assignment_on(link)?.clone();
        let job = &order.attempt.job_id;
        let range = Range::of(&order.params.value());
        // A worker that follows the course protocol strictly would silently drop a task with invalid parameters. So
        // fail the attempt here, as a native worker would.
        let range = range.map_err(|why| self.end_attempt(link, Err(why.to_owned()))).ok()?;
        let task_id = self.submitted_id(job).unwrap_or_else(|| job.to_string());
        let number = self.queue.number(job)?;
        let session = self.course.sessions.get_mut(&link)?;
        session.attempt = Some((order.attempt.clone(), now + TASK_TIMEOUT));
        Some(Assignment {
            task_id,
            task_label: label(number),
            attempt_id: attempt_id(&order.attempt),
            task_kind: SUM_RANGE.to_owned(),
            parameters: json!(range),
            assignment_epoch: session.epoch,
            loan_id: session.loan_id,
        })
    }

    /// Answers `task_result`. If it is accepted, the answer waits until the state of the job is stored.
    pub(super) fn answer_result(
        &mut self,
        requester: CourseRequester,
        result: TaskResult,
        verdict: ResultVerdict,
        now: Time,
    ) {
        let (Ok((reason, _)) | Err(reason)) = verdict;
        let TaskResult { task_id, attempt_id, .. } = result;
        let ack = Payload::TaskAck { task_id, attempt_id, accepted: verdict.is_ok(), reason: Some(reason.to_owned()) };
        let Ok((_, job)) = verdict else { return self.course.answer(requester, ack, now) };
        let reply = self.defer(requester.reply.link, PendingCourseRequest::Ack(requester, Box::new(ack)));
        let query = ResultQuery { job: JobRef::Id(job), wait: None, output: Watch::No, cursor: None };
        self.outbox.redispatch(reply, Body::Result(Box::new(query)));
    }

    /// Handles `task_result`, which may arrive on a different connection from the one that carried the task.
    pub(super) fn on_task_result(&mut self, worker: &ServerId, reported: &TaskResult, now: Time) -> ResultVerdict {
        let by_id = || self.queue.number(&JobId::new(&reported.task_id)?);
        let number = self.queue.find_by_key_prefix(&key_prefix(&reported.task_id)).or_else(by_id);
        let job = number.and_then(|number| self.queue.report().view(number, now, false)).ok_or("unknown task")?;
        let attempt = Attempt { job_id: job.job_id.clone(), attempt: job.attempt };
        match job.status {
            _ if attempt_id(&attempt) != reported.attempt_id => return Err("stale_attempt"),
            JobStatus::Running | JobStatus::Ok if job.worker.as_ref() != Some(worker) => return Err("wrong_worker"),
            JobStatus::Ok => return Ok(("duplicate result", job.job_id)),
            _ => {}
        }
        let link = self.course.link_of(worker).ok_or("stale_attempt")?;
        let order = self.farm.assignment_on(link).filter(|order| order.attempt == attempt).ok_or("stale_attempt")?;
        let expected_sum = Range::of(&order.params.value()).ok().map(Range::sum);
        let session = self.course.sessions.get_mut(&link).ok_or("stale_attempt")?;
        if session.epoch != reported.assignment_epoch {
            return Err("stale_assignment_epoch");
        } else if session.loan_id != reported.loan_id {
            return Err("invalid_loan_id");
        }
        session.attempt = None;
        let sum = reported
            .result
            .as_ref()
            .and_then(|it| it["sum"].as_u64())
            .filter(|_| reported.status.eq_ignore_ascii_case("ok"));
        let why = match sum {
            Some(sum) => format!("the worker's sum {sum} is wrong"),
            None => {
                format!(
                    "the worker sent no sum: {}",
                    quote(reported.error_code.as_deref().unwrap_or(&reported.status), MAX_QUOTE)
                )
            }
        };
        // A wrong sum requeues the job without counting the attempt. Tasks submitted through the course protocol are
        // exempt, because the course's own masters do not check their sums.
        let is_uncounted = sum != expected_sum && self.requeue_uncounted(link, &attempt, &why, now);
        if !is_uncounted {
            self.end_attempt(link, sum.ok_or(why));
        }
        Ok((if is_uncounted || sum.is_none() { "attempt_failed" } else { "completed" }, job.job_id))
    }

    fn end_attempt(&mut self, link: LinkId, sum: Result<u64, String>) {
        let result = sum.as_ref().ok().map(|sum| Json::of(&json!({ "sum": sum })));
        let status = WorkerStatus {
            worker: None,
            attempt: None,
            ok: sum.is_ok(),
            result,
            detail: sum.err(),
            retry: true,
            cause: None,
        };
        let reply = self.defer(link, PendingCourseRequest::NoReply);
        self.outbox.redispatch(reply, Body::WorkerStatus(Box::new(status)));
    }

    /// Revokes an attempt from the worker on this link without counting it as a failure, and pauses that worker so that
    /// others get the job first. Returns false, and does nothing, if the job was submitted through the course protocol.
    pub(super) fn requeue_uncounted(&mut self, link: LinkId, attempt: &Attempt, why: &str, now: Time) -> bool {
        let is_uncounted = self.submitted_id(&attempt.job_id).is_none();
        if is_uncounted {
            self.course.sessions.entry(link).and_modify(|session| session.backoff_until = now + REQUEST_TIMEOUT);
            self.farm.revoke_job(link, why);
        }
        is_uncounted
    }

    /// Completes a suspended course request with the answer from the farm or the queue.
    pub(super) fn resume_request(&mut self, pending: PendingCourseRequest, body: Option<Body>, now: Time) {
        let (answer, requester) = match (pending, body) {
            (PendingCourseRequest::NoReply, _) => return,
            (PendingCourseRequest::Task(requester), Some(Body::Query { .. } | Body::QueryWith(_))) => {
                (self.assigned_task(requester.reply.link, now).map_or(NO_TASK, Payload::Assignment), requester)
            }
            (PendingCourseRequest::Task(requester), _) => (NO_TASK, requester),
            (PendingCourseRequest::Submit(requester, task_id), Some(Body::JobAnswer(answer))) => {
                (submitted(task_id, self.queue.number(&answer.job.job_id).unwrap_or(JobNumber(0)), None), requester)
            }
            (PendingCourseRequest::Submit(requester, task_id), Some(Body::Error(error))) => {
                (submitted(task_id, JobNumber(0), Some(error.detail)), requester)
            }
            // The result could not be persisted. Send no answer, so that the worker resends it.
            (PendingCourseRequest::Ack(requester, _), Some(Body::Error(error))) if error.retry => {
                return self.outbox.skip_answer(&requester.reply);
            }
            (PendingCourseRequest::Ack(requester, ack), _) => (*ack, requester),
            (PendingCourseRequest::Submit(requester, _), _) => return self.outbox.skip_answer(&requester.reply),
        };
        self.course.answer(requester, answer, now);
    }

    /// Suspends a request, and returns a reply handle whose answer is passed to [`DialectHandler::resume_request`].
    fn defer(&mut self, link: LinkId, pending: PendingCourseRequest) -> Reply {
        let id = RequestId::new(self.course.stamper.id().to_string()).expect("a UUID is a valid id");
        self.outbox.suspend(link, id, pending)
    }
}
