//! Oracles check the invariants. Each subject has one: it collects what nodes, disks and clients show, and compares it.

use std::time::Duration;

use mutirao_state_machine::Run;
use mutirao_wire::time::Time;

use super::agreement::Agreement;
use super::context::Check;
use super::drains::Drains;
use super::foreign::Flood;
use super::host::Observation;
use super::jobs::Jobs;
use super::loans::{Fairness, Loans, course};
use super::machine::Machine;
use super::membership::Membership;
use super::network::Host;
use super::plan::{Plan, Program};
use super::registry::Registry;
use super::slots::{Guests, Offers, Waits};
use super::values::Values;
use super::{Kind, Tally};

/// A view of the whole world.
pub(super) struct View<'w> {
    pub(super) plan: &'w Plan,
    pub(super) machines: &'w [Machine],
    pub(super) now: Time,
    /// When the faults ended.
    pub(super) calm: Option<Time>,
    /// The number of faults until now.
    pub(super) faults: u64,
}

/// The invariants of a subject. The world calls these functions for every node. Clients report to their oracle
/// directly.
pub(super) trait Oracle {
    /// A node has been started.
    fn started(&mut self, _host: Host, _see: &View<'_>) {}

    /// A node continues after a pause of this length, by its own clock.
    fn resumed(&mut self, _host: Host, _pause: Duration) {}

    /// A node has ended or crashed.
    fn ended(&mut self, _host: Host, _now: Time) {}

    /// Checks a node after it has handled an input, and before anybody else learns of it.
    fn acted(&mut self, _host: Host, _observations: &[Observation], _see: &View<'_>) -> Check {
        Ok(())
    }

    /// Checks a run that a node is about to start.
    fn starts(&mut self, _worker: Host, _run: &Run, _see: &View<'_>) -> Check {
        Ok(())
    }

    /// Looks at all machines, once per heartbeat interval. After the faults, returns what has not recovered yet.
    fn survey(&mut self, _see: &View<'_>) -> Result<Vec<String>, String> {
        Ok(Vec::new())
    }

    /// Adds its counters.
    fn count(&self, _tally: &mut Tally) {}
}

/// All oracles of a world.
pub(super) struct Oracles {
    pub(super) jobs: Jobs,
    pub(super) agreement: Agreement,
    pub(super) values: Values,
    pub(super) flood: Flood,
    /// The laws of jobs assume that each job has one master.
    checks_jobs: bool,
    /// Those to which no client reports.
    others: Vec<Box<dyn Oracle>>,
}

impl Oracles {
    pub(super) fn new(plan: &Plan) -> Oracles {
        Oracles {
            jobs: Jobs::default(),
            agreement: Agreement::default(),
            values: Values::default(),
            flood: Flood::default(),
            checks_jobs: plan.kind != Kind::Copies && !plan.is_measured,
            others: if plan.is_measured { Vec::new() } else { Oracles::others(plan) },
        }
    }

    fn others(plan: &Plan) -> Vec<Box<dyn Oracle>> {
        let mut others: Vec<Box<dyn Oracle>> = Vec::new();
        if plan.has_gossip {
            others.push(Box::new(Membership));
        }
        if plan.programs.iter().any(|program| matches!(program, Program::Drainer)) {
            others.push(Box::new(Drains::default()));
        }
        if plan.kind == Kind::Registry {
            others.push(Box::new(Registry::default()));
        }
        if plan.kind == Kind::Copies {
            others.push(Box::new(super::copies::Copies::default()));
        }
        if plan.kind == Kind::Fleet {
            others.push(Box::new(crate::apps::Apps::default()));
        }
        if let Some(loans) = plan.loans.as_ref().filter(|_| plan.kind == Kind::Loans) {
            others.push(Box::new(Loans::default()));
            if loans.fairness {
                others.push(Box::new(Fairness::new(loans.config.lease)));
            }
        }
        if !plan.slots.rules.is_empty() {
            others.push(Box::new(Offers::default()));
        }
        // These laws assume that each job has one master.
        if !plan.slots.rules.is_empty() && plan.kind != Kind::Copies {
            others.push(Box::new(Guests::default()));
            // Beside needs, a free slot may be too small for a job, or be kept for a larger one.
            match plan.stocks.is_empty() {
                true => others.push(Box::new(Waits::default())),
                false => others.push(Box::new(super::needs::Bookings::default())),
            }
        }
        if plan.is_course {
            others.push(Box::new(course::Course::default()));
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
