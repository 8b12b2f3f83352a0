//! Adoptions and loans of workers in the ledger.
//!
//! An *adoption* gives a worker of a failed master a new *owner* (home master). A worker's *epoch*, a generation and a
//! counter, is the version of the latest command that moved it.
//!
//! Only an adoption increases the generation in a worker's epoch. Adoption records are therefore kept forever, so that
//! a former owner that reconnects is found to have an outdated generation. A loan is kept until its end is recorded.

use std::collections::{BTreeMap, VecDeque};

use mutirao_wire::{
    Adoption, Json, JsonReader, LentWorker, LoanId, MAX_ADOPTED_WORKERS, MAX_LOANS, MAX_QUOTE, ObjectWriter, ServerId,
    quote,
};

use super::{LedgerRefusal, contradicts};

/// The number of ended loans that are remembered. A busy group takes minutes to end this many, whereas a loan's start
/// record is at most seconds late.
const MAX_ENDED: usize = 1024;

/// Adoptions and loans.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WorkerRecords {
    /// The latest adoption of each worker.
    pub(super) adopted: BTreeMap<ServerId, Adoption>,
    /// The open loans.
    pub(super) loans: BTreeMap<LoanId, LentWorker>,
    /// The most recently ended loans, oldest first. A start record that arrives after its loan's end record is ignored.
    ended: VecDeque<LoanId>,
}

impl WorkerRecords {
    /// Whether this adoption is possible. `is_member` tells whether a master belongs to the group.
    pub(super) fn check_adopt(
        &self,
        new: &Adoption,
        is_member: impl Fn(&ServerId) -> bool,
    ) -> Result<(), LedgerRefusal> {
        let worker = quote(new.worker.as_str(), MAX_QUOTE);
        if !is_member(&new.owner) {
            return Err(contradicts(format!(
                "`OWNER`: {} is not a member of the group, so it cannot take over workers",
                new.owner
            )));
        }
        if new.owner == new.from {
            return Err(contradicts(format!("`OWNER`: {} owns the worker {worker} already", new.owner)));
        }
        match self.adopted.get(&new.worker) {
            Some(old) if old.owner != new.from => {
                Err(contradicts(format!("`FROM`: the worker {worker} belongs to {}", old.owner)))
            }
            Some(old) if old.generation + 1 != new.generation => {
                let next = old.generation + 1;
                Err(contradicts(format!(
                    "`GENERATION`: expected {next} for the worker {worker}; the request and the group disagree \
                     on how often its owner has changed"
                )))
            }
            Some(_) => Ok(()),
            // The first adoption of a worker must have generation 1, because only adoptions in this ledger increase the
            // generation.
            None if new.generation != 1 => {
                Err(contradicts(format!("`GENERATION`: expected 1 for the worker {worker}, which nobody has adopted")))
            }
            None if !is_member(&new.from) => Err(contradicts(format!(
                "`FROM`: {} is not a member of the group, so its workers cannot be adopted",
                new.from
            ))),
            None if self.adopted.len() >= MAX_ADOPTED_WORKERS => Err(LedgerRefusal::Full(format!(
                "the group has reached its limit of {MAX_ADOPTED_WORKERS} workers taken over from other masters"
            ))),
            None => Ok(()),
        }
    }

    /// Records an adoption that [`WorkerRecords::check_adopt`] has accepted. It ends the loans of the former owner.
    pub(super) fn adopt(&mut self, new: &Adoption) {
        self.loans.retain(|_, loan| loan.worker != new.worker);
        self.adopted.insert(new.worker.clone(), new.clone());
    }

    /// Whether this loan can be recorded.
    pub(super) fn check_lend(
        &self,
        loan: &LentWorker,
        is_member: impl Fn(&ServerId) -> bool,
    ) -> Result<(), LedgerRefusal> {
        let worker = quote(loan.worker.as_str(), MAX_QUOTE);
        if !is_member(&loan.owner) {
            return Err(contradicts(format!(
                "`OWNER`: the lending master {} is not a member of the group",
                loan.owner
            )));
        }
        if loan.owner == loan.borrower {
            return Err(contradicts("`BORROWER`: expected a master other than the owner"));
        }
        let (owner, generation) =
            self.adopted.get(&loan.worker).map_or((&loan.owner, 0), |it| (&it.owner, it.generation));
        if *owner != loan.owner || generation != loan.epoch.generation {
            return Err(contradicts(format!(
                "`EPOCH`: the worker {worker} belongs to {owner}, in generation {generation}; this loan names \
                 another owner or generation, so it may be out of date"
            )));
        }
        match self.loans.get(&loan.loan_id) {
            // The same loan again: the owner does not know yet that it was recorded, and may have issued a newer epoch
            // since.
            Some(known) if LentWorker { epoch: known.epoch, ..loan.clone() } == *known => Ok(()),
            Some(_) => Err(contradicts(format!("`LOAN_ID`: {} is already used by another loan", loan.loan_id))),
            None if self.ended.contains(&loan.loan_id) => {
                Err(contradicts(format!("`LOAN_ID`: {} has already ended", loan.loan_id)))
            }
            None if self.loans.len() >= MAX_LOANS => Err(LedgerRefusal::Full(format!(
                "the group has reached its limit of {MAX_LOANS} open loans; another must end first"
            ))),
            None => Ok(()),
        }
    }

