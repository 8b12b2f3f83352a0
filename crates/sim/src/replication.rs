//! Job replication worlds: two or three masters with workers, and clients that submit jobs with `COPIES` 2 and query
//! any master about them. Disks are destroyed. A master then comes back empty with a new id or, in half of the worlds,
//! with an old copy of its disk.
//!
//! Invariants of every world:
//!
//! 1. A job is accepted only when two disks have it.
//! 2. An accepted job is always on some disk.
//! 3. After the faults every job has finished, and two masters report the same outcome.
//! 4. No two starts of a job have the same attempt number, unless three masters have been cut off from each other,
//!    or a disk was restored amid other faults.
//!
//! Half of the worlds have all kinds of faults and lose one disk, and their clients also cancel and retry jobs. The
//! others have one fault at a time, lose many disks, and have one more invariant:
//!
//! 5. Once a client was told that a job has finished, no master starts it, and no master reports a different outcome.
//!
//! In every eighth world three masters form a group, and the only fault is that the first one is cut off from the
//! others, while its workers and clients still reach it. Invariant 5 then holds for the outcomes that the majority
//! reports, and in addition:
//!
//! 6. A master that is cut off from the majority starts no job, once it has had the time to notice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::Run;
use mutirao_wire::{Attempt, Body, JobId, JobStatus, JobTask, JobView, Json, StoredOptions};
use serde_json::{Value, json};

use super::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use super::context::{InvariantResult, SimContext};
use super::host::NodeObservation;
use super::jobs::{JobPlan, random_jobs, started_twice};
use super::network::HostId;
use super::oracle::{Oracle, WorldView};
use super::plan::{FaultPlan, Plan, SimProgram, masters};
use super::rng::SimRng;
use super::slots::RelayFilter;
use super::world::{SimStep, World};
use super::{Kind, Tally};

/// The time allowed for a master to notice that it is cut off from the majority: twice the longest election timeout,
/// plus a margin for slow clocks.
const PARTITION_DETECTION_TIME: Duration = Duration::from_secs(2);

/// Generates a random replication world.
pub(super) fn plan(seed: u64) -> Plan {
    if seed % 8 == 4 { partition_plan(seed) } else { disk_loss_plan(seed) }
}

/// Generates a plan with three masters in a group, in which jobs are queued while the first master is partitioned off.
pub(super) fn partition_plan(seed: u64) -> Plan {
    let mut rng = SimRng::new(seed ^ 0x9a27_9a27_9a27_9a27);
    let second = Duration::from_secs(1);
    let mut programs = masters(3, 0);
    programs.extend((0..3).map(|home| SimProgram::Worker { home, masters: vec![home], slots: 1, relief: false }));
    programs.extend((0..2).map(|home| SimProgram::JobClient { home }));
    let jobs =
        JobPlan { count: 20, min_run: second * 2, max_run: second * 5, timeout: second * 20, ..JobPlan::default() };
    let mut plan = Plan {
        kind: Kind::Copies,
        programs,
        masters: 3,
        interval: second,
        timeout: second * 4,
        faults: FaultPlan::OneAtATime { repair: second * 20 },
        first_fault: second * 20,
        safety: second * 50,
        recovery: second * 600,
        jobs,
        ..Plan::draw(seed)
    };
    super::loans::form_groups(vec![0; 3], &mut plan, &mut rng);
    plan
}

fn disk_loss_plan(seed: u64) -> Plan {
    let plan = Plan::draw(seed);
    let mut rng = SimRng::new(seed ^ 0xc091_e5c0_91e5_c091);
    let count = 2 + rng.pick(2);
    let mut programs = masters(count, 0);
    for home in 0..count {
        let masters = (0..1 + rng.pick(count)).map(|other| (home + other) % count).collect();
        programs.push(SimProgram::Worker { home, masters, slots: 1 + rng.pick(2) as u32, relief: false });
    }
    programs.extend((0..1 + rng.pick(2)).map(|home| SimProgram::JobClient { home }));
    // Long enough to detect a loss, time out pending requests, and replicate everything again.
    let repair = plan.timeout * 4 + Duration::from_secs(12);
    let (faults, safety) = match seed % 2 {
        0 => (FaultPlan::OneAtATime { repair }, repair * 5),
        _ => (FaultPlan::Everything, plan.safety.clamp(Duration::from_secs(30), Duration::from_secs(120))),
    };
    let jobs = random_jobs(plan.timeout, &mut rng);
    let fault_every = plan.fault_every.max(Duration::from_millis(700));
    let jobs = JobPlan { count: 10 + rng.pick(20), ..jobs };
    Plan {
        programs,
        masters: count,
        faults,
        safety,
        fault_every,
        restarts_workers: true,
        jobs,
        recovery: repair * 40,
        ..plan
    }
}

