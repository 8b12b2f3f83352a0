//! A simulated client that submits jobs with keys until they are accepted, queries their states, and sometimes cancels,
//! buries or retries one.

use std::time::Duration;

use mutirao_wire::course::{Range, SUM_RANGE};
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use crate::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use crate::context::SimContext;
use crate::loans::course::range_of;
use crate::network::HostId;
use crate::plan::SimProgram;
use crate::slots::{RARE_SERVICE, lends_all};

/// How long to wait for an answer, in addition to the wait that the request itself asks for.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum number of KICK requests per job. Without a limit, a client might never finish.
const MAX_KICKS: u32 = 2;

/// The client's record of one of its jobs.
#[derive(Default)]
struct SimClientJob {
    key: String,
    submit: Value,
    /// When the job should become ready to run, if it belongs to a burst of jobs that all become ready at about the
    /// same time.
    burst: Option<Time>,
    submitted: bool,
    id: Option<String>,
    /// The last reported state, and its reason.
    status: String,
    reason: String,
    kicks: u32,
    /// Whether the job's outcome was confirmed after the faults.
    checked: bool,
}

impl SimClientJob {
    fn is_ended(&self) -> bool {
        matches!(self.status.as_str(), "OK" | "NOK" | "CANCELLED" | "BURIED")
    }
}

/// A simulated client that submits and tracks jobs.
pub(crate) struct JobClient {
    home: HostId,
    jobs: Vec<SimClientJob>,
}

impl JobClient {
    pub(crate) fn new(host: HostId, home: HostId, context: &mut SimContext) -> JobClient {
        let plan = &context.plan;
        let rng = &mut context.rng;
        let has_third_party =
            plan.programs.iter().any(|program| matches!(program, SimProgram::ThirdPartyWorker { .. }));
        // Offset each client's bursts, so that one master's jobs are often running when another's arrive.
        let lag = (!plan.jobs.bursts.is_empty()).then(|| rng.duration(Duration::ZERO, plan.jobs.max_run / 2));
        let jobs = (0..plan.jobs.count).map(|nth| {
            let key = format!("job-{host}-{nth}");
            let third_party = has_third_party && rng.chance(50);
            let delay = if rng.chance(20) { rng.between(1, 3000) } else { 0 };
            let mut submit = json!({
                "TASK": "SUBMIT", "SERVICE": if third_party { "query" } else { "work" }, "PARAMS": { "USER": &key },
                "KEY": &key, "ATTEMPTS": rng.between(1, 4), "PRIORITY": rng.between(0, 9), "DELAY_MS": delay,
                "TIMEOUT_MS": plan.jobs.timeout.as_millis() as u64,
            });
            if plan.is_course {
                let Range { start, end } = range_of(&key);
                submit["SERVICE"] = json!(SUM_RANGE);
                submit["PARAMS"] = json!({ "USER": &key, "start": start, "end": end });
            }
            let is_local = plan.jobs.local_percent > 0 && rng.chance(plan.jobs.local_percent);
            if is_local {
                submit["LOCAL"] = json!(true);
                submit["PARAMS"]["STAYS"] = json!(true);
            }
            if !plan.jobs.services.is_empty() {
                let may_borrow = !is_local && plan.slots.is_used_by(home);
                let drawn =
                    Some(rng.one_of(&plan.jobs.services)).filter(|service| *service != RARE_SERVICE || may_borrow);
                submit["SERVICE"] = json!(drawn.unwrap_or("work"));
            }
            if !plan.takes_successors.is_empty() {
                crate::series::shape_job(&mut submit, host, plan.jobs.max_run, rng);
            }
            if let Some(gpus) = &plan.gpus {
                let burst = Some(gpus.shape_job(&mut submit, host, rng));
                return SimClientJob { key, submit, burst, ..SimClientJob::default() };
            }
            if !plan.resources.is_empty() {
                let is_lent = plan.loans.as_ref().is_some_and(|loans| lends_all(&loans.config));
                crate::needs::add_random_needs(&mut submit, is_lent && !is_local && plan.slots.is_used_by(home), rng);
            }
            let burst = lag.map(|lag| Time::ZERO + rng.one_of(&plan.jobs.bursts) + lag);
            SimClientJob { key, submit, burst, ..SimClientJob::default() }
        });
        JobClient { home, jobs: jobs.collect() }
    }

    /// Builds a request. `wait` is how long the master may delay its answer, in milliseconds.
    fn request(job_index: usize, mut line: Value, wait: u64) -> ClientRequest<usize> {
        if wait > 0 {
            line["WAIT_MS"] = json!(wait);
        }
        ClientRequest { line, timeout: ANSWER_TIMEOUT + Duration::from_millis(wait), operation: job_index }
    }

    fn should_query(&self, nth: usize, context: &mut SimContext) -> bool {
        let job = &self.jobs[nth];
        // Once the faults have stopped, change no more jobs, and query every job's outcome once more.
        let again = if context.faults_stopped_at.is_some() { !job.checked } else { context.rng.chance(20) };
        job.id.is_some() && job.burst.is_none_or(|burst| burst <= context.now) && (!job.is_ended() || again)
    }

