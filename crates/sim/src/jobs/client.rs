//! A simulated client that submits jobs with keys until they are accepted, queries their states, and sometimes cancels,
//! buries or kicks one.

use std::time::Duration;

use mutirao_wire::course::{Range, SUM_RANGE};
use mutirao_wire::time::Time;
use serde_json::{Value, json};

use crate::client::{Asked, Client, Next, Request};
use crate::context::Context;
use crate::loans::course::range_of;
use crate::network::Host;
use crate::plan::Program;
use crate::slots::{RARE, lends_all};

/// How long to wait for an answer, in addition to the wait that the request itself asks for.
const PATIENCE: Duration = Duration::from_secs(15);

/// The highest number of kicks per job. Without a limit, a client might never finish.
const MAX_KICKS: u32 = 2;

/// A job of the client.
#[derive(Default)]
struct Job {
    key: String,
    submit: Value,
    /// The time of its burst, if it belongs to one.
    burst: Option<Time>,
    submitted: bool,
    id: Option<String>,
    /// The last reported state, and its reason.
    status: String,
    reason: String,
    kicks: u32,
    /// Whether the end was confirmed after the faults.
    checked: bool,
}

impl Job {
    fn is_ended(&self) -> bool {
        matches!(self.status.as_str(), "OK" | "NOK" | "CANCELLED" | "BURIED")
    }
}

/// A simulated client.
pub(crate) struct JobClient {
    home: Host,
    jobs: Vec<Job>,
    asked: u64,
    meddle: bool,
    calm: bool,
}

impl JobClient {
    pub(crate) fn new(host: Host, home: Host, context: &mut Context) -> JobClient {
        let plan = &context.plan;
        let dice = &mut context.dice;
        let foreigners = plan.programs.iter().any(|program| matches!(program, Program::ForeignWorker { .. }));
        // So the jobs of one master are often running when those of another come.
        let lag = (!plan.jobs.bursts.is_empty()).then(|| dice.duration(Duration::ZERO, plan.jobs.run_most / 2));
        let jobs = (0..plan.jobs.count).map(|nth| {
            let key = format!("job-{host}-{nth}");
            let foreign = foreigners && dice.chance(50);
            let delay = if dice.chance(20) { dice.between(1, 3000) } else { 0 };
            let mut submit = json!({
                "TASK": "SUBMIT", "SERVICE": if foreign { "query" } else { "work" }, "PARAMS": { "USER": &key },
                "KEY": &key, "ATTEMPTS": dice.between(1, 4), "PRIORITY": dice.between(0, 9), "DELAY_MS": delay,
                "TIMEOUT_MS": plan.jobs.timeout.as_millis() as u64,
            });
            if plan.is_course {
                let Range { start, end } = range_of(&key);
                submit["SERVICE"] = json!(SUM_RANGE);
                submit["PARAMS"] = json!({ "USER": &key, "start": start, "end": end });
            }
            let is_local = plan.jobs.local > 0 && dice.chance(plan.jobs.local);
            if is_local {
                submit["LOCAL"] = json!(true);
                submit["PARAMS"]["STAYS"] = json!(true);
            }
            if !plan.jobs.services.is_empty() {
                let may_borrow = !is_local && plan.slots.is_used_by(home);
                let drawn = Some(dice.one_of(&plan.jobs.services)).filter(|service| *service != RARE || may_borrow);
                submit["SERVICE"] = json!(drawn.unwrap_or("work"));
            }
            if !plan.stocks.is_empty() {
                let is_lent = plan.loans.as_ref().is_some_and(|loans| lends_all(&loans.config));
                crate::needs::draw(&mut submit, is_lent && !is_local && plan.slots.is_used_by(home), dice);
            }
            let burst = lag.map(|lag| Time::ZERO + dice.one_of(&plan.jobs.bursts) + lag);
            Job { key, submit, burst, ..Job::default() }
        });
        JobClient { home, jobs: jobs.collect(), asked: 0, meddle: plan.jobs.meddle, calm: context.calm.is_some() }
    }

    /// `wait`: how long the master may wait with the answer, in milliseconds.
    fn request(&mut self, about: usize, mut line: Value, wait: u64) -> Request<usize> {
        self.asked += 1;
        line["ID"] = json!(self.asked.to_string());
        if wait > 0 {
            line["WAIT_MS"] = json!(wait);
        }
        Request { line, patience: PATIENCE + Duration::from_millis(wait), about }
    }

    fn wants_to_know(&self, nth: usize, context: &mut Context) -> bool {
        let job = &self.jobs[nth];
        let again = if self.calm { !job.checked } else { context.dice.chance(20) };
        job.id.is_some() && job.burst.is_none_or(|burst| burst <= context.now) && (!job.is_ended() || again)
    }