impl World {
    /// Crashes a master, destroys its disk, or breaks its connections. Allows `repair` for recovery before the next
    /// fault.
    pub(super) fn inject_single_fault(&mut self, repair: Duration) -> InvariantResult {
        if has_partitions(&self.context.plan) {
            self.cut_off_first_master(repair);
            return Ok(());
        }
        let SimContext { plan, rng, now, network, .. } = &mut self.context;
        let master = rng.pick(plan.masters);
        let down = rng.duration(Duration::from_millis(1), plan.timeout * 3);
        let kind = rng.pick(5);
        let next = *now + down + repair;
        if kind == 0 {
            for conn in network.conns_of(master) {
                network.break_connection(conn, *now);
            }
        }
        self.context.schedule_at(next, SimStep::Fault);
        match kind {
            0 => Ok(()),
            1 | 2 => self.crash(master, down),
            _ => self.destroy_disk(master, down),
        }
    }

    fn cut_off_first_master(&mut self, repair: Duration) {
        let SimContext { plan, rng, now, .. } = &mut self.context;
        let until = *now + rng.duration(plan.timeout / 2, plan.timeout * 5);
        self.machines[0].cut_off = Some(*now..until);
        (1..plan.masters).for_each(|other| self.cut_between(0, other, true));
        self.context.schedule_at(until, SimStep::Heal { length: Duration::ZERO });
        self.context.schedule_at(until + repair, SimStep::Fault);
    }

    pub(super) fn destroy_disk(&mut self, host: HostId, down: Duration) -> InvariantResult {
        self.context.tally.lost += 1;
        self.crash(host, down)?;
        if self.context.plan.restores_backup() {
            self.restore(host);
        } else {
            self.machines[host].disk.wipe(&mut self.context.rng);
            self.machines[host].disk_losses += 1;
        }
        Ok(())
    }
}

/// Checks the invariants listed at the top of this module, except number 3, which `ReplicationClient` checks.
#[derive(Default)]
pub(super) struct ReplicationOracle {
    /// The accepted jobs, each with the first outcome that was reported.
    jobs: BTreeMap<JobId, Option<(JobStatus, Option<Json>)>>,
    attempts: u64,
    /// The worker that has started each attempt.
    started: BTreeMap<Attempt, HostId>,
    relays: RelayFilter,
}

/// The ids of the jobs on the disk of each master.
fn stored_job_ids(world: &WorldView<'_>) -> Vec<BTreeSet<String>> {
    let ids = |(host, machine): (HostId, &super::machine::SimMachine)| {
        let jobs = machine.disk.stored_jobs(world.now).into_iter();
        let id = |job: mutirao_state_machine::StoredJob| match StoredOptions::split(job.spec.key.as_deref()).1?.original
        {
            Some(original) => Some(original.job_id.to_string()),
            None => Some(format!("{}-{}-{}", machine.master_id(host), job.number.boot(), job.number.count())),
        };
        jobs.filter_map(id).collect()
    };
    world.machines[..world.plan.masters].iter().enumerate().map(ids).collect()
}

impl ReplicationOracle {
    fn check_reported_job(
        &mut self,
        host: HostId,
        task: JobTask,
        job: &JobView,
        world: &WorldView<'_>,
    ) -> InvariantResult {
        let id = &job.job_id;
        if task == JobTask::Submit && !self.jobs.contains_key(id) {
            let disks = stored_job_ids(world).iter().filter(|disk| disk.contains(id.as_str())).count();
            // Accept a single copy if any disk was lost: the second disk may have been destroyed after it acknowledged
            // the job.
            if disks + usize::from(world.machines.iter().any(|machine| machine.disk.was_lost)) < 2 {
                return Err(format!("{id} is accepted, but it is on {disks} disks"));
            }
            self.jobs.insert(id.clone(), None);
        }
        // An attempt that is running when its master is partitioned off finishes on that master, and the majority runs
        // it again. So outcomes from a master that is cut off do not count.
        let counts = job.status.is_ended() && world.machines[host].cut_off.is_none();
        let Some(first) = self.jobs.get_mut(id).filter(|_| counts) else { return Ok(()) };
        let end = (job.status, job.result.clone());
        match first.get_or_insert_with(|| end.clone()) {
            first if *first != end && has_single_faults(world.plan) && !has_partitions(world.plan) => {
                Err(format!("{id} has ended as {first:?} and as {end:?}"))
            }
            _ => Ok(()),
        }
    }
}

fn has_partitions(plan: &Plan) -> bool {
    plan.agreement.is_some()
}

fn has_single_faults(plan: &Plan) -> bool {
    matches!(plan.faults, FaultPlan::OneAtATime { .. })
}

