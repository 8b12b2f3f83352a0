//! Checks the invariants of jobs, based on what clients, executors and disks show.
//!
//! 1. **No accepted job is lost.** Once a client was told that its job is accepted, its key and its id lead to that
//!    job.
//! 2. **Ends are final.** A reported end does not change, including the result. Exceptions: KICK and CANCEL change
//!    BURIED, and KICK and BURY change NOK. Each KICK counts once.
//! 3. **Results are genuine.** Each result was computed by an executor for this job, and is not used for another one.
//!    Workers of other authors do not name the job, so their result may belong to an earlier task of the same worker.
//! 4. **Attempts are limited.** Attempt numbers do not exceed ATTEMPTS, plus ATTEMPTS for each KICK, plus those whose
//!    workers were taken away. No two starts of a job have the same attempt number, whoever was restarted. After a
//!    restart, a master reserves the jobs that are recorded as begun: no other worker starts them while their own
//!    workers still run them or have their results. This is checked only
//!    with one master and clients that change no jobs, because otherwise a worker may have dropped the attempt.
//! 5. **Jobs are sent at the right time**: not before they are durable, and not after a client was told that they
//!    ended.
//! 6. **Slots are respected.** A worker never runs more jobs than it has slots, apart from those that it was told to
//!    stop.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{JobNumber, Run, StoredState, lost_after};
use mutirao_wire::{Attempt, Body, JobId};
use serde_json::Value;

use super::attempts::Attempts;
use crate::Tally;
use crate::context::Check;
use crate::executor::Made;
use crate::host::Observation;
use crate::loans::course::range_of;
use crate::machine::{master_of, worker_of};
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::{FaultPlan, Program};
use crate::slots::Relays;

/// What is known about a job, by its id.
#[derive(Default)]
struct Record {
    /// The last state that a client was told, if it was an end.
    end: Option<(String, Option<Value>)>,
    cancels: u32,
    buries: u32,
    kicks: u32,
    /// Kicks that have explained a change from BURIED.
    kicked: u32,
    /// Attempts that do not count, according to the master, because their workers were taken away.
    spared: u32,
    /// Those from before a restart of the master, which does not store them for a job that has ended.
    spared_earlier: u32,
}

/// What is known about a key.
struct Keyed {
    attempts: u64,
    /// The job that was accepted with this key.
    id: Option<String>,
}

/// The origin of a result.
struct Origin {
    key: String,
    foreign: bool,
}

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct Jobs {
    keys: SortedMap<String, Keyed>,
    jobs: SortedMap<String, Record>,
    next_serial: u64,
    made: SortedMap<u64, Origin>,
    /// The job for which each result of a native worker was reported.
    used: SortedMap<u64, String>,
    attempts: Attempts,
    relays: Relays,
}

impl Jobs {
    /// The result of a run that begins now.
    pub(crate) fn result(&mut self, key: &str) -> Made {
        self.next_serial += 1;
        Made { serial: self.next_serial, key: key.to_owned() }
    }

    /// Records a computed result.
    pub(crate) fn made(&mut self, made: Made, foreign: bool) {
        self.made.insert(made.serial, Origin { key: made.key, foreign });
    }

    /// Records that a worker was told to stop an attempt.
    pub(crate) fn dropped(&mut self, attempt: &Attempt, worker: Host) {
        self.attempts.dropped(attempt, worker);
    }

    /// Records that a job is submitted for the first time.
    pub(crate) fn submitted(&mut self, key: &str, attempts: u64) {
        self.keys.insert(key.to_owned(), Keyed { attempts, id: None });
    }

    /// Whether clients were told the ends of all jobs, apart from those with this key.
    pub(crate) fn have_ended_except(&self, key: &str) -> bool {
        let has_ended = |id: &String| self.jobs.get(id).is_some_and(|record| record.end.is_some());
        self.keys.iter().all(|(other, keyed)| other == key || keyed.id.as_ref().is_some_and(has_ended))
    }

    /// Records a request that may change a job.
    pub(super) fn meddles(&mut self, id: &str, task: &str) {
        let record = self.jobs.entry(id.to_owned()).or_default();
        match task {
            "CANCEL" => record.cancels += 1,
            "BURY" => record.buries += 1,
            _ => record.kicks += 1,
        }
    }