    /// A query or an order for an accepted job, and how long the master may wait with the answer.
    fn about(&mut self, nth: usize, context: &mut Context) -> (Value, u64) {
        let meddle = self.meddle && !self.calm;
        let dice = &mut context.dice;
        let job = &mut self.jobs[nth];
        let id = job.id.clone().unwrap_or_default();
        let order = match job.status.as_str() {
            "BURIED" if meddle && job.kicks < MAX_KICKS && dice.chance(60) => Some("KICK"),
            "BURIED" if meddle && dice.chance(5) => Some("CANCEL"),
            "OK" | "CANCELLED" | "BURIED" => None,
            "NOK" if meddle && dice.chance(10) => Some("BURY"),
            "NOK" if meddle && job.kicks < MAX_KICKS && dice.chance(20) => Some("KICK"),
            "NOK" => None,
            "RUNNING" if meddle && job.burst.is_some() && dice.chance(20) => Some("CANCEL"),
            _ if meddle && dice.chance(4) => Some("CANCEL"),
            _ if meddle && dice.chance(4) => Some("BURY"),
            _ => None,
        };
        if let Some(task) = order {
            job.kicks += u32::from(task == "KICK");
            context.oracles.jobs.meddles(&id, task);
            return (json!({ "TASK": task, "JOB_ID": id }), 0);
        }
        // The key must always lead to the same job.
        match dice.pick(10) {
            0 => (job.submit.clone(), 0),
            1 => (json!({ "TASK": "RESULT", "KEY": &job.key }), 0),
            2 => (json!({ "TASK": "RESULT", "JOB_ID": id }), 0),
            // A long wait would miss the time in which the other jobs of the burst can be cancelled.
            _ if job.burst.is_some() => (json!({ "TASK": "RESULT", "JOB_ID": id }), dice.between(1, 500)),
            _ => (json!({ "TASK": "RESULT", "JOB_ID": id }), dice.between(1, 20_000)),
        }
    }
}

impl Client for JobClient {
    /// The job.
    type About = usize;

    fn server(&mut self, _: Option<Host>, _: &mut Context) -> Host {
        self.home
    }

    /// Usually, jobs that are not accepted yet come first.
    fn ask(&mut self, context: &mut Context) -> Option<Request<usize>> {
        let fresh = self.jobs.iter().position(|job| job.id.is_none());
        let known: Vec<usize> = (0..self.jobs.len()).filter(|nth| self.wants_to_know(*nth, context)).collect();
        let (about, (line, wait)) = match fresh {
            Some(nth) if known.is_empty() || context.dice.chance(70) => {
                let job = &mut self.jobs[nth];
                if !std::mem::replace(&mut job.submitted, true) {
                    context.oracles.jobs.submitted(&job.key, job.submit["ATTEMPTS"].as_u64().unwrap_or(1));
                }
                if let Some(burst) = job.burst {
                    job.submit["DELAY_MS"] = json!(burst.since(context.now).as_millis() as u64);
                    return Some(self.request(nth, self.jobs[nth].submit.clone(), 0));
                }
                let wait = if context.dice.chance(20) { context.dice.between(1, 3000) } else { 0 };
                (nth, (job.submit.clone(), wait))
            }
            _ if known.is_empty() => return None,
            _ => {
                let nth = context.dice.one_of(&known);
                (nth, self.about(nth, context))
            }
        };
        Some(self.request(about, line, wait))
    }

    fn heard(&mut self, answer: &Value, asked: Option<&Asked<usize>>, context: &mut Context) -> Result<Next, String> {
        let Some(asked) = asked else { return Ok(Next::Wait) };
        let job = &mut self.jobs[asked.about];
        if answer["RESPONSE"] == "OK" {
            let text = |name: &str| answer[name].as_str().unwrap_or_default().to_owned();
            job.status = text("STATUS");
            job.reason = text("REASON");
            job.checked = self.calm && job.is_ended();
            context.oracles.jobs.told(&job.key, answer)?;
            job.id = Some(text("JOB_ID"));
        } else if answer["ERROR"] == "NOT_FOUND" {
            return Err(format!("job {:?} was accepted, but is forgotten", job.id));
        } else {
            // STORE_FAILED, STOPPING, WRONG_STATE: retry later.
            return Ok(Next::Ask(context.soon(100, 1000)));
        }
        Ok(Next::Ask(context.soon(1, 200)))
    }

    /// From now on it changes no jobs any more, and queries every end once more.
    fn calm(&mut self, _: &mut Context) {
        self.calm = true;
    }

    fn missing(&self) -> Option<String> {
        let told = |job: &Job| format!("{} ({:?}) is {:?}, {}", job.key, job.id, job.status, job.reason);
        let missing: Vec<String> = self.jobs.iter().filter(|job| !job.checked).map(told).collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }
}
