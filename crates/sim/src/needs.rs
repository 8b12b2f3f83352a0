//! Simulates jobs with resource needs (several slots, memory or GPUs) that compete with a steady stream of small jobs.
//!
//! Every sixteenth loan world, starting at seed 5, is a `slots` world with these additions. Some workers report no
//! resources, like third-party ones. Each job fits on its master's relief worker (which starts after the faults) or,
//! if it needs a licence, only on workers of the last master.
//!
//! 1. **No worker is overbooked**, no GPU is assigned to two runs, and a worker without resources never gets a job
//!    with needs.
//! 2. **No job starves.** Small jobs keep all slots busy until every other job has finished, which must happen within
//!    [`STARVATION_TIMEOUT`] of the last fault. The last master has no small jobs, because its own jobs would take
//!    priority over all guest jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{Run, RunId};
use mutirao_wire::needs::WorkerResources;
use serde_json::{Value, json};

use crate::client::{ClientAction, ClientRequest, SentRequest, SimClient};
use crate::context::{InvariantResult, SimContext};
use crate::gpus::granted_cards;
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::{Plan, SimProgram};
use crate::rng::SimRng;

/// A job counts as starved after this time, which is longer than running all jobs of a world in sequence.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(400);

/// The resources of a relief worker, which are also the most that any job needs.
const LARGEST: SimResources = SimResources { slots: 4, memory: 100, gpus: 2, licences: 0 };

/// The number of jobs that a `SmallJobClient` keeps waiting at its master. It exceeds the number of jobs that all other
/// clients submit.
const BACKLOG: u64 = 20;

/// The `USER` parameter of all small jobs.
pub(super) const SMALL: &str = "small";

/// The resources that a worker has or a job needs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SimResources {
    slots: u64,
    pub(super) memory: u64,
    gpus: u64,
    licences: u64,
}

impl SimResources {
    /// The resources of a worker in a world with measured cards.
    pub(super) fn with_cards(slots: u64, gpus: u64) -> SimResources {
        SimResources { slots, gpus, ..SimResources::default() }
    }

    /// The resources that a job needs. Clients repeat them in PARAMS, so that the oracle does not rely on what the
    /// nodes pass on.
    fn of(run: &Run) -> SimResources {
        let needed = serde_json::from_value(run.params.value()["TAKES"].clone());
        let [slots, memory, gpus, licences] = needed.unwrap_or([1, 0, 0, 0]);
        SimResources { slots, memory, gpus, licences }
    }

    fn named(self) -> Vec<String> {
        let counts = [("gpu", self.gpus), ("licence", self.licences)];
        counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{name}={count}")).collect()
    }

    /// These resources as a worker reports them to its master.
    pub(super) fn to_worker_resources(self) -> WorkerResources {
        let mut resources = WorkerResources { memory: self.memory, checkpoints: true, ..WorkerResources::default() };
        for text in self.named().iter() {
            resources.named.add(text).expect("the name and its count are valid");
        }
        resources
    }
}

/// Gives resources to the workers of a slots world, and adds the clients that submit small jobs.
pub(super) fn add_to(plan: &mut Plan, rng: &mut SimRng) {
    let last = plan.masters - 1;
    for (host, program) in plan.programs.iter_mut().enumerate() {
        let SimProgram::Worker { home, slots, relief, .. } = program else { continue };
        let licences = u64::from(*home == last);
        if *relief {
            *slots = LARGEST.slots as u32;
            plan.resources.insert(host, SimResources { licences, ..LARGEST });
        } else if rng.chance(80) {
            let memory = rng.between(20, 150);
            plan.resources
                .insert(host, SimResources { slots: (*slots).into(), memory, gpus: rng.between(0, 3), licences });
        }
    }
    plan.programs.extend((0..last).map(|home| SimProgram::SmallJobClient { home }));
    plan.jobs.count = 4 + rng.pick(3);
    plan.jobs.short_percent = 0;
    plan.jobs.max_run = rng.duration(Duration::from_secs(4), Duration::from_secs(8));
    plan.jobs.min_run = plan.jobs.max_run / 4;
    plan.jobs.timeout = plan.jobs.max_run * 2;
    // Limit the network latency, so that clients can submit small jobs fast enough to keep the workers busy.
    plan.delay_max = plan.delay_min + Duration::from_millis(10);
    plan.recovery = STARVATION_TIMEOUT;
}