    /// Checks what a client was told about a job.
    pub(super) fn told(&mut self, key: &str, answer: &Value) -> Check {
        let text = |name: &str| answer[name].as_str().unwrap_or_default();
        let id = text("JOB_ID");
        let status = text("STATUS");
        let result = answer.get("RESULT");
        let Some(keyed) = self.keys.get_mut(key) else { return Err(format!("{key} was never submitted")) };
        let known = keyed.id.get_or_insert_with(|| id.to_owned());
        if known != id {
            return Err(format!("{key} was accepted as {known}, but that is forgotten: it is now {id}"));
        }
        let record = self.jobs.entry(id.to_owned()).or_default();
        let attempt = answer["ATTEMPT"].as_u64().unwrap_or(0);
        let most = record.most(keyed.attempts);
        if attempt > most {
            return Err(format!("{id} is reported to have had {attempt} attempts, but only {most} are allowed"));
        }
        let ended = matches!(status, "OK" | "NOK" | "CANCELLED" | "BURIED");
        let now = ended.then(|| (status.to_owned(), result.cloned()));
        let before = std::mem::replace(&mut record.end, now);
        if let Some((was, had)) = &before
            && !(was == status && had.as_ref() == result)
            && !record.leads_away(was, status)
        {
            return Err(format!("{id} was reported as {was} with {had:?}, but is now {status} with {result:?}"));
        }
        match result {
            Some(result) => self.check_result(key, id, result),
            None if status == "OK" => Err(format!("{id} is OK without a result")),
            None => Ok(()),
        }
    }

    fn check_result(&mut self, key: &str, id: &str, result: &Value) -> Check {
        if result["sum"] == range_of(key).sum() {
            return Ok(());
        }
        let serial = result["SERIAL"].as_u64();
        let Some((serial, origin)) = serial.and_then(|serial| Some((serial, self.made.get(&serial)?))) else {
            return Err(format!("{id} has a result that nobody computed: {result}"));
        };
        if origin.foreign {
            return Ok(());
        }
        if origin.key != key {
            return Err(format!("{id} belongs to {key}, but has the result of {}", origin.key));
        }
        let first = self.used.entry(serial).or_insert_with(|| id.to_owned());
        if first != id {
            return Err(format!("result {serial} is recorded for {first} and for {id}"));
        }
        Ok(())
    }

    /// Checks an attempt that a master has sent to a worker.
    fn ordered(&mut self, attempt: &Attempt, worker: Host, master: Host, see: &View<'_>) -> Check {
        let machine = &see.machines[master];
        if !number_of(&attempt.job_id).is_some_and(|number| machine.disk.has(number)) {
            return Err(format!("{attempt:?} is sent, but its job is not durable"));
        }
        if let Some(record) = self.jobs.get(attempt.job_id.as_str())
            && let Some((was, _)) = &record.end
            && !record.may_go_on(was)
        {
            return Err(format!("{attempt:?} is sent, but its job was reported as {was}"));
        }
        self.attempts.ordered(attempt, worker)
    }
}

