//! Copies: two or three masters with workers, and clients that submit jobs with `COPIES` 2 and ask any master about
//! them. Disks are destroyed, and a master then comes back empty, with a new id; or, in half of the worlds, with an old
//! copy of its disk.
//!
//! Laws of every world:
//!
//! 1. A job is accepted only when two disks have it.
//! 2. An accepted job is always on some disk.
//! 3. After the faults every job has ended, and two masters report the same end.
//! 4. No two starts of a job have the same attempt number, unless three masters have been cut off from each other,
//!    or a disk was restored amid other faults.
//!
//! Half of the worlds have all kinds of faults and lose one disk, and their clients also cancel and kick jobs. The
//! others have one fault at a time, and lose many disks. There this holds too:
//!
//! 5. Once a client was told that a job has ended, no master starts it, and no master reports another end.
//!
//! In every eighth world three masters form a group, and the only fault is that the first one is cut off from the
//! others, while its workers and clients still reach it. Law 5 then holds for the ends that the majority reports, and
//! this too:
//!
//! 6. A master that is cut off from the majority starts no job, once it has had the time to notice.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::Run;
use mutirao_wire::{Attempt, Body, JobId, JobStatus, JobTask, JobView, Json, StoredOptions};
use serde_json::{Value, json};

use super::client::{Asked, Client, Next, Request};
use super::context::{Check, Context};
use super::dice::Dice;
use super::host::Observation;
use super::jobs::{JobPlan, draw_jobs, started_twice};
use super::network::Host;
use super::oracle::{Oracle, View};
use super::plan::{FaultPlan, Plan, Program, masters};
use super::slots::Relays;
use super::world::{Step, World};
use super::{Kind, Tally};

/// Two of the longest election timeouts, and room for slow clocks.
const NOTICED_WITHIN: Duration = Duration::from_secs(2);

/// Draws a world.
pub(super) fn plan(seed: u64) -> Plan {
    if seed % 8 == 4 { partitions(seed) } else { lost_disks(seed) }
}

/// Draws a group of three in which jobs wait while the first master is cut off.
pub(super) fn partitions(seed: u64) -> Plan {
    let mut dice = Dice::new(seed ^ 0x9a27_9a27_9a27_9a27);
    let second = Duration::from_secs(1);
    let mut programs = masters(3, 0);
    programs.extend((0..3).map(|home| Program::Worker { home, masters: vec![home], slots: 1, relief: false }));
    programs.extend((0..2).map(|home| Program::JobClient { home }));
    let jobs =
        JobPlan { count: 20, run_least: second * 2, run_most: second * 5, timeout: second * 20, ..JobPlan::default() };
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
    super::loans::form_groups(vec![0; 3], &mut plan, &mut dice);
    plan
}

fn lost_disks(seed: u64) -> Plan {
    let plan = Plan::draw(seed);
    let mut dice = Dice::new(seed ^ 0xc091_e5c0_91e5_c091);
    let count = 2 + dice.pick(2);
    let mut programs = masters(count, 0);
    for home in 0..count {
        let masters = (0..1 + dice.pick(count)).map(|other| (home + other) % count).collect();
        programs.push(Program::Worker { home, masters, slots: 1 + dice.pick(2) as u32, relief: false });
    }
    programs.extend((0..1 + dice.pick(2)).map(|home| Program::JobClient { home }));
    // Enough to notice a loss, to give up requests that hang, and to copy everything again.
    let repair = plan.timeout * 4 + Duration::from_secs(12);
    let (faults, safety) = match seed % 2 {
        0 => (FaultPlan::OneAtATime { repair }, repair * 5),
        _ => (FaultPlan::Everything, plan.safety.clamp(Duration::from_secs(30), Duration::from_secs(120))),
    };
    let jobs = draw_jobs(plan.timeout, &mut dice);
    let fault_every = plan.fault_every.max(Duration::from_millis(700));
    let jobs = JobPlan { count: 10 + dice.pick(20), ..jobs };
    Plan { programs, masters: count, faults, safety, fault_every, anew: true, jobs, recovery: repair * 40, ..plan }
}

impl World {
    /// Crashes a master, destroys its disk, or breaks its connections. The next fault comes after the `repair`.
    pub(super) fn single_fault(&mut self, repair: Duration) -> Check {
        if has_partitions(&self.context.plan) {
            self.cut_off_first_master(repair);
            return Ok(());
        }
        let Context { plan, dice, now, network, .. } = &mut self.context;
        let master = dice.pick(plan.masters);
        let down = dice.duration(Duration::from_millis(1), plan.timeout * 3);
        let kind = dice.pick(5);
        let next = *now + down + repair;
        if kind == 0 {
            for conn in network.conns_of(master) {
                network.break_up(conn, *now);
            }
        }
        self.context.at(next, Step::Fault);
        match kind {
            0 => Ok(()),
            1 | 2 => self.crash(master, down),
            _ => self.destroy_disk(master, down),
        }
    }

