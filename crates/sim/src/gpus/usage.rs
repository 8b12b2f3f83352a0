//! Checks each master's usage totals, of which a crash keeps only the last snapshot.
//!
//! 1. **No time is counted twice.** The slot time never exceeds that of the recorded attempts, and in the end equals
//!    it, although an attempt may be recorded many times.
//! 2. **Each finished job is counted once**, for its user.
//! 3. **The records are true.** Without faults, they match the times at which the master assigned and ended attempts.

use std::collections::BTreeMap;

use mutirao_queue::history::History;
use mutirao_queue::history::usage::{RunReport, StoredUsage, UsageMeter};
use mutirao_wire::accounting::AccountKind;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, Body};

use super::has_faults;
use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::network::HostId;
use crate::oracle::{Coverage, Oracle, WorldView};
use crate::plan::SimProgram;
use crate::world::World;

/// How far a record may differ from the observed time of its attempt, whose start is stored before it is sent.
const MAX_ERROR_MS: u64 = 120;

/// A master's stored usage, with the records that it was made of.
#[derive(Clone, Default)]
pub(crate) struct UsageSnapshot(Option<StoredUsage>, Vec<RunReport>);

impl UsageSnapshot {
    /// The history with which a master starts.
    pub(crate) fn restore(&self) -> History {
        let mut history = History::default();
        history.usage = UsageMeter::restored(self.0.clone());
        history.usage.journal = Some(self.1.clone());
        history
    }
}

impl World {
    /// Stores the usage of some masters, whether it is ahead of their job logs or behind them.
    pub(crate) fn store_usage(&mut self) {
        for machine in &mut self.machines[..self.context.plan.masters] {
            if let Some(node) = machine.node()
                && let Some(journal) = &node.history().usage.journal
                && self.context.rng.chance(50)
            {
                machine.usage = UsageSnapshot(Some(node.stored_usage()), journal.clone());
            }
        }
    }
}

/// The slot time that these records cover, in milliseconds.
fn covered_ms(journal: &[RunReport]) -> u64 {
    // Skipped time does not count, whatever later reports say.
    let mut skipped = BTreeMap::new();
    let mut reports = Vec::new();
    for report in journal {
        let until = skipped.entry((&report.job, &report.worker)).or_insert(i64::MIN);
        if report.slots == 0 {
            *until = report.end_ms;
        } else {
            reports.push((report.start_ms.max(*until), report));
        }
    }
    reports.sort_by_key(|(start, _)| *start);
    let mut ends = BTreeMap::new();
    let mut sum = 0;
    for (start, report) in reports {
        let end = ends.entry((&report.job, &report.worker)).or_insert(i64::MIN);
        let start = start.max(*end);
        *end = report.end_ms.max(start);
        sum += end.abs_diff(start) * u64::from(report.slots);
    }
    sum
}

#[derive(Default)]
pub(crate) struct UsageOracle {
    /// When the first master assigned each attempt, and when it no longer considered it to be running.
    attempts: BTreeMap<Attempt, (Time, Option<Time>)>,
    coverage: Coverage,
}

impl Oracle for UsageOracle {
    fn on_node_started(&mut self, host: HostId, world: &WorldView<'_>) {
        self.coverage.count("restart with stored usage", !world.machines[host].usage.1.is_empty());
    }

    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let (0, Some(node)) = (host, world.machines[host].node()) else { return Ok(()) };
        for observation in observations {
            if let NodeObservation::Sent { body: Body::Job(order), .. } = observation {
                self.attempts.entry(order.attempt.clone()).or_insert((world.now, None));
            }
        }
        for (_, (_, end)) in self.attempts.iter_mut().filter(|(attempt, _)| !node.is_running(attempt)) {
            end.get_or_insert(world.now);
        }
        Ok(())
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let mut missing = Vec::new();
        for (host, machine) in world.machines[..world.plan.masters].iter().enumerate() {
            let Some(usage) = machine.node().map(|node| &node.history().usage) else { continue };
            let recorded = covered_ms(usage.journal.as_deref().unwrap_or_default());
            let totals = usage.totals(0..=u32::MAX);
            for kind in [AccountKind::User, AccountKind::Machine] {
                let charged: u64 = totals.iter().filter(|((it, _), _)| *it == kind).map(|(_, sums)| sums.slot_ms).sum();
                let difference = format!("master {host} charges {charged} ms by {kind:?}, but has recorded {recorded}");
                if charged > recorded {
                    return Err(difference);
                }
                missing.extend((charged < recorded).then_some(difference));
            }
            for (client, (user, _)) in world.plan.gpus.iter().flat_map(|plan| plan.users.iter()) {
                let is_here = matches!(world.plan.programs[*client], SimProgram::JobClient { home } if home == host);
                let submitted = if is_here { world.plan.jobs.count as u64 } else { 0 };
                let counted = totals.get(&(AccountKind::User, (*user).into())).map_or(0, |sums| sums.jobs);
                let difference = format!("master {host} counts {counted} jobs of {user}, who has {submitted}");
                if counted > submitted {
                    return Err(difference);
                }
                missing.extend((counted < submitted).then_some(difference));
            }
            let times = self.attempts.values().map(|(start, end)| end.unwrap_or(world.now).since(*start).as_millis());
            let observed = times.sum::<u128>() as u64;
            if !has_faults(world) && observed.abs_diff(recorded) > MAX_ERROR_MS * self.attempts.len() as u64 {
                missing.push(format!("master {host} has recorded {recorded} ms, but its attempts took {observed}"));
            }
        }
        Ok(missing)
    }

    fn add_coverage(&self, total: &mut Coverage) {
        total.add(&self.coverage);
    }
}
