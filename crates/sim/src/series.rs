//! Simulates batches of short jobs on distant workers, so that masters send jobs ahead.
//!
//! Every fourth farm world, and every other slots world without resources, is such a *sweep*. Some of its workers take
//! no successors, and a few of its jobs are long. The oracles of `jobs` and `slots` check that no job is lost or
//! stuck, that no attempt starts twice, and that no worker runs more jobs than it has slots. This module adds:
//!
//! 1. **A successor that was returned has not started**, on that worker.
//! 2. **Without faults, failures and requests, every job runs once**, as its first attempt.

use std::collections::BTreeSet;
use std::time::Duration;

use mutirao_state_machine::Run;
use mutirao_wire::series::{SeriesStep, SlotReport};
use mutirao_wire::time::micros;
use mutirao_wire::{Attempt, Body};
use serde_json::{Value, json};

use super::context::InvariantResult;
use super::host::NodeObservation;
use super::network::HostId;
use super::oracle::{Coverage, Oracle, WorldView};
use super::plan::{FaultPlan, Plan, SimProgram};
use super::rng::SimRng;

/// How many times as long as the others a long job takes.
const LONG_FACTOR: u32 = 30;

/// Makes a farm or slots world a sweep.
pub(super) fn add_to(plan: &mut Plan) {
    let mut rng = SimRng::new(plan.seed ^ 0x5e71_e55e);
    let ms = Duration::from_millis;
    let workers = (0..plan.programs.len()).filter(|host| matches!(plan.programs[*host], SimProgram::Worker { .. }));
    plan.takes_successors = workers.filter(|_| rng.chance(85)).collect();
    plan.delay_min = rng.duration(ms(1), ms(10));
    plan.delay_max = plan.delay_min + rng.duration(ms(0), ms(10));
    let jobs = &mut plan.jobs;
    jobs.count = 60;
    jobs.max_run = plan.delay_max * rng.between(1, 25) as u32;
    jobs.timeout = jobs.max_run * LONG_FACTOR * 2;
    jobs.failure_percent = rng.one_of(&[0, 0, 5]);
    jobs.bursts = Vec::from_iter((0..2).map(|_| rng.duration(plan.safety / 2, plan.safety)));
}

/// Puts the job of a sweep's client into a batch, and gives it a duration of at most `usual`, or rarely a long one.
pub(super) fn shape_job(submit: &mut Value, client: HostId, usual: Duration, rng: &mut SimRng) {
    let duration = if rng.chance(4) { usual * LONG_FACTOR } else { rng.duration(usual / 2, usual) };
    submit["BATCH"] = json!(format!("sweep-{client}"));
    submit["PARAMS"]["MICROS"] = json!(micros(duration));
    if rng.chance(90) {
        submit["PRIORITY"] = json!(5);
    }
}

/// Checks the invariants of successors.
#[derive(Default)]
pub(super) struct SeriesOracle {
    started: BTreeSet<(Attempt, HostId)>,
    coverage: Coverage,
}