    fn cut_off_first_master(&mut self, repair: Duration) {
        let Context { plan, dice, now, .. } = &mut self.context;
        let until = *now + dice.duration(plan.timeout / 2, plan.timeout * 5);
        self.machines[0].cut_off = Some(*now..until);
        (1..plan.masters).for_each(|other| self.cut_between(0, other, true));
        self.context.at(until, Step::Heal { length: Duration::ZERO });
        self.context.at(until + repair, Step::Fault);
    }

    pub(super) fn destroy_disk(&mut self, host: Host, down: Duration) -> Check {
        self.context.tally.lost += 1;
        self.crash(host, down)?;
        if self.context.plan.restores() {
            self.restore(host);
        } else {
            self.machines[host].disk.lose(&mut self.context.dice);
            self.machines[host].losses += 1;
        }
        Ok(())
    }
}

/// Checks the laws 1, 2, 4, 5 and 6.
#[derive(Default)]
pub(super) struct Copies {
    /// The accepted jobs, each with the first end that was reported.
    jobs: SortedMap<JobId, Option<(JobStatus, Option<Json>)>>,
    attempts: u64,
    /// The worker that has started each attempt.
    started: SortedMap<Attempt, Host>,
    relays: Relays,
}

/// The ids of the jobs on the disk of each master.
fn stored(see: &View<'_>) -> Vec<SortedSet<String>> {
    let ids = |(host, machine): (Host, &super::machine::Machine)| {
        let jobs = machine.disk.stored_jobs(see.now).into_iter();
        let id = |job: mutirao_state_machine::StoredJob| match StoredOptions::split(job.spec.key.as_deref()).1?.original
        {
            Some(original) => Some(original.job_id.to_string()),
            None => Some(format!("{}-{}-{}", machine.master_id(host), job.number.boot(), job.number.count())),
        };
        jobs.filter_map(id).collect()
    };
    see.machines[..see.plan.masters].iter().enumerate().map(ids).collect()
}

impl Copies {
    fn reported(&mut self, host: Host, task: JobTask, job: &JobView, see: &View<'_>) -> Check {
        let id = &job.job_id;
        if task == JobTask::Submit && !self.jobs.contains_key(id) {
            let disks = stored(see).iter().filter(|disk| disk.contains(id.as_str())).count();
            // The other disk may have been destroyed since it has confirmed the job.
            if disks + usize::from(see.machines.iter().any(|machine| machine.disk.was_lost)) < 2 {
                return Err(format!("{id} is accepted, but it is on {disks} disks"));
            }
            self.jobs.insert(id.clone(), None);
        }
        // An attempt that runs when its master is cut off ends there, and is repeated by the majority.
        let counts = job.status.is_ended() && see.machines[host].cut_off.is_none();
        let Some(first) = self.jobs.get_mut(id).filter(|_| counts) else { return Ok(()) };
        let end = (job.status, job.result.clone());
        match first.get_or_insert_with(|| end.clone()) {
            first if *first != end && is_orderly(see.plan) && !has_partitions(see.plan) => {
                Err(format!("{id} has ended as {first:?} and as {end:?}"))
            }
            _ => Ok(()),
        }
    }
}

fn has_partitions(plan: &Plan) -> bool {
    plan.agreement.is_some()
}

fn is_orderly(plan: &Plan) -> bool {
    matches!(plan.faults, FaultPlan::OneAtATime { .. })
}

impl Oracle for Copies {
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        for observation in observations {
            if let Observation::Sent { body: Body::JobAnswer(answer), .. } = observation {
                self.reported(host, answer.task, &answer.job, see)?;
            }
            let Some((order, _)) = self.relays.order(host, observation) else { continue };
            self.attempts += 1;
            let cut = see.machines[host].cut_off.as_ref().filter(|_| see.calm.is_none());
            if cut.is_some_and(|cut| (cut.start + NOTICED_WITHIN..cut.end).contains(&see.now)) {
                return Err(format!(
                    "master {host} starts {:?}, although it is cut off from the majority",
                    order.attempt
                ));
            }
            if let Some(Some(end)) = self.jobs.get(&order.attempt.job_id).filter(|_| is_orderly(see.plan)) {
                return Err(format!("master {host} starts {:?}, which was reported as {end:?}", order.attempt));
            }
        }
        Ok(())
    }

    fn starts(&mut self, worker: Host, run: &Run, see: &View<'_>) -> Check {
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let is_restored = see.machines.iter().any(|machine| machine.lineage.restored > 0);
        let is_promised = is_orderly(see.plan) || (see.plan.masters == 2 && !is_restored);
        match self.started.insert(attempt.clone(), worker) {
            Some(before) if is_promised => Err(started_twice(attempt, worker, before)),
            _ => Ok(()),
        }
    }

    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let disks = stored(see);
        match self.jobs.keys().find(|id| disks.iter().all(|disk| !disk.contains(id.as_str()))) {
            Some(id) => Err(format!("{id} was accepted, but no disk has it")),
            None => Ok(Vec::new()),
        }
    }

    fn count(&self, tally: &mut Tally) {
        tally.jobs = self.jobs.len() as u64;
        tally.attempts = self.attempts;
    }
}

