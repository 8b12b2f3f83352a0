//! Loans of generation 2026/2. All masters speak it with each other, and every second worker with its owner. Besides
//! the usual faults, its messages are lost and repeated. Besides the usual laws, these hold:
//!
//! 1. **Epochs rise once** for each committed loan, and once for each return.
//! 2. **A commit is durable** before anybody is told of it, and before the borrower gives the worker a task.
//! 3. **A repeated request gets the same answer.** For offers and commits that holds after a restart, too.
//! 4. **Every loan ends**, in the books of both masters.

use mutirao_loans::course::Settings;
use mutirao_sorted::SortedMap;
use mutirao_state_machine::Config;
use mutirao_wire::course::{Assignment, Envelope, LoanState, Payload, Range};
use mutirao_wire::{Address, Body};
use uuid::Uuid;

use crate::context::Check;
use crate::host::{Observation, address};
use crate::network::Host;
use crate::oracle::{Oracle, View};
use crate::plan::{Plan, Program};

/// Turns a world of loans into one of this generation.
pub(super) fn convert(mut plan: Plan) -> Plan {
    plan.programs.retain(|program| !matches!(program, Program::ForeignMaster(_) | Program::ForeignWorker { .. }));
    for program in &mut plan.programs {
        match program {
            Program::Master { peers } => peers.retain(|peer| *peer < plan.masters),
            Program::Worker { masters, .. } => masters.truncate(1),
            _ => {}
        }
    }
    // The protocol has fixed times, so those of the nodes are their defaults.
    let Config { interval, timeout, .. } = Config::default();
    if let Some(loans) = &mut plan.loans {
        loans.forget_owner += timeout;
    }
    Plan { interval, timeout, agreement: None, is_course: true, recovery: std::time::Duration::from_secs(900), ..plan }
}

pub(crate) fn settings(host: Host, plan: &Plan) -> Settings {
    let speakers = (0..plan.masters).filter(|_| host < plan.masters || host % 2 == 1);
    Settings { speakers: speakers.map(|master| Address::of(address(master))).collect(), ..Settings::default() }
}

/// The parameters of the job with this key, so that its result shows which job it belongs to.
pub(crate) fn range_of(key: &str) -> Range {
    Range { start: 1, end: 1 + u64::from(crc32fast::hash(key.as_bytes())) % 10_000_000 }
}

#[derive(Default)]
pub(crate) struct Course {
    /// The loan of each worker in each epoch.
    commits: SortedMap<(Uuid, u64), Uuid>,
    /// The first message with each sender, start count, `request_id` and type.
    sent: SortedMap<(Host, u64, Uuid, &'static str), String>,
}

impl Course {
    fn check_sent(&mut self, host: Host, envelope: &Envelope, see: &View<'_>) -> Check {
        let payload = &envelope.payload;
        let line = envelope.line();
        let life = if matches!(payload, Payload::Offer { .. } | Payload::Committed { .. }) {
            0
        } else {
            see.machines[host].life
        };
        let first = self.sent.entry((host, life, envelope.request_id, payload.kind())).or_insert_with(|| line.clone());
        if *first != line {
            return Err(format!("host {host} repeats {first} as {line}"));
        }
        let loan_id = match payload {
            Payload::Committed { loan, .. } | Payload::Redirect { loan } => loan.loan_id,
            Payload::Assignment(Assignment { loan_id: Some(loan_id), .. }) => *loan_id,
            _ => return Ok(()),
        };
        let stored = see.machines.iter().find_map(|machine| machine.book.lent(loan_id));
        match stored.map(|record| record.state) {
            Some(LoanState::Committed | LoanState::Closed) => Ok(()),
            state => Err(format!("host {host} sends {line}, but the stored state of the loan is {state:?}")),
        }
    }
}

impl Oracle for Course {
    fn acted(&mut self, host: Host, observations: &[Observation], see: &View<'_>) -> Check {
        let lent = see.machines[host].book.lent.iter();
        for loan in lent.filter(|it| matches!(it.state, LoanState::Committed | LoanState::Closed)).map(|it| &it.loan) {
            let worker = loan.worker.node_id;
            let epoch = loan.assignment_epoch;
            let follows = epoch == 1 || self.commits.contains_key(&(worker, epoch.wrapping_sub(2)));
            if !follows || *self.commits.entry((worker, epoch)).or_insert(loan.loan_id) != loan.loan_id {
                return Err(format!("{} skips or repeats an epoch: {epoch} in loan {}", loan.worker, loan.loan_id));
            }
        }
        observations.iter().try_for_each(|observation| match observation {
            Observation::Sent { body: Body::Course(envelope), .. } => self.check_sent(host, envelope, see),
            _ => Ok(()),
        })
    }

    fn survey(&mut self, see: &View<'_>) -> Result<Vec<String>, String> {
        let records = see.machines.iter().flat_map(|machine| machine.book.lent.iter().chain(&machine.book.borrowed));
        Ok(records
            .filter(|it| it.state.is_open())
            .map(|it| format!("loan {} is {:?}", it.loan.loan_id, it.state))
            .collect())
    }
}