impl Oracle for Jobs {
    /// Records which attempts a restarted master reserves for the workers that had begun them.
    fn started(&mut self, host: Host, see: &View<'_>) {
        for job in see.machines[host].disk.stored_jobs(see.now) {
            let has_ended = !matches!(job.state, StoredState::Open { .. } | StoredState::Begun { .. });
            let id = format!("master-{host}-{}-{}", job.number.boot(), job.number.count());
            if let Some(record) = self.jobs.get_mut(&id).filter(|_| has_ended) {
                record.spared_earlier += std::mem::take(&mut record.spared);
            }
        }
        if see.plan.masters > 1 || see.plan.jobs.meddle {
            return;
        }
        let machine = &see.machines[host];
        let hold = machine.clock.lasts(lost_after(see.plan.timeout));
        let until = see.now + hold.saturating_sub(Duration::from_millis(1));
        for job in machine.disk.stored_jobs(see.now) {
            let StoredState::Begun { attempt, worker, .. } = job.state else { continue };
            let Some(worker) = worker_of(&worker) else { continue };
            let id = format!("master-{host}-{}-{}", job.number.boot(), job.number.count());
            let Some(job_id) = JobId::new(id) else { continue };
            self.attempts.held(Attempt { job_id, attempt }, worker, until);
        }
    }

    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        for (job, spared) in see.machines[host].node().into_iter().flat_map(|node| node.all_spared()) {
            let record = self.jobs.entry(job.as_str().to_owned()).or_default();
            record.spared = record.spared.max(spared);
        }
        for observation in observations {
            if let Observation::Sent { body: Body::WorkerStatus(status), .. } = observation
                && !status.ok
                && let Some(attempt) = &status.attempt
            {
                self.attempts.dropped(attempt, host);
            }
        }
        observations.iter().try_for_each(|observation| match self.relays.order(host, observation) {
            Some((order, worker)) => self.ordered(&order.attempt, worker, host, see),
            None => Ok(()),
        })
    }

    fn starts(&mut self, worker: Host, run: &Run, see: &View<'_>) -> Check {
        let machine = &see.machines[worker];
        let Program::Worker { slots, .. } = see.plan.programs[worker] else {
            return Err(format!("master {worker} tries to run {run:?}"));
        };
        let busy = machine.executor.unstopped().count() + 1;
        if busy > slots as usize {
            return Err(format!("worker {worker} runs {busy} attempts on {slots} slots"));
        }
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let key = run.params.value()["USER"].as_str().unwrap_or_default().to_owned();
        let master = master_of(attempt.job_id.as_str()).filter(|master| *master < see.plan.masters);
        master.ok_or_else(|| format!("{attempt:?} belongs to no master"))?;
        let lives = |worker: Host| if see.machines[worker].is_down() { u64::MAX } else { see.machines[worker].life };
        self.attempts.takes(attempt, worker, see.now, lives)?;
        let Some(keyed) = self.keys.get(&key) else {
            return Err(format!("{attempt:?} is for {key}, but nobody submitted that"));
        };
        if matches!(see.plan.faults, FaultPlan::Cuts { .. }) && attempt.attempt != 1 {
            return Err(format!("{attempt:?} is started: a short cut has cost an attempt"));
        }
        let most = self.jobs.entry(attempt.job_id.as_str().to_owned()).or_default().most(keyed.attempts);
        self.attempts.started(attempt, most, worker, machine.life)
    }

    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        for (host, machine) in see.machines[..see.plan.masters].iter().enumerate() {
            let Some(node) = machine.node() else { continue };
            let load = node.load().load;
            if load.pending + load.running > 0 || !machine.disk.has_written_jobs() {
                missing.push(format!("master {host} has {} waiting and {} running jobs", load.pending, load.running));
            }
        }
        Ok(missing)
    }

    fn count(&self, tally: &mut Tally) {
        tally.jobs = self.keys.values().filter(|keyed| keyed.id.is_some()).count() as u64;
        tally.attempts = self.attempts.count();
    }
}

impl Record {
    /// The highest allowed attempt number of a job that was submitted with this limit.
    fn most(&self, attempts: u64) -> u64 {
        attempts * u64::from(1 + self.kicks) + u64::from(self.spared + self.spared_earlier)
    }

    /// Whether a reported end may change to another state. Uses up the requests that explain it.
    fn leads_away(&mut self, was: &str, is: &str) -> bool {
        match (was, is) {
            ("BURIED", "CANCELLED") if self.cancels > 0 => true,
            ("NOK", "BURIED") if self.buries > 0 => true,
            ("NOK", "CANCELLED") if self.buries > 0 && self.cancels > 0 => true,
            _ if self.may_go_on(was) && self.kicks > self.kicked => {
                self.kicked += 1;
                true
            }
            _ => false,
        }
    }

    /// Whether new attempts are allowed after this reported end.
    fn may_go_on(&self, was: &str) -> bool {
        matches!(was, "BURIED" | "NOK") && self.kicks > 0
    }
}

/// The job number in a job id `master-0-<boot>-<count>`.
fn number_of(id: &JobId) -> Option<JobNumber> {
    let mut parts = id.as_str().rsplit('-');
    let count = parts.next()?.parse().ok()?;
    let boot = parts.next()?.parse().ok()?;
    JobNumber::new(boot, count)
}