/// Adds random needs to a submission. `may_borrow` says whether the job can reach the workers of the last master.
pub(super) fn add_random_needs(submit: &mut Value, may_borrow: bool, rng: &mut SimRng) {
    let mut some = |most| if rng.chance(50) { rng.between(1, most) } else { 0 };
    let amount = SimResources {
        slots: some(LARGEST.slots).max(1),
        memory: some(LARGEST.memory),
        gpus: some(LARGEST.gpus),
        licences: some(1) * u64::from(may_borrow),
    };
    submit["SLOTS"] = json!(amount.slots);
    submit["MEMORY"] = json!(Some(amount.memory).filter(|bytes| *bytes > 0));
    submit["NEEDS"] = json!(amount.named());
    submit["PARAMS"]["TAKES"] = json!([amount.slots, amount.memory, amount.gpus, amount.licences]);
}

/// A client that maintains a backlog of small jobs at its master until all other clients' jobs have finished.
pub(super) struct SmallJobClient {
    home: HostId,
    /// How many jobs to submit before checking the queue again.
    to_submit: u64,
}

impl SmallJobClient {
    pub(super) fn new(home: HostId, context: &mut SimContext) -> SmallJobClient {
        context.oracles.jobs.record_submitted(SMALL, 1);
        SmallJobClient { home, to_submit: 0 }
    }
}

impl SimClient for SmallJobClient {
    type Operation = ();

    fn choose_server(&mut self, _: Option<HostId>, _: &mut SimContext) -> HostId {
        self.home
    }

    fn next_request(&mut self, context: &mut SimContext) -> Option<ClientRequest<()>> {
        if context.faults_stopped_at.is_some() && context.oracles.jobs.have_ended_except(SMALL) {
            return None;
        }
        let line = match self.to_submit {
            0 => json!({ "TASK": "JOBS" }),
            _ => json!({ "TASK": "SUBMIT", "SERVICE": "work", "PARAMS": { "USER": SMALL }, "ATTEMPTS": 1 }),
        };
        self.to_submit = self.to_submit.saturating_sub(1);
        Some(ClientRequest { line, timeout: Duration::from_secs(15), operation: () })
    }

    fn on_message(
        &mut self,
        answer: &Value,
        asked: Option<&SentRequest<()>>,
        context: &mut SimContext,
    ) -> Result<ClientAction, String> {
        if asked.is_none() {
            return Ok(ClientAction::Wait);
        }
        if let Some(queued) = answer["QUEUED"].as_u64() {
            self.to_submit = BACKLOG.saturating_sub(queued);
        }
        Ok(ClientAction::SendAt(if self.to_submit > 0 { context.now } else { context.random_time(300, 600) }))
    }
}

/// Checks that no worker is overbooked. Starvation needs no check here: a client keeps waiting for a starved job, so
/// the simulation fails when its recovery time runs out.
#[derive(Default)]
pub(super) struct OverbookingOracle {
    /// For each worker, the resources that its runs use, and the numbers of their GPUs.
    runs: BTreeMap<HostId, Vec<(RunId, SimResources, Vec<u32>)>>,
}

impl Oracle for OverbookingOracle {
    fn on_node_started(&mut self, host: HostId, _: &WorldView<'_>) {
        self.runs.remove(&host);
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[worker];
        let needed = SimResources::of(run);
        let Some(available) = world.plan.resources.get(&worker) else {
            let is_small = needed == SimResources { slots: 1, ..SimResources::default() };
            return if is_small {
                Ok(())
            } else {
                Err(format!("the worker {worker} reports no resources, but runs a job with {needed:?}"))
            };
        };
        let gpus = granted_cards(machine, run.run);
        let runs = self.runs.entry(worker).or_default();
        runs.retain(|(run, ..)| machine.executor.is_stopped(*run).is_some());
        let mut sum = needed;
        for (other, amount, _) in runs.iter() {
            // A single-slot job's slot counts as free as soon as the job is told to stop.
            let is_free = amount.slots == 1 && machine.executor.is_stopped(*other) == Some(true);
            sum.slots += if is_free { 0 } else { amount.slots };
            sum.memory += amount.memory;
            sum.gpus += amount.gpus;
            sum.licences += amount.licences;
        }
        if sum.slots > available.slots
            || sum.memory > available.memory
            || sum.gpus > available.gpus
            || sum.licences > available.licences
        {
            return Err(format!("worker {worker} is overbooked: it has {available:?}, and its runs take {sum:?}"));
        }
        let is_free =
            |gpu: &u32| u64::from(*gpu) < available.gpus && runs.iter().all(|(.., taken)| !taken.contains(gpu));
        if gpus.iter().filter(|gpu| is_free(gpu)).count() as u64 != needed.gpus {
            return Err(format!("worker {worker} gives the GPUs {gpus:?} to a job with {needed:?}, beside {runs:?}"));
        }
        runs.push((run.run, needed, gpus));
        Ok(())
    }
}
