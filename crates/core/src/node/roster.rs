//! The worker roster: a read-only view of each worker's owner, location, epoch and loan.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.
//!
//! Each fact is stored by the state machine responsible for it, and this module combines them on demand:
//!
//! ```text
//!   farm     the workers at this master, with the owner and epoch last sent to each
//!   loans    the loans and leases of lent and borrowed workers
//!   ledger   adoptions
//! ```
//!
//! The roster stores nothing, because a table that several state machines wrote would tie them together, and none
//! could be model-checked alone.

use std::collections::BTreeMap;

use mutirao_loans::whole::{LoanCounts, WorkerLoans};
use mutirao_wire::slots::LoanSide;
use mutirao_wire::{BorrowedWorker, Epoch, ReportNames, ServerId, Terms, WorkerAlive, WorkersReport};

use super::subjects::WorkerRoster;

impl WorkerRoster<'_> {
    /// The owner and epoch that a native worker gets in the answer to ALIVE.
    pub(super) fn terms_for(&self, alive: &WorkerAlive) -> Option<Terms> {
        let seen = alive.native.as_ref()?.epoch.unwrap_or_default();
        let own_id = &self.own.identity.server_id;
        let adoption = self.group.as_deref().and_then(|group| group.adoption(&alive.worker));
        // If the worker knows of a more recent adoption than this node does, trust the worker.
        let (owner, epoch) = match adoption.filter(|it| it.generation >= seen.generation) {
            Some(it) => (it.owner.clone(), seen.max(Epoch { generation: it.generation, counter: 0 })),
            None => {
                let claimed = alive.owner.as_deref().and_then(ServerId::new);
                (claimed.unwrap_or_else(|| own_id.clone()), seen)
            }
        };
        let owner_address = if owner == *own_id { None } else { self.directory().address_of(&owner) };
        Some(Terms { owner, owner_address, epoch, loan_id: None, lease: None })
    }

    /// Counts the local, lent and borrowed workers, each exactly once.
    pub(super) fn counts(&self) -> LoanCounts {
        let (own, borrowed) = self.farm.local_and_borrowed_counts();
        let leaving = self.lent().filter(|(worker, _)| self.farm.is_borrowed(worker) == Some(false)).count() as u64;
        LoanCounts {
            local: own - leaving,
            lent: self.lent().count() as u64,
            borrowed: borrowed + self.arriving().count() as u64,
        }
    }

    /// Other masters' native workers that are here with neither a loan nor a move command, each with its owner and
    /// epoch.
    pub(super) fn orphans(&self) -> Vec<(ServerId, ServerId, Epoch)> {
        let loan = |worker: &ServerId| self.loans.as_deref()?.terms(worker, self.own.now)?.loan_id;
        // A worker borrowed from a third-party lender has no loan id, but is not an orphan, so check for that
        // separately.
        let is_guest = |worker: &ServerId| self.loans.as_deref().is_some_and(|loans| loans.is_borrowed(worker));
        self.farm.active_borrowed().filter(|(worker, ..)| loan(worker).is_none() && !is_guest(worker)).collect()
    }

    /// The worker counts for the report to the course's supervisor.
    pub(super) fn report(&self) -> WorkersReport {
        let away_from_home = self.on_loan().map(|(_, item)| item).collect();
        WorkersReport { home: self.counts().local, away_from_home, ..self.farm.workers_report(self.own.now) }
    }

    /// The master and worker names for the status report. Names that merely repeat an id are omitted.
    pub(super) fn report_names(&self) -> ReportNames {
        let given = |id: &ServerId, name: &str| (name != id.short() && name != id.as_str()).then(|| name.to_owned());
        let workers = self.on_loan().map(|(id, _)| given(id, self.farm.name_of(id))).collect();
        ReportNames { master: given(&self.own.identity.server_id, &self.own.identity.name), workers }
    }

    /// The lent workers, and then the borrowed ones.
    fn on_loan(&self) -> impl Iterator<Item = (&ServerId, BorrowedWorker)> {
        let lent = self.lent().map(|(id, borrower)| (id, BorrowedWorker { out: true, peer: borrower.to_string() }));
        let borrowed: BTreeMap<&ServerId, &str> = self.farm.owners().chain(self.arriving()).collect();
        lent.chain(borrowed.into_iter().map(|(id, owner)| (id, BorrowedWorker { out: false, peer: owner.to_owned() })))
    }

    /// This master's lent workers, each with its borrower. Includes those that are reserved, in transit, or only
    /// lending slots.
    fn lent(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        let shared = self.slots.iter().flat_map(|slots| slots.workers(LoanSide::Lender));
        self.loans.as_deref().into_iter().flat_map(WorkerLoans::lent).chain(shared)
    }

    /// Borrowed workers that are not in the farm, each with its lender. Either this master borrows only their slots, or
    /// they have registered but not yet asked for work.
    fn arriving(&self) -> impl Iterator<Item = (&ServerId, &str)> {
        let shared = self.slots.iter().flat_map(|slots| slots.workers(LoanSide::Borrower));
        let borrowed = self
            .loans
            .as_deref()
            .into_iter()
            .flat_map(WorkerLoans::borrowed_workers)
            .chain(shared)
            .map(|(worker, owner)| (worker, owner.as_str()));
        borrowed.filter(|(worker, _)| self.farm.is_borrowed(worker).is_none())
    }
}
