//! Simulates a lab whose users share GPUs and preempt each other's jobs.
//!
//! Every sixteenth loan world, starting at seed 13, is one of the [`GpuScenario`]s, in turn. Like the worlds of
//! `needs`, it has workers with resources, but their GPUs are cards of different sizes, which are measured regularly.
//! Some jobs take whole cards, and others share one. A job with a checkpoint saves its work when it is stopped.
//!
//! | module | invariants |
//! |---|---|
//! | `cards` | No card is overcommitted, and guests never share one. |
//! | `preemption` | Only jobs that opted in are preempted, at no cost, to some purpose, and not over and over. |
//! | `usage` | The usage totals equal the sum of the recorded attempts. |
//!
//! As in all worlds, every job must end.

#[cfg(test)]
mod across_masters;
mod cards;
#[cfg(test)]
mod mixed;
mod preemption;
#[cfg(test)]
mod scripted;
#[cfg(test)]
mod tests;
mod usage;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

pub(super) use cards::CardOracle;
use mutirao_core::{FileEvent, Input};
use mutirao_loans::whole::LoanConfig;
use mutirao_state_machine::grace_policy::GracePolicy;
use mutirao_state_machine::{Run, RunId};
use mutirao_wire::command::CommandSpec;
use mutirao_wire::gpus::Gpu;
use mutirao_wire::time::{Time, micros};
use mutirao_wire::{Attempt, JobId};
use mutirao_worker::WorkerAdjustment;
pub(super) use preemption::PreemptionOracle;
use serde_json::{Value, json};
pub(super) use usage::{UsageOracle, UsageSnapshot};

use crate::Kind;
use crate::context::InvariantResult;
use crate::jobs::JobPlan;
use crate::loans::LoanPlan;
use crate::machine::{MachineEvent, MachineProcess, SimMachine, master_of};
use crate::needs::SimResources;
use crate::network::HostId;
use crate::oracle::WorldView;
use crate::plan::{FaultPlan, Plan, SimProgram, masters};
use crate::rng::SimRng;
use crate::slots::SlotPlan;
use crate::world::World;

const SECOND: Duration = Duration::from_secs(1);
const GIB: u64 = 1 << 30;

/// The memory of the largest card, and so the most that a job needs.
const LARGEST_CARD: u64 = 24 * GIB;

/// The users, one for each client. In a full lab, the first one submits the long jobs.
const USERS: [&str; 3] = ["ana", "bia", "caio"];

/// How long a job lasts on a bad card.
const TIME_TO_FAIL: Duration = Duration::from_millis(200);

/// What happens in a world with GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GpuScenario {
    /// Two masters lend slots to each other, amid all kinds of faults, outside users and perhaps a bad card.
    Faults,
    /// One user fills the lab with long preemptible jobs, and then two colleagues arrive. Nothing fails.
    FullLab,
    /// Outside users come and go, and all jobs fail on one card. Nothing else fails, so every job must succeed.
    BadCard,
}

/// A GPU of a simulated worker.
#[derive(Clone, Debug)]
struct SimCard {
    memory: u64,
    /// Whether every job fails on it, although its measurements are normal.
    is_bad: bool,
    /// When somebody uses it outside the lab, and how many bytes.
    outside_use: Option<(Range<Time>, u64)>,
}

impl SimCard {
    fn outside_at(&self, now: Time) -> u64 {
        self.outside_use.as_ref().filter(|(period, _)| period.contains(&now)).map_or(0, |(_, bytes)| *bytes)
    }
}

/// The parameters of a world with GPUs.
#[derive(Clone, Debug)]
pub(super) struct GpuPlan {
    cards: BTreeMap<HostId, Vec<SimCard>>,
    /// The user of each client, and when their jobs become ready. `None` means at random times.
    users: BTreeMap<HostId, (&'static str, Option<Time>)>,
    /// What each job of a full lab takes.
    usual_demand: GpuDemand,
    /// The most whole cards that a job takes. Only a job with one card moves away from a bad one within its worker.
    max_cards: u64,
}

/// What a job takes of a worker's GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GpuDemand {
    /// This many whole cards, perhaps none.
    Cards(u64),
    /// This many bytes of one card.
    Memory(u64),
}

