//! Recognises preemptions in what a master sends, and checks them. A master preempts an attempt of its own if it stops
//! it, requeues its job, and gives its worker another job as soon as that job's start is stored.
//!
//! 1. **Only jobs that opted in are preempted**, and that costs them no attempt.
//! 2. **Preemption does not thrash.** A job that was preempted before runs for at least [`MIN_RUN_TIME`]. Among jobs of
//!    equal size and priority, no two displace each other.
//! 3. **A preemption serves a purpose.** The job that displaces another starts within [`MAX_HANDOVER`] after that one
//!    has stopped and uploaded its checkpoint.
//! 4. **Nobody blocks a lab with preemptible jobs.** A colleague waits only for one such handover.
//!
//! Only the first holds amid faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{Run, RunId};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, JobId};

use super::has_faults;
use crate::context::InvariantResult;
use crate::executor::MAX_STOP_TIME;
use crate::host::NodeObservation;
use crate::machine::master_of;
use crate::network::HostId;
use crate::oracle::{Coverage, Oracle, WorldView};

const MAX_HANDOVER: Duration = Duration::from_secs(5);

/// Five seconds, less the time for storing an attempt's start before it is sent.
const MIN_RUN_TIME: Duration = Duration::from_millis(4800);

/// How long the job that takes a stopped one's place may wait for its start to be stored.
const MAX_STORE_TIME: Duration = Duration::from_secs(1);

/// An attempt that its master has assigned, and still considers to be running.
struct RunningAttempt {
    since: Time,
    /// How many of the job's earlier attempts were not counted.
    uncounted: u32,
    is_preemptible: bool,
    owner: String,
}

/// A job that was assigned in place of preempted ones, and has not started yet.
struct Handover {
    worker: HostId,
    victims: Vec<Attempt>,
    /// When the last victim was still running.
    blocked_at: Time,
}

#[derive(Default)]
pub(crate) struct PreemptionOracle {
    running: BTreeMap<Attempt, RunningAttempt>,
    runs: BTreeMap<Attempt, RunId>,
    /// The stopped attempts whose workers have got no other job yet, each with its worker and the time of the stop.
    stopped: Vec<(HostId, Attempt, Time)>,
    preempted: BTreeSet<JobId>,
    /// Each preempted job, with the job that displaced it.
    displaced: BTreeSet<(JobId, JobId)>,
    handovers: BTreeMap<Attempt, Handover>,
    /// The users of whom a job has started.
    served: BTreeSet<String>,
    coverage: Coverage,
}

impl PreemptionOracle {
    /// Checks that a preempted attempt had opted in, and is not counted.
    fn check_victim(&self, master: HostId, victim: &Attempt, world: &WorldView<'_>) -> InvariantResult {
        let running = &self.running[victim];
        if !running.is_preemptible {
            return Err(format!("{victim:?} is preempted, but has not opted in"));
        }
        if world.uncounted_attempts(master, &victim.job_id) <= running.uncounted {
            return Err(format!("{victim:?} is preempted, but master {master} counts it"));
        }
        Ok(())
    }

    fn check_preemption(
        &mut self,
        master: HostId,
        victim: &Attempt,
        by: &Attempt,
        world: &WorldView<'_>,
    ) -> InvariantResult {
        self.check_victim(master, victim, world)?;
        let running = &self.running[victim];
        let is_repeated = !self.preempted.insert(victim.job_id.clone());
        let age = world.now.since(running.since);
        let are_jobs_equal = world.plan.gpus.iter().flat_map(|plan| plan.users.values()).all(|(_, at)| at.is_some());
        let is_reversal = are_jobs_equal && self.displaced.contains(&(by.job_id.clone(), victim.job_id.clone()));
        if is_reversal || is_repeated && age < MIN_RUN_TIME {
            return Err(format!("thrashing: {by:?} preempts {victim:?} after {age:?}; before: {:?}", self.displaced));
        }
        let is_same_user = self.running.get(by).is_some_and(|other| other.owner == running.owner);
        self.coverage.count("preemption by a colleague", !is_same_user);
        self.coverage.count("preemption by a more urgent job", is_same_user);
        self.coverage.count("repeated preemption", is_repeated);
        self.displaced.insert((victim.job_id.clone(), by.job_id.clone()));
        Ok(())
    }
}