impl Oracle for ReplicationOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        for observation in observations {
            if let NodeObservation::Sent { body: Body::JobAnswer(answer), .. } = observation {
                self.check_reported_job(host, answer.task, &answer.job, world)?;
            }
            let Some((assignment, _)) = self.relays.own_assignment(host, observation) else { continue };
            self.attempts += 1;
            let cut = world.machines[host].cut_off.as_ref().filter(|_| world.faults_stopped_at.is_none());
            if cut.is_some_and(|cut| (cut.start + PARTITION_DETECTION_TIME..cut.end).contains(&world.now)) {
                return Err(format!(
                    "master {host} starts {:?}, although it is cut off from the majority",
                    assignment.attempt
                ));
            }
            if let Some(Some(end)) = self.jobs.get(&assignment.attempt.job_id).filter(|_| has_single_faults(world.plan))
            {
                return Err(format!("master {host} starts {:?}, which was reported as {end:?}", assignment.attempt));
            }
        }
        Ok(())
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let is_restored = world.machines.iter().any(|machine| machine.restore_history.restored > 0);
        let is_guaranteed = has_single_faults(world.plan) || (world.plan.masters == 2 && !is_restored);
        match self.started.insert(attempt.clone(), worker) {
            Some(before) if is_guaranteed => Err(started_twice(attempt, worker, before)),
            _ => Ok(()),
        }
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let disks = stored_job_ids(world);
        match self.jobs.keys().find(|id| disks.iter().all(|disk| !disk.contains(id.as_str()))) {
            Some(id) => Err(format!("{id} was accepted, but no disk has it")),
            None => Ok(Vec::new()),
        }
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.jobs = self.jobs.len() as u64;
        stats.attempts = self.attempts;
    }
}

/// Submits jobs throughout the faults, and checks that two masters finally report the same outcome for each.
pub(super) struct ReplicationClient {
    host: HostId,
    home: HostId,
    /// The accepted jobs, each with the outcomes that masters have reported after the faults.
    jobs: Vec<(String, BTreeMap<HostId, Value>)>,
    faults_stopped: bool,
    /// The job to query next, and the master to ask. A job of `None` means that a new job is submitted.
    next: Option<(Option<usize>, HostId)>,
}

impl ReplicationClient {
    pub(super) fn new(host: HostId, home: HostId) -> ReplicationClient {
        ReplicationClient { host, home, jobs: Vec::new(), faults_stopped: false, next: None }
    }

    fn unconfirmed(&self) -> impl Iterator<Item = usize> {
        let agrees =
            |ends: &BTreeMap<HostId, Value>| ends.values().any(|one| ends.values().filter(|it| *it == one).count() > 1);
        (0..self.jobs.len()).filter(move |nth| !agrees(&self.jobs[*nth].1))
    }
}

impl SimClient for ReplicationClient {
    type Operation = Option<usize>;

    fn choose_server(&mut self, _: Option<HostId>, context: &mut SimContext) -> HostId {
        let plan = &context.plan;
        let rng = &mut context.rng;
        let elapsed = context.now.since(mutirao_wire::time::Time::ZERO);
        let submits = !self.faults_stopped && plan.safety * self.jobs.len() as u32 <= elapsed * plan.jobs.count as u32;
        let job =
            if self.faults_stopped { self.unconfirmed().next() } else { self.jobs.len().checked_sub(1 + rng.pick(3)) };
        let next = if submits { (None, self.home) } else { (job, rng.pick(plan.masters)) };
        self.next.get_or_insert(next).1
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<Option<usize>>> {
        let plan = &context.plan;
        let rng = &mut context.rng;
        let operation = self.next.take()?.0;
        let line = match operation {
            None if self.faults_stopped => return None,
            None => {
                let key = format!("job-{}-{}", self.host, self.jobs.len());
                json!({
                    "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "USER": &key }, "KEY": &key, "COPIES": 2,
                    "ATTEMPTS": rng.between(1, 4), "DELAY_MS": rng.one_of(&[0, 0, 2000]),
                    "TIMEOUT_MS": plan.jobs.timeout.as_millis() as u64,
                })
            }
            Some(nth) if !self.faults_stopped && !has_single_faults(plan) && rng.chance(20) => {
                json!({ "TASK": rng.one_of(&["KICK", "KICK", "BURY", "CANCEL"]), "JOB_ID": self.jobs[nth].0 })
            }
            Some(nth) => json!({ "TASK": "RESULT", "JOB_ID": self.jobs[nth].0, "WAIT_MS": rng.between(1, 1000) }),
        };
        Some(ClientRequest { line, timeout: Duration::from_secs(15), operation })
    }

    fn on_message(
        &mut self,
        answer: &Value,
        asked: Option<&SentRequest<Option<usize>>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        let Some(asked) = asked else { return Ok(ClientAction::Wait) };
        let has_ended = matches!(answer["STATUS"].as_str(), Some("OK" | "NOK" | "CANCELLED" | "BURIED"));
        match (asked.operation, answer["JOB_ID"].as_str()) {
            (None, Some(id)) => self.jobs.push((id.to_owned(), BTreeMap::new())),
            (Some(nth), _) if has_ended && self.faults_stopped => {
                self.jobs[nth].1.insert(asked.server, json!([answer["STATUS"], answer["RESULT"]]));
            }
            _ => {}
        }
        Ok(ClientAction::SendAt(context.random_time(1, 1000)))
    }

    fn on_failure(&mut self, _: Option<SentRequest<Option<usize>>>) {
        self.next = None;
    }

    fn on_faults_stopped(&mut self, _: &mut SimContext) {
        self.faults_stopped = true;
    }

    fn waiting_for(&self) -> Option<String> {
        self.unconfirmed().next().map(|nth| format!("no two masters report the same end: {:?}", self.jobs[nth]))
    }
}
