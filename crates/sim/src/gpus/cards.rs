//! Checks each run that starts against the true state of its worker's cards.
//!
//! 1. **No card is overcommitted.** The memory of its jobs, including those that are still stopping, fits beside the
//!    outside use that the worker has measured. A job that takes a whole card is its only user.
//! 2. **Guests never share a card.**
//! 3. **Jobs move away from a bad card.** Without other faults, every job succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::{Run, RunId};
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body, JobStatus};

use super::{GpuDemand, granted_cards, has_faults};
use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::machine::master_of;
use crate::network::HostId;
use crate::oracle::{Coverage, Oracle, WorldView};

/// An accepted job may wait this long on its worker for stopped runs, so the worker judged it by a measurement of up to
/// this age.
const MAX_WAIT_ON_WORKER: Duration = Duration::from_secs(4);

/// A run's use of one card.
#[derive(Debug)]
struct CardUse {
    run: RunId,
    card: u32,
    /// `None` for the whole card.
    bytes: Option<u64>,
    is_guest: bool,
}

#[derive(Default)]
pub(crate) struct CardOracle {
    uses: BTreeMap<HostId, Vec<CardUse>>,
    /// The attempts that workers have received from a lender.
    guests: BTreeSet<(HostId, Attempt)>,
    coverage: Coverage,
}

impl Oracle for CardOracle {
    fn on_node_started(&mut self, host: HostId, _: &WorldView<'_>) {
        self.uses.remove(&host);
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], _: &WorldView<'_>) -> InvariantResult {
        for observation in observations {
            if let NodeObservation::Received { from, body: Body::Job(order), .. } = observation
                && master_of(order.attempt.job_id.as_str()) != Some(*from)
            {
                self.guests.insert((host, order.attempt.clone()));
            }
        }
        Ok(())
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let (Some(plan), Some(attempt)) = (&world.plan.gpus, &run.attempt) else { return Ok(()) };
        let machine = &world.machines[worker];
        let granted = granted_cards(machine, run.run);
        let (count, bytes) = match GpuDemand::of(run) {
            GpuDemand::Cards(count) => (count, None),
            GpuDemand::Memory(bytes) => (1, Some(bytes)),
        };
        if granted.len() as u64 != count {
            return Err(format!("{attempt:?} needs {count} GPUs, but worker {worker} gives it {granted:?}"));
        }
        let is_guest = self.guests.contains(&(worker, attempt.clone()));
        let uses = self.uses.entry(worker).or_default();
        uses.retain(|other| machine.executor.is_stopped(other.run).is_some());
        let measured_at = machine.gpus_measured_at;
        let accepted_at = Time::ZERO + measured_at.since(Time::ZERO).saturating_sub(MAX_WAIT_ON_WORKER);
        for number in granted {
            let card =
                plan.cards[&worker].get(number as usize).ok_or(format!("worker {worker} has no GPU {number}"))?;
            uses.push(CardUse { run: run.run, card: number, bytes, is_guest });
            let users = Vec::from_iter(uses.iter().filter(|other| other.card == number));
            let outside = card.outside_at(measured_at).min(card.outside_at(accepted_at));
            let taken: u64 = users.iter().map(|user| user.bytes.unwrap_or(card.memory)).sum();
            if taken + outside > card.memory {
                return Err(format!("{attempt:?} overcommits GPU {number} of worker {worker}: {card:?}, {users:?}"));
            }
            if users.len() > 1 && users.iter().any(|user| user.is_guest) {
                return Err(format!("with {attempt:?}, a guest shares GPU {number} of worker {worker}: {users:?}"));
            }
            let is_other_in_use = plan.cards[&worker].iter().any(|other| other.outside_at(measured_at) > 0);
            self.coverage.count("shared card", users.len() > 1);
            self.coverage.count("card shared with an outside user", outside > 0);
            self.coverage.count("card of an outside user avoided", outside == 0 && is_other_in_use);
            self.coverage.count("guest with GPU memory", is_guest && bytes.is_some());
            self.coverage.count("start on a bad card", card.is_bad);
        }
        Ok(())
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let master = &world.machines[0];
        let (false, Some(node)) = (has_faults(world), master.node()) else { return Ok(Vec::new()) };
        let statistics = node.statistics(master.clock.at(world.now));
        let failed =
            statistics.jobs.iter().map(|jobs| jobs.finished(JobStatus::Nok) + jobs.finished(JobStatus::Buried));
        match failed.sum::<u64>() {
            0 => Ok(Vec::new()),
            _ => Err("a job has failed for good, although it succeeds on every good card".to_owned()),
        }
    }

    fn add_coverage(&self, total: &mut Coverage) {
        total.add(&self.coverage);
    }
}