    /// Records a loan that [`WorkerRecords::check_lend`] has accepted. It replaces an older loan of the same worker.
    pub(super) fn lend(&mut self, loan: &LentWorker) {
        let known = self.loans.get(&loan.loan_id).map_or(loan.epoch, |known| known.epoch.max(loan.epoch));
        self.loans.retain(|_, other| other.worker != loan.worker);
        self.loans.insert(loan.loan_id.clone(), LentWorker { epoch: known, ..loan.clone() });
    }

    /// Records the end of a loan, even of an unknown one, because the record of its start may follow.
    pub(super) fn end(&mut self, loan_id: &LoanId) {
        self.loans.remove(loan_id);
        if self.ended.contains(loan_id) {
            return;
        }
        self.ended.push_back(loan_id.clone());
        if self.ended.len() > MAX_ENDED {
            self.ended.pop_front();
        }
    }

    /// Writes the adoptions, open loans and ended loans to a snapshot.
    pub(super) fn write<'o>(&self, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let object = object.each("ADOPTED", self.adopted.values(), |adoption, out| {
            out.push(b'\n');
            adoption.fields(ObjectWriter::begin(out)).close();
        });
        let object = object.each("LOANS", self.loans.values(), |loan, out| {
            out.push(b'\n');
            loan.fields(ObjectWriter::begin(out)).close();
        });
        object.each("ENDED", &self.ended, |loan_id, out| {
            out.extend_from_slice(Json::string(loan_id.as_str()).as_str().as_bytes())
        })
    }

    /// Reads the records from a snapshot. The error names the invalid field.
    pub(super) fn read(object: &JsonReader<'_>) -> Result<WorkerRecords, String> {
        let mut records = WorkerRecords::default();
        for text in object.list("ADOPTED")? {
            let adoption = Adoption::from_json(text).map_err(|error| format!("`ADOPTED`: {error}"))?;
            if records.adopted.insert(adoption.worker.clone(), adoption).is_some() {
                return Err("`ADOPTED`: damaged data: a worker is listed twice".to_owned());
            }
        }
        for text in object.list("LOANS")? {
            let loan = LentWorker::from_json(text).map_err(|error| format!("`LOANS`: {error}"))?;
            if records.loans.insert(loan.loan_id.clone(), loan).is_some() {
                return Err("`LOANS`: damaged data: a loan is listed twice".to_owned());
            }
        }
        for text in object.list("ENDED")? {
            let loan_id = serde_json::from_str::<String>(text).ok().and_then(LoanId::new);
            records.ended.push_back(loan_id.ok_or("`ENDED`: damaged data: an ended loan has an invalid id")?);
        }
        Ok(records)
    }

    /// Checks the invariants. The error is one sentence.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        if self.adopted.len() > MAX_ADOPTED_WORKERS || self.loans.len() > MAX_LOANS {
            return Err(format!(
                "`ADOPTED`, `LOANS`: damaged data: more than {MAX_ADOPTED_WORKERS} workers with a new owner, or \
                 more than {MAX_LOANS} loans"
            ));
        }
        if self.ended.len() > MAX_ENDED {
            return Err(format!("`ENDED`: damaged data: more than {MAX_ENDED} ended loans"));
        }
        if let Some(loan_id) = self.ended.iter().find(|loan_id| self.loans.contains_key(*loan_id)) {
            return Err(format!("`ENDED`: `{loan_id}`: damaged data: this loan is both ended and active"));
        }
        if self.adopted.values().any(|it| it.generation == 0 || it.owner == it.from) {
            return Err("`ADOPTED`: damaged data: a worker is listed as taken over by another master, but its \
                 owner never changed"
                .to_owned());
        }
        let mut workers = std::collections::BTreeSet::new();
        for loan in self.loans.values() {
            let (owner, generation) =
                self.adopted.get(&loan.worker).map_or((&loan.owner, 0), |it| (&it.owner, it.generation));
            if *owner != loan.owner || generation != loan.epoch.generation || loan.owner == loan.borrower {
                return Err(format!(
                    "`LOANS`: `{}`: damaged data: the loan does not match its worker's owner, or is from a \
                     master to itself",
                    loan.loan_id
                ));
            }
            if !workers.insert(&loan.worker) {
                return Err(format!("`LOANS`: `{}`: damaged data: its worker is lent twice", loan.loan_id));
            }
        }
        Ok(())
    }
}
