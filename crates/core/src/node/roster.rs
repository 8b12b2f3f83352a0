//! The roster: who owns a worker, where it is, and under which epoch and loan.
//!
//! Each fact is stored by the machine that decides it, and they are joined here when they are read:
//!
//! ```text
//!   farm     the workers that are here, with the owner and the epoch that each was told
//!   loans    loans and their leases, of own workers and of guests
//!   ledger   adoptions
//! ```

use mutirao_loans::whole::{Counts, Loans};
use mutirao_sorted::SortedMap;
use mutirao_wire::slots::Side;
use mutirao_wire::{BorrowedWorker, Epoch, ReportNames, ServerId, Terms, WorkerAlive, WorkersReport};

use super::subjects::Roster;

impl Roster<'_> {
    /// The owner and epoch that a native worker gets in the answer to ALIVE.
    pub(super) fn terms_for(&self, alive: &WorkerAlive) -> Option<Terms> {
        let seen = alive.native.as_ref()?.epoch.unwrap_or_default();
        let own_id = &self.own.identity.server_id;
        let adoption = self.group.as_deref().and_then(|group| group.adoption(&alive.worker));
        // The worker may have seen a later adoption than this node. Then its own report counts.
        let (owner, epoch) = match adoption.filter(|it| it.generation >= seen.generation) {
            Some(it) => (it.owner.clone(), seen.max(Epoch { generation: it.generation, counter: 0 })),
            None => {
                let said = alive.owner.as_deref().and_then(ServerId::new);
                (said.unwrap_or_else(|| own_id.clone()), seen)
            }
        };
        let owner_address = if owner == *own_id { None } else { self.directory().address_of(&owner) };
        Some(Terms { owner, owner_address, epoch, loan_id: None, lease: None })
    }

    /// Counts each own worker and each guest once, by where it is.
    pub(super) fn counts(&self) -> Counts {
        let (own, guests) = self.farm.own_and_borrowed();
        let leaving = self.lent().filter(|(worker, _)| self.farm.is_borrowed(worker) == Some(false)).count() as u64;
        Counts {
            local: own - leaving,
            lent: self.lent().count() as u64,
            borrowed: guests + self.arriving().count() as u64,
        }
    }

    /// The native guests without a loan that have no order to go, each with its owner and epoch.
    pub(super) fn orphans(&self) -> Vec<(ServerId, ServerId, Epoch)> {
        let loan = |worker: &ServerId| self.loans.as_deref()?.terms(worker, self.own.now)?.loan_id;
        // The loans of foreign owners have no id.
        let is_guest = |worker: &ServerId| self.loans.as_deref().is_some_and(|loans| loans.is_guest(worker));
        self.farm.staying_guests().filter(|(worker, ..)| loan(worker).is_none() && !is_guest(worker)).collect()
    }

    /// The figures for the supervisor.
    pub(super) fn report(&self) -> WorkersReport {
        let away_from_home = self.away_from_home().map(|(_, item)| item).collect();
        WorkersReport { home: self.counts().local, away_from_home, ..self.farm.figures(self.own.now) }
    }

    /// The names for the report. Those that only repeat an id are left out.
    pub(super) fn report_names(&self) -> ReportNames {
        let given = |id: &ServerId, name: &str| (name != id.short() && name != id.as_str()).then(|| name.to_owned());
        let workers = self.away_from_home().map(|(id, _)| given(id, self.farm.name_of(id))).collect();
        ReportNames { master: given(&self.own.identity.server_id, &self.own.identity.name), workers }
    }

    /// The lent workers, and then the borrowed ones.
    fn away_from_home(&self) -> impl Iterator<Item = (&ServerId, BorrowedWorker)> {
        let lent = self.lent().map(|(id, borrower)| (id, BorrowedWorker { out: true, peer: borrower.to_string() }));
        let guests: SortedMap<&ServerId, &str> = self.farm.owners().chain(self.arriving()).collect();
        lent.chain(guests.into_iter().map(|(id, owner)| (id, BorrowedWorker { out: false, peer: owner.to_owned() })))
    }

    /// Own workers that are reserved, on their way, at a borrower or running its jobs, each with its borrower.
    fn lent(&self) -> impl Iterator<Item = (&ServerId, &ServerId)> {
        let shared = self.slots.iter().flat_map(|slots| slots.workers(Side::Lender));
        self.loans.as_deref().into_iter().flat_map(Loans::lent).chain(shared)
    }

    /// Borrowed workers that the farm does not know, each with its owner: those of which only slots are borrowed, and
    /// guests that have registered but not asked for work yet.
    fn arriving(&self) -> impl Iterator<Item = (&ServerId, &str)> {
        let shared = self.slots.iter().flat_map(|slots| slots.workers(Side::Borrower));
        let guests = self
            .loans
            .as_deref()
            .into_iter()
            .flat_map(Loans::guests)
            .chain(shared)
            .map(|(worker, owner)| (worker, owner.as_str()));
        guests.filter(|(worker, _)| self.farm.is_borrowed(worker).is_none())
    }
}