impl GpuDemand {
    /// Clients repeat the demand in PARAMS, so that the oracles do not rely on what the nodes pass on.
    fn of(run: &Run) -> GpuDemand {
        let params = run.params.value();
        params["BYTES"].as_u64().map_or(GpuDemand::Cards(params["CARDS"].as_u64().unwrap_or(0)), GpuDemand::Memory)
    }

    fn add_to(self, submit: &mut Value) {
        match self {
            GpuDemand::Cards(0) => {}
            GpuDemand::Cards(count) => {
                submit["NEEDS"] = json!([format!("gpu={count}")]);
                submit["PARAMS"]["CARDS"] = json!(count);
            }
            GpuDemand::Memory(bytes) => {
                submit["GPU_MEMORY"] = json!(bytes);
                submit["PARAMS"]["BYTES"] = json!(bytes);
            }
        }
    }
}

/// Generates the world of a seed.
pub(super) fn plan(seed: u64, rng: &mut SimRng) -> Plan {
    let scenario = [GpuScenario::Faults, GpuScenario::FullLab, GpuScenario::BadCard][(seed / 16 % 3) as usize];
    let has_faults = scenario == GpuScenario::Faults;
    let is_full_lab = scenario == GpuScenario::FullLab;
    let count = if has_faults { 2 } else { 1 };
    let mut programs = masters(count, 0);
    let mut cards = BTreeMap::new();
    let mut resources = BTreeMap::new();
    for nth in 0..if has_faults { 5 } else { 1 + rng.pick(2) } {
        let home = nth % count;
        let relief = has_faults && nth >= 3;
        // Each master has a worker on which any job fits. That of a full lab has room for two jobs at most.
        let is_largest = relief || !has_faults && nth == 0;
        let slots = if is_full_lab { 2 } else { rng.between(3, 4) };
        let sizes = match is_largest {
            true => vec![LARGEST_CARD; 2],
            false => Vec::from_iter((0..rng.between(1, 3)).map(|_| rng.one_of(&[8 * GIB, 16 * GIB, LARGEST_CARD]))),
        };
        let mut own = Vec::from_iter(sizes.into_iter().map(|memory| random_card(memory, !is_full_lab, rng)));
        if nth == 0 && scenario == GpuScenario::BadCard {
            // A job can only move if some good card is available to the lab.
            own[0].outside_use = None;
        }
        if nth == 0 && (scenario == GpuScenario::BadCard || has_faults && rng.chance(50)) {
            own.insert(rng.pick(own.len()), SimCard { is_bad: true, ..random_card(LARGEST_CARD, false, rng) });
        }
        resources.insert(programs.len(), SimResources::with_cards(slots, own.len() as u64));
        cards.insert(programs.len(), own);
        programs.push(SimProgram::Worker { home, masters: vec![home], slots: slots as u32, relief });
    }
    let mut users = BTreeMap::new();
    for (nth, user) in (0..).zip(USERS) {
        // Each colleague comes to a full lab after the previous one has left.
        let arrival = is_full_lab.then(|| Time::ZERO + SECOND * (5 + 30 * nth));
        users.insert(programs.len(), (user, arrival));
        programs.push(SimProgram::JobClient { home: if nth == 2 { count - 1 } else { 0 } });
    }
    let mut slots = SlotPlan { has_targeted_faults: has_faults, ..SlotPlan::all_lending(&programs) };
    slots.services = BTreeMap::from_iter(cards.keys().map(|host| (*host, vec!["shell"])));
    let usual_demand = rng.one_of(&[GpuDemand::Cards(0), GpuDemand::Cards(1), GpuDemand::Memory(16 * GIB)]);
    let config = LoanConfig { grace: rng.duration(Duration::ZERO, SECOND * 4), ..LoanConfig::default() };
    let timeout = SECOND * 4;
    Plan {
        kind: Kind::Loans,
        programs,
        masters: count,
        interval: SECOND,
        timeout,
        skew: 0,
        delay_min: Duration::ZERO,
        delay_max: SECOND / 50,
        faults: if has_faults { FaultPlan::Everything } else { FaultPlan::Nothing },
        first_fault: SECOND * 5,
        fault_every: rng.duration(SECOND * 2, SECOND * 6),
        safety: if has_faults { SECOND * 60 } else { Duration::ZERO },
        recovery: SECOND * 900,
        grace_policy: if has_faults && rng.chance(50) { GracePolicy::Strict } else { GracePolicy::Growing },
        jobs: JobPlan { count: if is_full_lab { 5 } else { 10 }, timeout: SECOND * 3600, ..JobPlan::default() },
        loans: Some(LoanPlan { config, ..LoanPlan::with_timeout(timeout) }),
        slots,
        resources,
        gpus: Some(GpuPlan { cards, users, usual_demand, max_cards: if has_faults { 2 } else { 1 } }),
        ..Plan::draw(seed)
    }
}

