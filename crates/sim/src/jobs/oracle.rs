//! Checks the invariants of jobs by observing clients, executors and disks.
//!
//! 1. **No accepted job is lost.** Once a job has been acknowledged to a client, its key and its id always resolve to
//!    that job.
//! 2. **Outcomes are final.** A reported outcome does not change, including the result. Exceptions: KICK and CANCEL
//!    change BURIED, and KICK and BURY change NOK. Each KICK counts once.
//! 3. **Results are genuine.** Each result was computed by an executor for this job, and is not used for another one.
//!    Third-party workers do not name the job, so their result may belong to an earlier task of the same worker.
//! 4. **Attempts are limited.** Attempt numbers do not exceed ATTEMPTS, plus ATTEMPTS for each KICK, plus the attempts
//!    that were not counted because their worker was taken away. No two starts of a job share an attempt number, even
//!    across restarts. A restarted master reserves the jobs that are recorded as started: no other worker starts them
//!    while the original worker is still running them or holds their results. This is only checked with one master and
//!    with clients that do not modify jobs, because otherwise a worker may have dropped the attempt.
//! 5. **Jobs are assigned at the right time**: never before they are durable, and never after a client was told that
//!    they have finished.
//! 6. **Slots are respected.** A worker never runs more jobs than it has slots, apart from those that it was told to
//!    stop.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{JobNumber, Run, StoredState, lost_after};
use mutirao_wire::{Attempt, Body, JobId};
use serde_json::Value;

use super::attempts::AttemptTracker;
use crate::Tally;
use crate::context::InvariantResult;
use crate::executor::ComputedResult;
use crate::host::NodeObservation;
use crate::loans::course::range_of;
use crate::machine::{master_of, worker_of};
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::{FaultPlan, SimProgram};
use crate::slots::RelayFilter;

/// The observed history of a job.
#[derive(Default)]
struct ObservedJob {
    /// The status and result last reported to a client. `None` if that status was not final.
    end: Option<(String, Option<Value>)>,
    cancels: u32,
    buries: u32,
    kicks: u32,
    /// The number of KICK (retry) requests already matched with a change of outcome. Each request can justify only one
    /// change.
    kicks_used: u32,
    /// The number of attempts that the master does not count towards the limit, because their worker was taken away.
    uncounted: u32,
    /// The value of `uncounted` accumulated before the master restarted. It is kept separately, because the master
    /// forgets that count for a finished job.
    uncounted_before_restart: u32,
}

/// The record of a submitted job key.
struct SubmittedKey {
    attempts: u64,
    /// The job that was accepted with this key.
    id: Option<String>,
}

/// The job key for which a result was computed, and the kind of worker that computed it.
struct ResultOrigin {
    key: String,
    is_third_party: bool,
}

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct JobsOracle {
    keys: BTreeMap<String, SubmittedKey>,
    jobs: BTreeMap<String, ObservedJob>,
    next_serial: u64,
    origins: BTreeMap<u64, ResultOrigin>,
    /// Maps the serial number of each result from a native worker to the job for which it was reported.
    used: BTreeMap<u64, String>,
    pub(crate) attempts: AttemptTracker,
    relays: RelayFilter,
}

impl JobsOracle {
    /// Allocates a unique result for a run that is about to start.
    pub(crate) fn new_result(&mut self, key: &str) -> ComputedResult {
        self.next_serial += 1;
        ComputedResult { serial: self.next_serial, key: key.to_owned() }
    }

    /// Records a computed result.
    pub(crate) fn record_result(&mut self, computed: ComputedResult, third_party: bool) {
        self.origins.insert(computed.serial, ResultOrigin { key: computed.key, is_third_party: third_party });
    }

    /// Records that a job is submitted for the first time.
    pub(crate) fn record_submitted(&mut self, key: &str, attempts: u64) {
        self.keys.insert(key.to_owned(), SubmittedKey { attempts, id: None });
    }

