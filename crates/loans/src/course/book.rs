//! The state that survives a restart. These structs are format 1 of `course.json`, so their fields must not change.

use std::collections::VecDeque;

use mutirao_wire::ServerId;
use mutirao_wire::course::{Loan, LoanState, Party};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Loans that are kept in each direction. Beyond that, the oldest ended ones are forgotten.
const MAX_LOANS: usize = 256;

/// Workers whose epochs are kept.
const MAX_SEATS: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Book {
    /// The workers of this master, the oldest first.
    pub workers: Vec<Seat>,
    /// How many offers this master has made, for their labels.
    pub offers: u64,
    pub lent: Vec<Record>,
    pub borrowed: Vec<Record>,
    /// The last answers about loans and registrations: the type and the digest of the request, and the line.
    pub(crate) answers: VecDeque<(String, Uuid, String)>,
    /// The state of this node as a worker.
    pub standing: Standing,
}

/// A worker, and its epoch when it was last at home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seat {
    pub party: Party,
    pub epoch: u64,
    /// It speaks the native protocol with its owner.
    #[serde(default)]
    pub is_native: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub loan: Loan,
    pub state: LoanState,
    /// When the loan got this state, in milliseconds since 1970.
    pub since_ms: u64,
    /// The id of a lent worker that speaks the native protocol with its owner.
    pub native: Option<String>,
    /// The borrower has still to be told that the worker is home.
    pub owes_notice: bool,
}

/// What a worker must tell its owner when it registers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Standing {
    pub home: Option<Uuid>,
    pub epoch: u64,
    pub loan_id: Option<Uuid>,
}

impl Record {
    /// The id under which the farm and the loans know the worker.
    pub fn worker(&self) -> ServerId {
        self.native.as_deref().and_then(ServerId::new).unwrap_or_else(|| self.loan.worker.server_id())
    }

    /// Appends this record, and forgets an old one if the list is full. Check [`Record::fits`] first.
    pub fn add_to(self, records: &mut Vec<Record>) {
        if let Some(oldest) = records.iter().position(|it| !it.state.is_open()).filter(|_| records.len() >= MAX_LOANS) {
            records.remove(oldest);
        }
        records.push(self);
    }

    pub fn fits(records: &[Record]) -> bool {
        records.iter().filter(|it| it.state.is_open()).count() < MAX_LOANS
    }
}

impl Book {
    pub fn lent(&self, loan_id: Uuid) -> Option<&Record> {
        self.lent.iter().find(|it| it.loan.loan_id == loan_id)
    }

    pub fn borrowed(&self, loan_id: Uuid) -> Option<&Record> {
        self.borrowed.iter().find(|it| it.loan.loan_id == loan_id)
    }

    /// The offer or the running loan of an own worker.
    pub fn open_loan(&self, worker: &ServerId) -> Option<&Record> {
        self.lent.iter().find(|it| it.state.is_open() && it.worker() == *worker)
    }

    pub fn epoch_of(&self, worker: &Party) -> u64 {
        self.workers.iter().find(|it| it.party.node_id == worker.node_id).map_or(0, |it| it.epoch)
    }

    /// Sets the epoch of a worker. A worker that was forgotten tells its epoch when it registers again. A native one
    /// cannot, so it keeps its seat when another worker takes its label.
    pub fn seat(&mut self, seat: Seat) {
        self.workers.retain(|it| it.party.node_id != seat.party.node_id);
        self.workers.retain(|it| it.is_native || it.party.node_label != seat.party.node_label);
        self.workers.drain(..usize::from(self.workers.len() >= MAX_SEATS));
        self.workers.push(seat);
    }

    pub(super) fn check_invariants(&self) {
        for record in self.lent.iter().filter(|it| it.state.is_open()) {
            assert_eq!(self.open_loan(&record.worker()), Some(record), "a worker has one loan at a time");
        }
    }
}