impl Oracle for PreemptionOracle {
    fn on_node_stopped(&mut self, host: HostId, _: Time) {
        self.running.retain(|attempt, _| master_of(attempt.job_id.as_str()) != Some(host));
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[host];
        for handover in self.handovers.values_mut().filter(|handover| handover.worker == host) {
            let mut runs = handover.victims.iter().filter_map(|victim| self.runs.get(victim));
            if runs.any(|run| machine.executor.is_stopped(*run).is_some()) {
                handover.blocked_at = world.now;
            }
        }
        let Some(node) = machine.node() else { return Ok(()) };
        let is_own = |attempt: &Attempt| master_of(attempt.job_id.as_str()) == Some(host);
        let mut stopped = std::mem::take(&mut self.stopped);
        for observation in observations {
            match observation {
                NodeObservation::Sent { to, body: Body::JobStop(stop), .. } if is_own(&stop.attempt) => {
                    // If the job still has its earlier attempt, the master has merely stopped a replacement.
                    let is_requeued =
                        node.running_attempt(&stop.attempt.job_id).is_none_or(|(nth, _)| nth > stop.attempt.attempt);
                    if !is_requeued || !self.running.contains_key(&stop.attempt) {
                        continue;
                    }
                    if !has_faults(world) {
                        stopped.push((*to, stop.attempt.clone(), world.now));
                    } else if stop.reason.contains("was preempted for") {
                        // Amid faults, attempts are also stopped for other reasons.
                        self.check_victim(host, &stop.attempt, world)?;
                        self.coverage.count("preemption amid faults", world.faults_stopped_at.is_none());
                    }
                }
                NodeObservation::Sent { to, body: Body::Job(order), .. } if is_own(&order.attempt) => {
                    let params = order.params.value();
                    self.running.entry(order.attempt.clone()).or_insert(RunningAttempt {
                        since: world.now,
                        uncounted: world.uncounted_attempts(host, &order.attempt.job_id),
                        is_preemptible: params["YIELDS"] == true,
                        owner: params["OWNER"].to_string(),
                    });
                    let victims = Vec::from_iter(stopped.extract_if(.., |(worker, ..)| worker == to).map(|it| it.1));
                    for victim in &victims {
                        self.check_preemption(host, victim, &order.attempt, world)?;
                    }
                    if !victims.is_empty() {
                        let handover = Handover { worker: *to, victims, blocked_at: world.now };
                        self.handovers.insert(order.attempt.clone(), handover);
                    }
                }
                _ => {}
            }
        }
        if let Some((_, attempt, _)) = stopped.iter().find(|(.., at)| *at + MAX_STORE_TIME < world.now) {
            return Err(format!("{attempt:?} is stopped, but no job takes its place"));
        }
        let is_stopped = |attempt: &Attempt| stopped.iter().any(|(_, other, _)| other == attempt);
        self.running.retain(|attempt, _| !is_own(attempt) || node.is_running(attempt) || is_stopped(attempt));
        self.stopped = stopped;
        // A job may itself be displaced or refused before it has started.
        self.handovers.retain(|attempt, _| self.running.contains_key(attempt));
        Ok(())
    }

    fn check_run_start(&mut self, _: HostId, run: &Run, _: &WorldView<'_>) -> InvariantResult {
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let params = run.params.value();
        self.runs.insert(attempt.clone(), run.run);
        self.served.extend(params["OWNER"].as_str().map(str::to_owned));
        self.coverage.count("handover in time", self.handovers.remove(attempt).is_some());
        let is_resumed = params["SAVES"] == true && self.preempted.contains(&attempt.job_id);
        self.coverage.count("restart with a checkpoint", is_resumed);
        Ok(())
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        // The check comes once in each interval, and must not let a late start pass.
        let next_check = world.now + world.plan.interval;
        if let Some((attempt, handover)) =
            self.handovers.iter().find(|(_, it)| it.blocked_at + MAX_HANDOVER < next_check)
        {
            return Err(format!("{attempt:?} has not started, although {:?} made way for it", handover.victims));
        }
        for (user, arrival) in world.plan.gpus.iter().flat_map(|plan| plan.users.values()) {
            let is_due = arrival.is_some_and(|arrival| arrival + MAX_STOP_TIME + MAX_HANDOVER < next_check);
            if is_due && !self.served.contains(*user) {
                return Err(format!("no job of {user} has started, although the lab is full of preemptible jobs"));
            }
        }
        Ok(Vec::new())
    }

    fn add_coverage(&self, total: &mut Coverage) {
        total.add(&self.coverage);
    }
}
