//! The course protocol's persistent state. These structs define format 1 of `course.json`, so their serialised fields
//! must not change.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.

use std::collections::VecDeque;

use mutirao_wire::ServerId;
use mutirao_wire::course::{Loan, LoanState, Party};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// Maximum number of loans kept in each direction. Beyond that, the oldest finished ones are dropped.
const MAX_LOANS: usize = 256;

/// Maximum number of workers whose epochs are kept.
const MAX_WORKER_EPOCHS: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CourseState {
    /// This master's workers, oldest first.
    pub workers: Vec<WorkerEpoch>,
    /// The number of offers this master has made, used to label them.
    pub offers: u64,
    pub lent: Vec<CourseLoanRecord>,
    pub borrowed: Vec<CourseLoanRecord>,
    /// The most recent answers about loans and registrations, as (request type, request digest, answer line).
    pub answers: VecDeque<(String, Uuid, String)>,
    /// The state of this node as a worker.
    #[serde(rename = "standing")]
    pub worker_state: CourseWorkerState,
}

/// A worker, and its epoch when it was last with its home master.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WorkerEpoch {
    pub party: Party,
    pub epoch: u64,
    /// Whether the worker uses the native protocol with its home master.
    #[serde(default)]
    pub is_native: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CourseLoanRecord {
    pub loan: Loan,
    pub state: LoanState,
    /// When the loan entered this state, as Unix time in milliseconds.
    pub since_ms: u64,
    /// The lent worker's id, if it uses the native protocol with its home master.
    pub native: Option<String>,
    /// Whether the borrower must still be notified that the worker has returned.
    #[serde(rename = "owes_notice")]
    pub must_notify_return: bool,
}

/// The state that a worker reports to its home master when it registers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CourseWorkerState {
    pub home: Option<Uuid>,
    pub epoch: u64,
    pub loan_id: Option<Uuid>,
}

impl CourseLoanRecord {
    /// The worker's id in the farm and in the loan state machine.
    pub fn worker(&self) -> ServerId {
        self.native.as_deref().and_then(ServerId::new).unwrap_or_else(|| self.loan.worker.server_id())
    }

    /// Appends this record, evicting the oldest finished loan if the list is full. Check
    /// [`CourseLoanRecord::has_capacity`] first.
    pub fn add_to(self, records: &mut Vec<CourseLoanRecord>) {
        if let Some(oldest) = records.iter().position(|it| !it.state.is_open()).filter(|_| records.len() >= MAX_LOANS) {
            records.remove(oldest);
        }
        records.push(self);
    }

    pub fn has_capacity(records: &[CourseLoanRecord]) -> bool {
        records.iter().filter(|it| it.state.is_open()).count() < MAX_LOANS
    }
}

impl CourseState {
    pub fn lent(&self, loan_id: Uuid) -> Option<&CourseLoanRecord> {
        self.lent.iter().find(|it| it.loan.loan_id == loan_id)
    }

    pub fn borrowed(&self, loan_id: Uuid) -> Option<&CourseLoanRecord> {
        self.borrowed.iter().find(|it| it.loan.loan_id == loan_id)
    }

    /// The open offer or active loan for one of this master's workers.
    pub fn open_loan(&self, worker: &ServerId) -> Option<&CourseLoanRecord> {
        self.lent.iter().find(|it| it.state.is_open() && it.worker() == *worker)
    }

    pub fn epoch_of(&self, worker: &Party) -> u64 {
        self.workers.iter().find(|it| it.party.node_id == worker.node_id).map_or(0, |it| it.epoch)
    }

    /// Records a worker's epoch (the version number of its moves between masters). Removes the entry of any third-party
    /// worker with the same label, since such a worker reports its epoch when it registers again. Native workers cannot
    /// do that, so their entries are kept.
    pub fn set_epoch(&mut self, entry: WorkerEpoch) {
        self.workers.retain(|it| it.party.node_id != entry.party.node_id);
        self.workers.retain(|it| it.is_native || it.party.node_label != entry.party.node_label);
        self.workers.drain(..usize::from(self.workers.len() >= MAX_WORKER_EPOCHS));
        self.workers.push(entry);
    }

    pub fn check_invariants(&self) {
        for record in self.lent.iter().filter(|it| it.state.is_open()) {
            assert_eq!(self.open_loan(&record.worker()), Some(record), "a worker has one loan at a time");
        }
    }
}