    /// Builds a query or control request for an accepted job. Also returns how long the master may delay its answer.
    fn request_for_job(&mut self, nth: usize, context: &mut SimContext) -> (Value, u64) {
        let controls_jobs = context.plan.jobs.controls_jobs && context.faults_stopped_at.is_none();
        let rng = &mut context.rng;
        let job = &mut self.jobs[nth];
        let id = job.id.clone().unwrap_or_default();
        let control = match job.status.as_str() {
            "BURIED" if controls_jobs && job.kicks < MAX_KICKS && rng.chance(60) => Some("KICK"),
            "BURIED" if controls_jobs && rng.chance(5) => Some("CANCEL"),
            "OK" | "CANCELLED" | "BURIED" => None,
            "NOK" if controls_jobs && rng.chance(10) => Some("BURY"),
            "NOK" if controls_jobs && job.kicks < MAX_KICKS && rng.chance(20) => Some("KICK"),
            "NOK" => None,
            "RUNNING" if controls_jobs && job.burst.is_some() && rng.chance(20) => Some("CANCEL"),
            _ if controls_jobs && rng.chance(4) => Some("CANCEL"),
            _ if controls_jobs && rng.chance(4) => Some("BURY"),
            _ => None,
        };
        if let Some(task) = control {
            job.kicks += u32::from(task == "KICK");
            context.oracles.jobs.record_control_request(&id, task);
            return (json!({ "TASK": task, "JOB_ID": id }), 0);
        }
        // Sometimes resubmit or query by key, to check that the key always resolves to the same job.
        match rng.pick(10) {
            0 => (job.submit.clone(), 0),
            1 => (json!({ "TASK": "RESULT", "KEY": &job.key }), 0),
            2 => (json!({ "TASK": "RESULT", "JOB_ID": id }), 0),
            // Keep the wait short, or the client would miss the chance to cancel other jobs in the burst.
            _ if job.burst.is_some() => (json!({ "TASK": "RESULT", "JOB_ID": id }), rng.between(1, 500)),
            _ => (json!({ "TASK": "RESULT", "JOB_ID": id }), rng.between(1, 20_000)),
        }
    }
}

impl SimClient for JobClient {
    /// The index of the job that a request refers to.
    type Operation = usize;

    fn choose_server(&mut self, _: Option<HostId>, _: &mut SimContext) -> HostId {
        self.home
    }

    /// Chooses the next request, usually preferring jobs that have not been accepted yet.
    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<usize>> {
        let fresh = self.jobs.iter().position(|job| job.id.is_none());
        let known: Vec<usize> = (0..self.jobs.len()).filter(|nth| self.should_query(*nth, context)).collect();
        let (job_index, (line, wait)) = match fresh {
            Some(nth) if known.is_empty() || context.rng.chance(70) => {
                let job = &mut self.jobs[nth];
                if !std::mem::replace(&mut job.submitted, true) {
                    context.oracles.jobs.record_submitted(&job.key, job.submit["ATTEMPTS"].as_u64().unwrap_or(1));
                }
                if let Some(burst) = job.burst {
                    job.submit["DELAY_MS"] = json!(burst.since(context.now).as_millis() as u64);
                    return Some(JobClient::request(nth, self.jobs[nth].submit.clone(), 0));
                }
                let wait = if context.rng.chance(20) { context.rng.between(1, 3000) } else { 0 };
                (nth, (job.submit.clone(), wait))
            }
            _ if known.is_empty() => return None,
            _ => {
                let nth = context.rng.one_of(&known);
                (nth, self.request_for_job(nth, context))
            }
        };
        Some(JobClient::request(job_index, line, wait))
    }

    fn on_message(
        &mut self,
        answer: &Value,
        asked: Option<&SentRequest<usize>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        let Some(asked) = asked else { return Ok(ClientAction::Wait) };
        let job = &mut self.jobs[asked.operation];
        if answer["RESPONSE"] == "OK" {
            let text = |name: &str| answer[name].as_str().unwrap_or_default().to_owned();
            job.status = text("STATUS");
            job.reason = text("REASON");
            job.checked = context.faults_stopped_at.is_some() && job.is_ended();
            context.oracles.jobs.check_answer(&job.key, answer)?;
            job.id = Some(text("JOB_ID"));
        } else if answer["ERROR"] == "NOT_FOUND" {
            return Err(format!("job {:?} was accepted, but is forgotten", job.id));
        } else {
            // STORE_FAILED, STOPPING, WRONG_STATE: retry later.
            return Ok(ClientAction::SendAt(context.random_time(100, 1000)));
        }
        Ok(ClientAction::SendAt(context.random_time(1, 200)))
    }

    fn waiting_for(&self) -> Option<String> {
        let describe = |job: &SimClientJob| format!("{} ({:?}) is {:?}, {}", job.key, job.id, job.status, job.reason);
        let missing: Vec<String> = self.jobs.iter().filter(|job| !job.checked).map(describe).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }
}