    /// Whether all jobs have been reported to clients as finished, apart from those with this key.
    pub(crate) fn have_ended_except(&self, key: &str) -> bool {
        let has_ended = |id: &String| self.jobs.get(id).is_some_and(|record| record.end.is_some());
        self.keys.iter().all(|(other, keyed)| other == key || keyed.id.as_ref().is_some_and(has_ended))
    }

    /// Records a request that may change a job.
    pub(super) fn record_control_request(&mut self, id: &str, task: &str) {
        let record = self.jobs.entry(id.to_owned()).or_default();
        match task {
            "CANCEL" => record.cancels += 1,
            "BURY" => record.buries += 1,
            _ => record.kicks += 1,
        }
    }

    /// Checks an answer about a job that a client has received.
    pub(super) fn check_answer(&mut self, key: &str, answer: &Value) -> InvariantResult {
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
        let max_attempt = record.max_attempt(keyed.attempts);
        if attempt > max_attempt {
            return Err(format!("{id} is reported to have had {attempt} attempts, but only {max_attempt} are allowed"));
        }
        let ended = matches!(status, "OK" | "NOK" | "CANCELLED" | "BURIED");
        let now = ended.then(|| (status.to_owned(), result.cloned()));
        let before = std::mem::replace(&mut record.end, now);
        if let Some((was, had)) = &before
            && !(was == status && had.as_ref() == result)
            && !record.allows_transition(was, status)
        {
            return Err(format!("{id} was reported as {was} with {had:?}, but is now {status} with {result:?}"));
        }
        match result {
            Some(result) => self.check_result(key, id, result),
            None if status == "OK" => Err(format!("{id} is OK without a result")),
            None => Ok(()),
        }
    }