impl Oracle for SeriesOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        if host < world.plan.masters {
            return Ok(());
        }
        for observation in observations {
            match observation {
                NodeObservation::Sent { body: Body::Progress(progress), to, .. } => {
                    let report = SlotReport::of(progress);
                    let is_guest = super::machine::master_of(progress.attempt.job_id.as_str()) != Some(*to);
                    self.coverage.count("a successor starts", report == Some(SlotReport::Started));
                    self.coverage
                        .count("a successor starts as a guest", report == Some(SlotReport::Started) && is_guest);
                    self.coverage.count("a successor is returned", report == Some(SlotReport::Returned));
                    if report == Some(SlotReport::Returned) && self.started.contains(&(progress.attempt.clone(), host))
                    {
                        return Err(format!("worker {host} returns {:?}, which it has started", progress.attempt));
                    }
                }
                NodeObservation::Received { body: Body::JobNeeds(needs), .. }
                    if needs.step == Some(SeriesStep::Recall) =>
                {
                    self.coverage
                        .count("a recall crosses a start", self.started.contains(&(needs.attempt.clone(), host)));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let Some(attempt) = &run.attempt else { return Ok(()) };
        let Plan { faults, jobs, masters, .. } = world.plan;
        let is_calm = matches!(faults, FaultPlan::Nothing) && jobs.failure_percent == 0 && !jobs.controls_jobs;
        // A lender may take its slots back, also without a fault.
        if is_calm && *masters == 1 && attempt.attempt != 1 {
            return Err(format!("{attempt:?} is started, although nothing has failed"));
        }
        self.started.insert((attempt.clone(), worker));
        Ok(())
    }

    fn add_coverage(&self, total: &mut Coverage) {
        total.add(&self.coverage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scale::{self, ClusterSize, WORKLOAD_START, WorkloadJob};
    use crate::world::World;
    use crate::{Kind, Planted};

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn sweeps_keep_the_invariants_with_and_without_faults() {
        let seeds = std::env::var("MUTIRAO_SWEEPS").map_or(10, |count| count.parse().unwrap());
        let mut coverage = Coverage::default();
        for nth in 0..seeds {
            let mut calm = Plan { faults: FaultPlan::Nothing, ..Plan::of(Kind::Farm, 4 * nth + 3, Planted::Nothing) };
            calm.programs.retain(|program| !matches!(program, SimProgram::DrainClient));
            calm.jobs.controls_jobs = false;
            calm.jobs.failure_percent = 0;
            let faulty = [(Kind::Farm, 4 * nth + 3), (Kind::Loans, 16 * nth + 1)];
            for plan in faulty.map(|(kind, seed)| Plan::of(kind, seed, Planted::Nothing)).into_iter().chain([calm]) {
                let mut world = World::new(plan);
                world.run_to_end().unwrap();
                coverage.add(&world.coverage());
            }
        }
        for situation in ["a successor starts as a guest", "a successor is returned", "a recall crosses a start"] {
            assert!(coverage.has(situation), "{situation}: {coverage:?}");
        }
    }

    /// The share of the time in which eight slots work on these jobs, 40 ms from the master that has them.
    fn busy_share(millis: &[u64], is_lent: bool, sends_ahead: bool) -> f64 {
        let job = |millis: &u64| WorkloadJob {
            master: 0,
            submitted_at: Duration::ZERO,
            duration: Duration::from_millis(*millis),
        };
        let size = ClusterSize { masters: 1 + usize::from(is_lent), workers: 2, slots: 4 };
        let mut plan = scale::plan(size, millis.iter().map(job).collect(), 1);
        plan.programs.retain(|program| !(is_lent && matches!(program, SimProgram::Worker { home: 0, .. })));
        plan.slots = crate::slots::SlotPlan::all_lending(&plan.programs);
        // The submitter comes last. With it alone, the jobs are a batch, but no worker takes successors.
        plan.takes_successors =
            (if sends_ahead { size.masters } else { plan.programs.len() - 1 }..plan.programs.len()).collect();
        plan.delay_min = Duration::from_millis(20) / size.masters as u32;
        plan.delay_max = plan.delay_min;
        let mut world = World::new(plan);
        world.observed = Some(Vec::new());
        world.begin();
        let mut results = 0;
        while results < millis.len() {
            world.step().unwrap();
            assert!(world.context.now.since(WORKLOAD_START) < Duration::from_secs(100));
            let seen = world.observed.as_mut().unwrap().drain(..);
            results += seen.filter(|(host, observation)| *host == 0 && scale::is_result(0, observation)).count();
        }
        millis.iter().sum::<u64>() as f64 / 8000.0 / world.context.now.since(WORKLOAD_START).as_secs_f64()
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn distant_slots_stay_busy() {
        for is_lent in [false, true] {
            let [before, now] = [false, true].map(|sends_ahead| busy_share(&[30; 1000], is_lent, sends_ahead));
            assert!(before < 0.45 && now > 0.8, "lent: {is_lent}: {before}, {now}");
        }
    }

    #[test]
    #[ignore = "slow without optimisation: .ci/run models"]
    fn a_few_long_jobs_do_not_delay_a_batch() {
        for first in [0, 25, 49] {
            let millis = Vec::from_iter((0..400).map(|nth| if nth % 50 == first { 5000 } else { 50 }));
            let [before, now] = [false, true].map(|sends_ahead| busy_share(&millis, false, sends_ahead));
            assert!(now > before, "{first}: {before}, {now}");
        }
    }
}