fn random_card(memory: u64, has_outside_users: bool, rng: &mut SimRng) -> SimCard {
    let from = Time::ZERO + rng.duration(Duration::ZERO, SECOND * 30);
    let outside_use = (from..from + rng.duration(SECOND * 5, SECOND * 40), memory * rng.between(2, 9) / 10);
    SimCard { memory, is_bad: false, outside_use: (has_outside_users && rng.chance(50)).then_some(outside_use) }
}

impl GpuPlan {
    /// The cards of a worker, as they are measured while nobody uses them.
    pub(super) fn idle_cards(&self, worker: HostId) -> impl Iterator<Item = Gpu> {
        self.cards[&worker].iter().map(|card| Gpu { memory: Some(card.memory), ..Gpu::default() })
    }

    /// Turns a submission of the client on `host` into a command of its user. Returns when the job becomes ready.
    pub(super) fn shape_job(&self, submit: &mut Value, host: HostId, rng: &mut SimRng) -> Time {
        let (user, arrival) = self.users[&host];
        let is_long = arrival.is_some() && user == USERS[0];
        let (demand, work) = match arrival {
            Some(_) if is_long => (self.usual_demand, SECOND * 80),
            Some(_) => (self.usual_demand, rng.duration(SECOND, SECOND * 3)),
            None => {
                let whole = [0, 1, 1, self.max_cards].map(GpuDemand::Cards);
                let shared = [4, 6, 10, 20].map(|size| GpuDemand::Memory(size * GIB));
                let demands = rng.one_of(&[whole, shared]);
                (rng.one_of(&demands), rng.duration(SECOND * 2, SECOND * 15))
            }
        };
        let mut params = CommandSpec::new(vec!["train".to_owned()]).to_value();
        params["USER"] = submit["PARAMS"]["USER"].take();
        submit["PARAMS"] = params;
        demand.add_to(submit);
        submit["SERVICE"] = json!("shell");
        submit["OWNER"] = json!(user);
        submit["BATCH"] = json!(user);
        submit["PARAMS"]["OWNER"] = json!(user);
        submit["PARAMS"]["MICROS"] = json!(micros(work));
        // With one attempt, a job fails for good if its preemption is counted.
        submit["ATTEMPTS"] = json!(if arrival.is_some() { 1 } else { 3 });
        if is_long || rng.chance(60) {
            submit["PREEMPTIBLE"] = json!(true);
            submit["PARAMS"]["YIELDS"] = json!(true);
        }
        if rng.chance(60) {
            submit["CHECKPOINT"] = json!("state");
            submit["PARAMS"]["SAVES"] = json!(true);
        }
        arrival.unwrap_or_else(|| Time::ZERO + rng.duration(Duration::ZERO, SECOND * 40))
    }
}

