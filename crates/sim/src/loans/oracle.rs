//! Checks the invariants of loans by observing workers, masters and ledgers. Eventually all records must agree, and
//! every worker must be back at its home master.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mutirao_state_machine::Run;
use mutirao_wire::{Attempt, Body, Epoch, Event, EventKind, ServerId};
use serde_json::Value;

use super::consistency::{LoanInconsistencies, MasterLoanRecords, adopter_of, find_inconsistencies};
use super::worker_epochs::WorkerEpochChecker;
use crate::Tally;
use crate::context::InvariantResult;
use crate::host::NodeObservation;
use crate::machine::master_of;
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::SimProgram;

/// The base time allowed for all records of a loan to agree. Two lease durations and ten peer timeouts are added to it.
/// It is this long because lenders compare the ledger with their own records only once a minute.
const CONVERGENCE_TIME: Duration = Duration::from_secs(120);

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct LoansOracle {
    epochs_check: WorkerEpochChecker,
    inconsistencies: LoanInconsistencies,
    lent: u64,
    third_party_loans: u64,
    /// The descriptions of the worker adoption events seen so far.
    adoptions: BTreeSet<String>,
    /// The worker that was lent, keyed by lender and epoch (the version number of the command that moved the worker).
    epochs: BTreeMap<(HostId, Epoch), ServerId>,
    /// The master that assigned each attempt to each worker. For a lent slot, this is the lender.
    assigned_by: BTreeMap<(Attempt, HostId), HostId>,
}

impl LoansOracle {
    fn record_event(&mut self, event: &Event) {
        self.lent += u64::from(event.kind == EventKind::WorkerLent);
        let is_third_party = event.server_id.as_ref().is_some_and(|worker| worker.as_str().starts_with("FOREIGN_"));
        self.third_party_loans += u64::from(event.kind == EventKind::WorkerBorrowed && is_third_party);
        if event.kind == EventKind::WorkerAdopted {
            self.adoptions.insert(event.detail.clone());
        }
    }
}

impl Oracle for LoansOracle {
    /// Invariant: a lender lends only one worker per epoch, even across restarts.
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[host];
        for observation in observations {
            if let NodeObservation::Received { from, body: Body::Job(order), .. } = observation {
                self.assigned_by.insert((order.attempt.clone(), host), *from);
            }
            let NodeObservation::Event(event) = observation else { continue };
            self.record_event(event);
            let lender = machine.node().filter(|_| event.kind == EventKind::WorkerLent);
            for loan in lender.into_iter().flat_map(|node| node.loan_views(machine.clock.at(world.now))) {
                let Some(epoch) = loan.epoch.filter(|_| loan.out) else { continue };
                let is_new =
                    event.server_id.as_ref() == Some(&loan.worker) && loan.status != mutirao_wire::LoanState::Ended;
                self.third_party_loans += u64::from(is_new && loan.peer.starts_with("stranger-"));
                let first = self.epochs.entry((host, epoch)).or_insert_with(|| loan.worker.clone());
                if *first != loan.worker {
                    return Err(format!("{} works in epoch {epoch} of master {host}, as {first} before", loan.worker));
                }
            }
        }
        let assignment = machine.node().and_then(|node| node.ownership_view());
        assignment.map_or(Ok(()), |assignment| self.epochs_check.check_epoch(host, machine.incarnation, &assignment))
    }

    fn check_run_start(&mut self, worker: HostId, run: &Run, world: &WorldView<'_>) -> InvariantResult {
        let machine = &world.machines[worker];
        let assignment = machine.node().and_then(|node| node.ownership_view());
        let assigner = |attempt: &Attempt| self.assigned_by.get(&(attempt.clone(), worker)).copied();
        let master = run.attempt.as_ref().and_then(assigner);
        let (Some(assignment), Some(master)) = (assignment, master) else { return Ok(()) };
        let mut beside = machine.executor.active_attempts().flatten().filter_map(assigner);
        if let Some(other) = beside.find(|other| *other != master) {
            return Err(format!("worker {worker} starts a job of master {master} while it runs one of master {other}"));
        }
        self.epochs_check.check_start(worker, machine.incarnation, master, &assignment)
    }

    /// Lists the loans, worker assignments and ledgers that have not settled yet after the faults.
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let (Some(lend), Some(_)) = (&world.plan.loans, world.faults_stopped_at) else { return Ok(Vec::new()) };
        // Allow more time if there are third-party masters. A worker lent to one may restart and connect elsewhere. Its
        // lender then keeps the loan on record until it is sure that the worker is no longer at the borrower.
        let third_party = world.plan.programs.iter().any(|program| matches!(program, SimProgram::ThirdPartyMaster(_)));
        let extra = if third_party { CONVERGENCE_TIME * 6 } else { Duration::ZERO };
        let max_age = lend.config.lease * 2 + world.plan.timeout * 10 + CONVERGENCE_TIME + extra;
        let mut missing = Vec::new();
        let mut masters = Vec::new();
        let mut workers = BTreeMap::new();
        for (host, machine) in world.machines.iter().enumerate() {
            let Some(node) = machine.node() else { continue };
            if let Some(assignment) = node.ownership_view() {
                missing.extend(node.away_from_home().map(|why| format!("worker {host} is not at home: {why}")));
                workers.insert(host, assignment);
                continue;
            }
            let (lent, borrowed) = node.loan_counts();
            if lent + borrowed > 0 {
                missing.push(format!("master {host} still has {lent} workers lent and {borrowed} borrowed"));
            }
            let reserved: Vec<&ServerId> = node.reserved_workers().collect();
            if lent == 0 && !reserved.is_empty() {
                missing.push(format!("master {host} gives no jobs to {reserved:?}, although it lends none of them"));
            }
            let ledger: Option<Value> = node.ledger_text().and_then(|text| serde_json::from_str(&text).ok());
            let open = ledger.as_ref().and_then(|ledger| ledger["LOANS"].as_array()).map_or(0, Vec::len);
            if open > 0 {
                missing.push(format!("the ledger of master {host} has {open} open loans"));
            }
            masters.push(MasterLoanRecords { host, loans: node.loan_views(machine.clock.at(world.now)), ledger });
        }
        // Invariant: if the ledger of the owner's group says that a worker was adopted, it belongs to the adopter.
        for (worker, assignment) in &workers {
            let Some(owner) = &assignment.owner else { continue };
            let of_owner = masters.iter().find(|one| Some(one.host) == master_of(owner.as_str()));
            let expected = of_owner.and_then(|one| adopter_of(one.ledger.as_ref()?, *worker));
            if let Some(expected) = expected.filter(|expected| expected != owner.as_str()) {
                missing.push(format!("worker {worker} belongs to {owner}, but was adopted by {expected}"));
            }
        }
        self.inconsistencies.check(world.now, find_inconsistencies(&masters, &workers), max_age)?;
        missing.extend(self.inconsistencies.first());
        Ok(missing)
    }

    fn add_stats(&self, stats: &mut Tally) {
        stats.loans = self.lent;
        stats.strange = self.third_party_loans;
        stats.adopted = self.adoptions.len() as u64;
    }
}