    fn check_result(&mut self, key: &str, id: &str, result: &Value) -> InvariantResult {
        if result["sum"] == range_of(key).sum() {
            return Ok(());
        }
        let serial = result["SERIAL"].as_u64();
        let Some((serial, origin)) = serial.and_then(|serial| Some((serial, self.origins.get(&serial)?))) else {
            return Err(format!("{id} has a result that nobody computed: {result}"));
        };
        if origin.is_third_party {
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
    fn check_assignment(
        &mut self,
        attempt: &Attempt,
        worker: HostId,
        master: HostId,
        world: &WorldView<'_>,
    ) -> InvariantResult {
        let machine = &world.machines[master];
        if !number_of(&attempt.job_id).is_some_and(|number| machine.disk.has_job(number)) {
            return Err(format!("{attempt:?} is sent, but its job is not durable"));
        }
        if let Some(record) = self.jobs.get(attempt.job_id.as_str())
            && let Some((was, _)) = &record.end
            && !record.may_retry(was)
        {
            return Err(format!("{attempt:?} is sent, but its job was reported as {was}"));
        }
        if !world.plan.takes_successors.is_empty() {
            self.attempts.forget_unstarted(attempt);
        }
        self.attempts.record_assigned(attempt, worker)
    }
}

impl Oracle for JobsOracle {
    /// Records which attempts a restarted master reserves for the workers that had begun them.
    fn on_node_started(&mut self, host: HostId, world: &WorldView<'_>) {
        for job in world.machines[host].disk.stored_jobs(world.now) {
            let has_ended = !matches!(job.state, StoredState::Open { .. } | StoredState::Begun { .. });
            let id = format!("master-{host}-{}-{}", job.number.boot(), job.number.count());
            if let Some(record) = self.jobs.get_mut(&id).filter(|_| has_ended) {
                record.uncounted_before_restart += std::mem::take(&mut record.uncounted);
            }
        }
        if world.plan.masters > 1 || world.plan.jobs.controls_jobs {
            return;
        }
        let machine = &world.machines[host];
        let hold = machine.clock.to_sim_duration(lost_after(world.plan.timeout));
        let until = world.now + hold.saturating_sub(Duration::from_millis(1));
        for job in machine.disk.stored_jobs(world.now) {
            let StoredState::Begun { attempt, worker, .. } = job.state else { continue };
            let Some(worker) = worker_of(&worker) else { continue };
            let id = format!("master-{host}-{}-{}", job.number.boot(), job.number.count());
            let Some(job_id) = JobId::new(id) else { continue };
            self.attempts.record_reserved(Attempt { job_id, attempt }, worker, until);
        }
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        for (job, uncounted) in world.machines[host].node().into_iter().flat_map(|node| node.uncounted_attempts()) {
            let record = self.jobs.entry(job.as_str().to_owned()).or_default();
            record.uncounted = record.uncounted.max(uncounted);
        }
        for observation in observations {
            if let NodeObservation::Sent { body: Body::WorkerStatus(status), .. } = observation
                && !status.ok
                && let Some(attempt) = &status.attempt
            {
                self.attempts.record_dropped(attempt, host);
            }
        }
        observations.iter().try_for_each(|observation| match self.relays.own_assignment(host, observation) {
            Some((assignment, worker)) => self.check_assignment(&assignment.attempt, worker, host, world),
            None => Ok(()),
        })
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[worker];
        let SimProgram::Worker { slots, .. } = world.plan.programs[worker] else {
            return Err(format!("master {worker} tries to run {run:?}"));
        };
        let busy = machine.executor.active_attempts().count() + 1;
        if busy > slots as usize {
            return Err(format!("worker {worker} runs {busy} attempts on {slots} slots"));
        }
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let key = run.params.value()["USER"].as_str().unwrap_or_default().to_owned();
        let master = master_of(attempt.job_id.as_str()).filter(|master| *master < world.plan.masters);
        master.ok_or_else(|| format!("{attempt:?} belongs to no master"))?;
        let incarnation_of = |worker: HostId| {
            if world.machines[worker].is_down() { u64::MAX } else { world.machines[worker].incarnation }
        };
        self.attempts.check_reservation(attempt, worker, world.now, incarnation_of)?;
        let Some(keyed) = self.keys.get(&key) else {
            return Err(format!("{attempt:?} is for {key}, but nobody submitted that"));
        };
        if matches!(world.plan.faults, FaultPlan::Cuts { .. }) && attempt.attempt != 1 {
            return Err(format!("{attempt:?} is started: a short cut has cost an attempt"));
        }
        let max_attempt = self.jobs.entry(attempt.job_id.as_str().to_owned()).or_default().max_attempt(keyed.attempts);
        self.attempts.record_started(attempt, max_attempt, worker, machine.incarnation)
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        for (host, machine) in world.machines[..world.plan.masters].iter().enumerate() {
            let Some(node) = machine.node() else { continue };
            let load = node.load().load;
            if load.pending + load.running > 0 || !machine.disk.is_job_log_flushed() {
                missing.push(format!("master {host} has {} waiting and {} running jobs", load.pending, load.running));
            }
        }
        Ok(missing)
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.jobs = self.keys.values().filter(|keyed| keyed.id.is_some()).count() as u64;
        stats.attempts = self.attempts.count();
    }
}

impl ObservedJob {
    /// The highest allowed attempt number of a job that was submitted with this limit.
    fn max_attempt(&self, attempts: u64) -> u64 {
        attempts * u64::from(1 + self.kicks) + u64::from(self.uncounted + self.uncounted_before_restart)
    }

    /// Whether the client requests seen so far can explain a change of the reported status from `was` to `is`. A KICK
    /// request that explains it is marked as used.
    fn allows_transition(&mut self, was: &str, is: &str) -> bool {
        match (was, is) {
            ("BURIED", "CANCELLED") if self.cancels > 0 => true,
            ("NOK", "BURIED") if self.buries > 0 => true,
            ("NOK", "CANCELLED") if self.buries > 0 && self.cancels > 0 => true,
            _ if self.may_retry(was) && self.kicks > self.kicks_used => {
                self.kicks_used += 1;
                true
            }
            _ => false,
        }
    }

    /// Whether new attempts are allowed after this reported outcome.
    fn may_retry(&self, was: &str) -> bool {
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