fn has_faults(world: &WorldView<'_>) -> bool {
    !matches!(world.plan.faults, FaultPlan::Nothing)
}

/// The numbers of the cards that a worker has granted to a run.
pub(super) fn granted_cards(machine: &SimMachine, run: RunId) -> Vec<u32> {
    let units = machine.node().and_then(|node| node.resource_grant(run)).into_iter().flat_map(|grant| &grant.units);
    units.filter(|(name, _)| name.as_str() == "gpu").flat_map(|(_, units)| units.clone()).collect()
}

/// The checkpoints of a world's jobs.
#[derive(Default)]
pub(super) struct SimCheckpoints {
    /// How much work each job has saved.
    saved: BTreeMap<JobId, Duration>,
    /// The latest run of each job that has a checkpoint: its attempt number, its start, and the work that it found.
    runs: BTreeMap<JobId, (u32, Time, Duration)>,
}

impl World {
    /// Tells a worker the state of its cards, unless it is down or paused.
    pub(super) fn measure_gpus(&mut self, host: HostId) -> InvariantResult {
        let now = self.context.now;
        let machine = &mut self.machines[host];
        let cards = self.context.plan.gpus.as_ref().and_then(|plan| plan.cards.get(&host));
        let (Some(cards), MachineProcess::Node { paused: None, .. }) = (cards, &machine.process) else { return Ok(()) };
        let measure = |card: &SimCard| {
            let outside = card.outside_at(now);
            Gpu { memory: Some(card.memory), outside, is_busy: outside > 0, ..Gpu::default() }
        };
        let adjustment = WorkerAdjustment::Gpus(cards.iter().map(measure).collect());
        machine.gpus_measured_at = now;
        self.deliver(host, MachineEvent::Input(Input::Adjust(Box::new(adjustment))))
    }

    /// The duration of a run that has just started, and that takes `whole` on good cards without a checkpoint.
    pub(super) fn remaining_time(&mut self, host: HostId, run: &Run, whole: Duration) -> Duration {
        let Some((plan, attempt)) = self.context.plan.gpus.as_ref().zip(run.attempt.as_ref()) else { return whole };
        let machine = &mut self.machines[host];
        if granted_cards(machine, run.run).iter().any(|card| plan.cards[&host][*card as usize].is_bad) {
            machine.executor.fail(run.run, "CUDA error: out of memory");
            return TIME_TO_FAIL;
        }
        let found = self.checkpoints.saved.get(&attempt.job_id).copied().unwrap_or_default();
        if run.params.value()["SAVES"] == true {
            self.checkpoints.runs.insert(attempt.job_id.clone(), (attempt.attempt, self.context.now, found));
        }
        whole.saturating_sub(found).max(SECOND)
    }

    /// Uploads the checkpoint of a run that is about to end, if it was stopped and its job's master is up.
    pub(super) fn save_checkpoint(&mut self, host: HostId, run: RunId) -> InvariantResult {
        let executor = &self.machines[host].executor;
        let (Some(true), Some(attempt)) = (executor.is_stopped(run), executor.attempt(run).cloned()) else {
            return Ok(());
        };
        let Attempt { job_id, attempt: number } = &attempt;
        let latest = self.checkpoints.runs.get(job_id).filter(|(latest, ..)| latest == number);
        let master = master_of(job_id.as_str()).filter(|master| self.machines[*master].node().is_some());
        let Some((&(_, start, found), master)) = latest.zip(master) else { return Ok(()) };
        self.checkpoints.saved.insert(job_id.clone(), found + self.context.now.since(start));
        let event = FileEvent::SavedCheckpoint(*number);
        self.deliver(master, MachineEvent::Input(Input::Files(Box::new(attempt), event)))
    }
}
