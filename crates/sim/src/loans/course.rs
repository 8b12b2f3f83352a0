//! Loans in protocol generation 2026/2. All masters use it with each other, and every second worker uses it with its
//! home master. On top of the usual faults, its messages are dropped and duplicated. These additional invariants hold:
//!
//! 1. **A worker's epoch increases by one** with each committed loan and with each return.
//! 2. **A commit is durable** before it is announced, and before the borrower gives the worker a task.
//! 3. **A repeated request gets the same answer.** For offers and commits that holds after a restart, too.
//! 4. **Every loan ends**, in the loan tables of both masters.

use std::collections::BTreeMap;

use mutirao_loans::course::CourseSettings;
use mutirao_state_machine::Config;
use mutirao_wire::course::{Assignment, Envelope, LoanState, Payload, Range};
use mutirao_wire::{Address, Body};
use uuid::Uuid;

use crate::context::InvariantResult;
use crate::host::{NodeObservation, address};
use crate::network::HostId;
use crate::oracle::{Oracle, WorldView};
use crate::plan::{Plan, SimProgram};

/// Converts a loan plan to use protocol generation 2026/2.
pub(super) fn convert(mut plan: Plan) -> Plan {
    plan.programs
        .retain(|program| !matches!(program, SimProgram::ThirdPartyMaster(_) | SimProgram::ThirdPartyWorker { .. }));
    for program in &mut plan.programs {
        match program {
            SimProgram::Master { peers } => peers.retain(|peer| *peer < plan.masters),
            SimProgram::Worker { masters, .. } => masters.truncate(1),
            _ => {}
        }
    }
    // The protocol has fixed timeouts, so the nodes keep their default interval and timeout.
    let Config { interval, timeout, .. } = Config::default();
    if let Some(loans) = &mut plan.loans {
        loans.forget_owner += timeout;
    }
    Plan { interval, timeout, agreement: None, is_course: true, recovery: std::time::Duration::from_secs(900), ..plan }
}

pub(crate) fn settings(host: HostId, plan: &Plan) -> CourseSettings {
    let masters = (0..plan.masters).filter(|_| host < plan.masters || host % 2 == 1);
    CourseSettings {
        course_addresses: masters.map(|master| Address::of(address(master))).collect(),
        ..CourseSettings::default()
    }
}

/// Derives a job's parameters from its key, so that the result identifies the job.
pub(crate) fn range_of(key: &str) -> Range {
    Range { start: 1, end: 1 + u64::from(crc32fast::hash(key.as_bytes())) % 10_000_000 }
}

#[derive(Default)]
pub(crate) struct CourseLoanOracle {
    /// The id of the committed loan for each worker and epoch. A worker's epoch is a counter that increases with each
    /// loan and each return.
    commits: BTreeMap<(Uuid, u64), Uuid>,
    /// The first message sent for each combination of sender, incarnation, `request_id` and type.
    sent: BTreeMap<(HostId, u64, Uuid, &'static str), String>,
}

impl CourseLoanOracle {
    fn check_sent(&mut self, host: HostId, envelope: &Envelope, world: &WorldView<'_>) -> InvariantResult {
        let payload = &envelope.payload;
        let line = envelope.line();
        let incarnation = if matches!(payload, Payload::Offer { .. } | Payload::Committed { .. }) {
            0
        } else {
            world.machines[host].incarnation
        };
        let first =
            self.sent.entry((host, incarnation, envelope.request_id, payload.kind())).or_insert_with(|| line.clone());
        if *first != line {
            return Err(format!("host {host} repeats {first} as {line}"));
        }
        let loan_id = match payload {
            Payload::Committed { loan, .. } | Payload::Redirect { loan } => loan.loan_id,
            Payload::Assignment(Assignment { loan_id: Some(loan_id), .. }) => *loan_id,
            _ => return Ok(()),
        };
        let stored = world.machines.iter().find_map(|machine| machine.course_state.lent(loan_id));
        match stored.map(|record| record.state) {
            Some(LoanState::Committed | LoanState::Closed) => Ok(()),
            state => Err(format!("host {host} sends {line}, but the stored state of the loan is {state:?}")),
        }
    }
}

impl Oracle for CourseLoanOracle {
    fn check_step(&mut self, host: HostId, observations: &[NodeObservation], world: &WorldView<'_>) -> InvariantResult {
        let lent = world.machines[host].course_state.lent.iter();
        for loan in lent.filter(|it| matches!(it.state, LoanState::Committed | LoanState::Closed)).map(|it| &it.loan) {
            let worker = loan.worker.node_id;
            let epoch = loan.assignment_epoch;
            let follows = epoch == 1 || self.commits.contains_key(&(worker, epoch.wrapping_sub(2)));
            if !follows || *self.commits.entry((worker, epoch)).or_insert(loan.loan_id) != loan.loan_id {
                return Err(format!("{} skips or repeats an epoch: {epoch} in loan {}", loan.worker, loan.loan_id));
            }
        }
        observations.iter().try_for_each(|observation| match observation {
            NodeObservation::Sent { body: Body::Course(envelope), .. } => self.check_sent(host, envelope, world),
            _ => Ok(()),
        })
    }

    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        let records = world
            .machines
            .iter()
            .flat_map(|machine| machine.course_state.lent.iter().chain(&machine.course_state.borrowed));
        Ok(records
            .filter(|it| it.state.is_open())
            .map(|it| format!("loan {} is {:?}", it.loan.loan_id, it.state))
            .collect())
    }
}
