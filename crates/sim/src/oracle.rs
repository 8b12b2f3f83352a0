//! Oracles check the invariants. Each scenario has one, which collects observations from nodes, disks and clients and
//! compares them.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::Run;
use mutirao_wire::time::Time;

use super::agreement::AgreementOracle;
use super::context::InvariantResult;
use super::drains::DrainOracle;
use super::gpus::{CardOracle, PreemptionOracle, UsageOracle};
use super::host::NodeObservation;
use super::jobs::JobsOracle;
use super::loans::{FairnessOracle, LoansOracle, course};
use super::machine::SimMachine;
use super::membership::MembershipOracle;
use super::network::HostId;
use super::plan::{Plan, SimProgram};
use super::registry::RegistryOracle;
use super::slots::{GuestOracle, OfferOracle, WaitOracle};
use super::third_party::FloodOracle;
use super::values::ValuesOracle;
use super::{Kind, Tally};

/// A read-only view of the whole simulation, for the oracles.
pub(super) struct WorldView<'w> {
    pub(super) plan: &'w Plan,
    pub(super) machines: &'w [SimMachine],
    pub(super) now: Time,
    /// When fault injection stopped.
    pub(super) faults_stopped_at: Option<Time>,
    /// The number of faults injected so far.
    pub(super) faults: u64,
}

impl WorldView<'_> {
    /// How many attempts of a job its master has not counted.
    pub(super) fn uncounted_attempts(&self, master: HostId, job: &mutirao_wire::JobId) -> u32 {
        let mut all = self.machines[master].node().into_iter().flat_map(|node| node.uncounted_attempts());
        all.find(|(other, _)| other == job).map_or(0, |(_, uncounted)| uncounted)
    }
}

/// How often worlds have reached each situation that an oracle is about.
#[derive(Debug, Default)]
pub(super) struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    pub(super) fn count(&mut self, situation: &'static str, is_reached: bool) {
        *self.0.entry(situation).or_default() += u64::from(is_reached);
    }

    pub(super) fn add(&mut self, other: &Coverage) {
        other.0.iter().for_each(|(situation, count)| *self.0.entry(situation).or_default() += count);
    }

    #[cfg(test)]
    pub(super) fn has(&self, situation: &str) -> bool {
        self.0.get(situation).is_some_and(|count| *count > 0)
    }
}

/// Checks the invariants of one scenario. The world calls these methods for every node. Clients report to their oracle
/// directly.
pub(super) trait Oracle {
    /// Called after a node has started.
    fn on_node_started(&mut self, _host: HostId, _world: &WorldView<'_>) {}

    /// Called when a paused node resumes. The pause is measured on the node's own clock.
    fn on_node_resumed(&mut self, _host: HostId, _pause: Duration) {}

    /// Called after a node has stopped or crashed.
    fn on_node_stopped(&mut self, _host: HostId, _now: Time) {}

    /// Checks a node after it has handled an input, before its outputs reach any other machine.
    fn check_step(
        &mut self,
        _host: HostId,
        _observations: &[NodeObservation],
        _world: &WorldView<'_>,
    ) -> InvariantResult {
        Ok(())
    }

    /// Checks a run that a node is about to start.
    fn check_run_start(&mut self, _worker: HostId, _run: &Run, _world: &WorldView<'_>) -> InvariantResult {
        Ok(())
    }

    /// Checks all machines, once per heartbeat interval. After the faults, returns descriptions of whatever has not
    /// recovered yet.
    fn check_periodically(&mut self, _world: &WorldView<'_>) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    /// Adds this oracle's counters to those of the run.
    fn add_stats(&self, _stats: &mut Tally) {}

    /// Adds the counters for which [`Tally`] has no field.
    fn add_coverage(&self, _total: &mut Coverage) {}
}

/// All invariant checkers of a simulation.
#[derive(Default)]
pub(super) struct Oracles {
    pub(super) jobs: JobsOracle,
    pub(super) agreement: AgreementOracle,
    pub(super) values: ValuesOracle,
    pub(super) flood: FloodOracle,
    /// Whether to check the job invariants, which assume that each job has one master.
    checks_jobs: bool,
    /// All other oracles. They need no field of their own, because no client calls them directly.
    others: Vec<Box<dyn Oracle>>,
}

impl Oracles {
    pub(super) fn new(plan: &Plan) -> Oracles {
        Oracles {
            checks_jobs: plan.kind != Kind::Copies && !plan.is_benchmark,
            others: if plan.is_benchmark { Vec::new() } else { Oracles::others(plan) },
            ..Oracles::default()
        }
    }

    fn others(plan: &Plan) -> Vec<Box<dyn Oracle>> {
        let mut others: Vec<Box<dyn Oracle>> = vec![Box::new(super::wait_reasons::WaitReasonOracle)];
        if plan.has_gossip {
            others.push(Box::new(MembershipOracle));
        }
        if plan.programs.iter().any(|program| matches!(program, SimProgram::DrainClient)) {
            others.push(Box::new(DrainOracle::default()));
        }
        if plan.kind == Kind::Registry {
            others.push(Box::new(RegistryOracle::default()));
        }
        if plan.kind == Kind::Copies {
            others.push(Box::new(super::replication::ReplicationOracle::default()));
        }
        if plan.kind == Kind::Apps {
            others.push(Box::new(crate::apps::AppsOracle::default()));
        }
        if let Some(loans) = plan.loans.as_ref().filter(|_| plan.kind == Kind::Loans) {
            others.push(Box::new(LoansOracle::default()));
            if loans.fairness {
                others.push(Box::new(FairnessOracle::new(loans.config.lease)));
            }
        }
        if !plan.slots.rules.is_empty() {
            others.push(Box::new(OfferOracle::default()));
        }
        // The guest and waiting-time invariants assume that each job has one master, so skip them if jobs are
        // replicated.
        if !plan.slots.rules.is_empty() && plan.kind != Kind::Copies {
            others.push(Box::new(GuestOracle::default()));
            // When jobs have needs, a free slot may be too small for a job or reserved for a larger one, so waiting
            // times are not checked.
            if plan.resources.is_empty() {
                others.push(Box::new(WaitOracle::default()));
            } else if plan.gpus.is_none() {
                others.push(Box::new(super::needs::OverbookingOracle::default()));
            } else {
                others.push(Box::new(CardOracle::default()));
                others.push(Box::new(PreemptionOracle::default()));
                others.push(Box::new(UsageOracle::default()));
            }
        }
        if !plan.takes_successors.is_empty() {
            others.push(Box::new(super::series::SeriesOracle::default()));
        }
        if plan.is_course {
            others.push(Box::new(course::CourseLoanOracle::default()));
        }
        others
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut dyn Oracle> {
        let reported: [&mut dyn Oracle; 3] = [&mut self.jobs, &mut self.agreement, &mut self.values];
        reported
            .into_iter()
            .skip(usize::from(!self.checks_jobs))
            .chain(self.others.iter_mut().map(|oracle| oracle.as_mut() as &mut dyn Oracle))
    }
}