/// Submits jobs all through the faults, and checks law 3.
pub(super) struct CopyClient {
    host: Host,
    home: Host,
    /// The accepted jobs, each with the ends that masters have reported after the faults.
    jobs: Vec<(String, SortedMap<Host, Value>)>,
    asked: u64,
    is_calm: bool,
    /// The job of the next request, and the master that gets it. `None` submits a job.
    next: Option<(Option<usize>, Host)>,
}

impl CopyClient {
    pub(super) fn new(host: Host, home: Host) -> CopyClient {
        CopyClient { host, home, jobs: Vec::new(), asked: 0, is_calm: false, next: None }
    }

    fn unconfirmed(&self) -> impl Iterator<Item = usize> {
        let agrees =
            |ends: &SortedMap<Host, Value>| ends.values().any(|one| ends.values().filter(|it| *it == one).count() > 1);
        (0..self.jobs.len()).filter(move |nth| !agrees(&self.jobs[*nth].1))
    }
}

impl Client for CopyClient {
    type About = Option<usize>;

    fn server(&mut self, _: Option<Host>, context: &mut Context) -> Host {
        let plan = &context.plan;
        let dice = &mut context.dice;
        let elapsed = context.now.since(mutirao_wire::time::Time::ZERO);
        let submits = !self.is_calm && plan.safety * self.jobs.len() as u32 <= elapsed * plan.jobs.count as u32;
        let job = if self.is_calm { self.unconfirmed().next() } else { self.jobs.len().checked_sub(1 + dice.pick(3)) };
        let next = if submits { (None, self.home) } else { (job, dice.pick(plan.masters)) };
        self.next.get_or_insert(next).1
    }

    fn ask(&mut self, context: &mut Context) -> Option<Request<Option<usize>>> {
        let plan = &context.plan;
        let dice = &mut context.dice;
        let about = self.next.take()?.0;
        let mut line = match about {
            None if self.is_calm => return None,
            None => {
                let key = format!("job-{}-{}", self.host, self.jobs.len());
                json!({
                    "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "USER": &key }, "KEY": &key, "COPIES": 2,
                    "ATTEMPTS": dice.between(1, 4), "DELAY_MS": dice.one_of(&[0, 0, 2000]),
                    "TIMEOUT_MS": plan.jobs.timeout.as_millis() as u64,
                })
            }
            Some(nth) if !self.is_calm && !is_orderly(plan) && dice.chance(20) => {
                json!({ "TASK": dice.one_of(&["KICK", "KICK", "BURY", "CANCEL"]), "JOB_ID": self.jobs[nth].0 })
            }
            Some(nth) => json!({ "TASK": "RESULT", "JOB_ID": self.jobs[nth].0, "WAIT_MS": dice.between(1, 1000) }),
        };
        self.asked += 1;
        line["ID"] = json!(self.asked.to_string());
        Some(Request { line, patience: Duration::from_secs(15), about })
    }

    fn heard(
        &mut self,
        answer: &Value,
        asked: Option<&Asked<Option<usize>>>,
        context: &mut Context,
    ) -> Result<Next, String> {
        let Some(asked) = asked else { return Ok(Next::Wait) };
        let has_ended = matches!(answer["STATUS"].as_str(), Some("OK" | "NOK" | "CANCELLED" | "BURIED"));
        match (asked.about, answer["JOB_ID"].as_str()) {
            (None, Some(id)) => self.jobs.push((id.to_owned(), SortedMap::new())),
            (Some(nth), _) if has_ended && self.is_calm => {
                self.jobs[nth].1.insert(asked.server, json!([answer["STATUS"], answer["RESULT"]]));
            }
            _ => {}
        }
        Ok(Next::Ask(context.soon(1, 1000)))
    }

    fn failed(&mut self, _: Option<Asked<Option<usize>>>) {
        self.next = None;
    }

    fn calm(&mut self, _: &mut Context) {
        self.is_calm = true;
    }

    fn missing(&self) -> Option<String> {
        self.unconfirmed().next().map(|nth| format!("no two masters report the same end: {:?}", self.jobs[nth]))
    }
}
