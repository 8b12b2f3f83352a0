//! Checks loans, based on what workers, masters and ledgers show. In the end all records must agree, and every worker
//! must be where it belongs.

use std::time::Duration;

use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::Run;
use mutirao_wire::{Attempt, Body, Epoch, Event, EventKind, ServerId};
use serde_json::Value;

use super::disputes::{Disputes, Statement, adopted, disputed};
use super::worker_orders::WorkerOrders;
use crate::Tally;
use crate::context::Check;
use crate::host::Observation;
use crate::machine::master_of;
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::Program;

/// Time after which records of a loan must agree, plus two leases and ten timeouts. Owners compare the ledger with
/// their own records once a minute.
const SETTLED: Duration = Duration::from_secs(120);

/// Collects all observations and checks the invariants.
#[derive(Default)]
pub(crate) struct Loans {
    orders: WorkerOrders,
    disputes: Disputes,
    lent: u64,
    strange: u64,
    /// Reported adoptions, by their description.
    adoptions: SortedSet<String>,
    /// The worker that each owner has lent in each epoch.
    epochs: SortedMap<(Host, Epoch), ServerId>,
    /// The master that has given each attempt to each worker. On a lent slot that is the lender.
    givers: SortedMap<(Attempt, Host), Host>,
}

impl Loans {
    fn event(&mut self, event: &Event) {
        self.lent += u64::from(event.kind == EventKind::WorkerLent);
        let is_foreign = event.server_id.as_ref().is_some_and(|worker| worker.as_str().starts_with("FOREIGN_"));
        self.strange += u64::from(event.kind == EventKind::WorkerBorrowed && is_foreign);
        if event.kind == EventKind::WorkerAdopted {
            self.adoptions.insert(event.detail.clone());
        }
    }
}

impl Oracle for Loans {
    /// Invariant: an owner lends only one worker in an epoch, even after a restart.
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        let machine = &see.machines[host];
        for observation in observations {
            if let Observation::Received { from, body: Body::Job(order), .. } = observation {
                self.givers.insert((order.attempt.clone(), host), *from);
            }
            let Observation::Event(event) = observation else { continue };
            self.event(event);
            let lender = machine.node().filter(|_| event.kind == EventKind::WorkerLent);
            for loan in lender.into_iter().flat_map(|node| node.loan_views(machine.clock.at(see.now))) {
                let Some(epoch) = loan.epoch.filter(|_| loan.out) else { continue };
                let is_new =
                    event.server_id.as_ref() == Some(&loan.worker) && loan.status != mutirao_wire::LoanState::Ended;
                self.strange += u64::from(is_new && loan.peer.starts_with("stranger-"));
                let first = self.epochs.entry((host, epoch)).or_insert_with(|| loan.worker.clone());
                if *first != loan.worker {
                    return Err(format!("{} works in epoch {epoch} of master {host}, as {first} before", loan.worker));
                }
            }
        }
        let bond = machine.node().and_then(|node| node.assignment_view());
        bond.map_or(Ok(()), |bond| self.orders.look(host, machine.life, &bond))
    }

    fn starts(&mut self, worker: Host, run: &Run, see: &View<'_>) -> Check {
        let machine = &see.machines[worker];
        let bond = machine.node().and_then(|node| node.assignment_view());
        let giver = |attempt: &Attempt| self.givers.get(&(attempt.clone(), worker)).copied();
        let master = run.attempt.as_ref().and_then(giver);
        let (Some(bond), Some(master)) = (bond, master) else { return Ok(()) };
        let mut beside = machine.executor.unstopped().flatten().filter_map(giver);
        if let Some(other) = beside.find(|other| *other != master) {
            return Err(format!("worker {worker} starts a job of master {master} while it runs one of master {other}"));
        }
        self.orders.starts(worker, machine.life, master, &bond)
    }

    /// Lists what is not settled yet after the faults, among loans, orders and ledgers.
    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let (Some(lend), Some(_)) = (&see.plan.loans, see.calm) else { return Ok(Vec::new()) };
        // A worker that was restarted elsewhere stays recorded as lent to a foreign master, until it could not be
        // there any more.
        let foreign = see.plan.programs.iter().any(|program| matches!(program, Program::ForeignMaster(_)));
        let strange = if foreign { SETTLED * 6 } else { Duration::ZERO };
        let most = lend.config.lease * 2 + see.plan.timeout * 10 + SETTLED + strange;
        let mut missing = Vec::new();
        let mut masters = Vec::new();
        let mut workers = SortedMap::new();
        for (host, machine) in see.machines.iter().enumerate() {
            let Some(node) = machine.node() else { continue };
            if let Some(bond) = node.assignment_view() {
                missing.extend(node.away_from_home().map(|why| format!("worker {host} is not at home: {why}")));
                workers.insert(host, bond);
                continue;
            }
            let (lent, borrowed) = node.loan_counts();
            if lent + borrowed > 0 {
                missing.push(format!("master {host} still has {lent} workers lent and {borrowed} borrowed"));
            }
            let spoken_for: Vec<&ServerId> = node.spoken_for().collect();
            if lent == 0 && !spoken_for.is_empty() {
                missing.push(format!("master {host} gives no jobs to {spoken_for:?}, although it lends none of them"));
            }
            let ledger: Option<Value> = node.ledger_text().and_then(|text| serde_json::from_str(&text).ok());
            let open = ledger.as_ref().and_then(|ledger| ledger["LOANS"].as_array()).map_or(0, Vec::len);
            if open > 0 {
                missing.push(format!("the ledger of master {host} has {open} open loans"));
            }
            masters.push(Statement { host, loans: node.loan_views(machine.clock.at(see.now)), ledger });
        }
        // Invariant: if the ledger of the owner's group says that a worker was adopted, it belongs to the adopter.
        for (worker, bond) in &workers {
            let Some(owner) = &bond.owner else { continue };
            let of_owner = masters.iter().find(|one| Some(one.host) == master_of(owner.as_str()));
            let lawful = of_owner.and_then(|one| adopted(one.ledger.as_ref()?, *worker));
            if let Some(lawful) = lawful.filter(|lawful| lawful != owner.as_str()) {
                missing.push(format!("worker {worker} belongs to {owner}, but was adopted by {lawful}"));
            }
        }
        self.disputes.look(see.now, disputed(&masters, &workers), most)?;
        missing.extend(self.disputes.first());
        Ok(missing)
    }

    fn count(&self, tally: &mut Tally) {
        tally.loans = self.lent;
        tally.strange = self.strange;
        tally.adopted = self.adoptions.len() as u64;
    }
}
