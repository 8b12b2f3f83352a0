//! What users see of lent slots: one loan for each worker and partner, its events, and the account.
//!
//! A loan begins with the first job, and ends when none has run for [`LINGER`]. So a row of jobs is one loan, although
//! the slot changes hands after each. No decision depends on a loan.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::Outbox;
use mutirao_wire::slots::Side;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{EventKind, LoanId, LoanState, LoanView, ServerId};

use super::Notice;
use super::account::Account;

const LINGER: Duration = Duration::from_secs(1);

/// The side of this master, the partner, and the worker.
type Key = (Side, ServerId, ServerId);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Loan {
    number: u64,
    partner_name: String,
    worker_name: String,
    /// How many slots its jobs take now.
    slots: u32,
    /// How many of these the account leaves out, because the lender is out of reach.
    uncounted: u32,
    /// How many jobs have succeeded.
    done: u64,
    since: Time,
    /// When the last job ended.
    used: Time,
}

impl Loan {
    fn id(&self) -> LoanId {
        LoanId::new(format!("{}{}", LoanView::OF_SLOTS, self.number)).expect("short and without blanks")
    }

    fn describe(&self, side: Side) -> String {
        let Loan { slots, partner_name, worker_name, .. } = self;
        let slots = if *slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") };
        match side {
            Side::Lender => format!("{slots} of {worker_name} lent to {partner_name}"),
            Side::Borrower => format!("{slots} of {worker_name} borrowed from {partner_name}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Book {
    loans: SortedMap<Key, Loan>,
    count: u64,
    /// When to look for loans that are over.
    pub(super) due: Option<Time>,
    pub(super) account: Account,
}

impl Book {
    /// A job begins on this many slots. The partner and the worker come with their names.
    pub(super) fn begin(
        &mut self,
        side: Side,
        partner: (&ServerId, &str),
        (worker, worker_name): (&ServerId, &str),
        slots: u32,
        out: &mut Outbox<Notice>,
        now: Time,
    ) {
        self.account.change(side, partner, slots.cast_signed(), now);
        let key = (side, partner.0.clone(), worker.clone());
        if let Some(loan) = self.loans.get_mut(&key) {
            loan.slots += slots;
            return;
        }
        self.count += 1;
        let loan = Loan {
            number: self.count,
            partner_name: partner.1.to_owned(),
            worker_name: worker_name.to_owned(),
            slots,
            uncounted: 0,
            done: 0,
            since: now,
            used: now,
        };
        let (kind, detail) = match side {
            Side::Lender => (EventKind::WorkerLent, format!("free slots of {worker_name} are lent to {}", partner.1)),
            Side::Borrower => {
                out.notice(Notice::Named { worker: worker.clone(), name: worker_name.to_owned() });
                (EventKind::WorkerBorrowed, format!("free slots of {worker_name} are borrowed from {}", partner.1))
            }
        };
        let detail = format!("{detail} on loan {}", loan.id());
        out.decision(worker, detail.clone());
        out.notice(Notice::Changed { kind, worker: worker.clone(), loan: loan.id(), detail });
        self.loans.insert(key, loan);
    }

    /// A job on this many slots has ended.
    pub(super) fn end(
        &mut self,
        side: Side,
        partner: &ServerId,
        worker: &ServerId,
        slots: u32,
        is_ok: bool,
        now: Time,
    ) {
        let Some(loan) = self.loans.get_mut(&(side, partner.clone(), worker.clone())) else { return };
        let counted = slots.saturating_sub(loan.uncounted);
        self.account.change(side, (partner, &loan.partner_name), -counted.cast_signed(), now);
        loan.uncounted -= slots - counted;
        loan.slots -= slots;
        loan.done += u64::from(is_ok);
        loan.used = now;
        if loan.slots == 0 {
            self.due.get_or_insert(now + LINGER);
        }
    }

    /// The slots of a lender count only while there is a link to it. Without one, its jobs may have been stopped.
    pub(super) fn lender_is_linked(&mut self, lender: &ServerId, is_linked: bool, now: Time) {
        let its = self.loans.iter_mut().filter(|((side, it, _), _)| *side == Side::Borrower && it == lender);
        for (_, loan) in its {
            let uncounted = if is_linked { 0 } else { loan.slots };
            let change = loan.uncounted.cast_signed() - uncounted.cast_signed();
            self.account.change(Side::Borrower, (lender, &loan.partner_name), change, now);
            loan.uncounted = uncounted;
        }
    }

    /// Ends the loans that are over.
    pub(super) fn tick(&mut self, out: &mut Outbox<Notice>, now: Time) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        self.loans.retain(|(side, _, worker), loan| {
            if loan.slots > 0 || now < loan.used + LINGER {
                return true;
            }
            let Loan { worker_name, partner_name, done, .. } = &*loan;
            let way = if *side == Side::Lender { "back from" } else { "given back to" };
            let span = Seconds(loan.used.since(loan.since));
            let detail = format!(
                "the slots of {worker_name} are {way} {partner_name}: loan {}, after {span} s; jobs done: {done}",
                loan.id()
            );
            out.decision(worker, detail.clone());
            let kind = EventKind::WorkerReturned;
            out.notice(Notice::Changed { kind, worker: worker.clone(), loan: loan.id(), detail });
            false
        });
        self.due = self.loans.values().filter(|loan| loan.slots == 0).map(|loan| loan.used + LINGER).min();
    }

    /// Stops counting slots as a favour, or counts them again. They must count when their job ends.
    pub(super) fn count(&mut self, side: Side, partner: &ServerId, slots: u32, counts: bool, now: Time) {
        let change = if counts { slots.cast_signed() } else { -slots.cast_signed() };
        self.account.change(side, (partner, partner.as_str()), change, now);
    }

    /// The name of a borrowed worker.
    pub(super) fn borrowed(&self, partner: &ServerId, worker: &ServerId) -> Option<&str> {
        Some(&self.loans.get(&(Side::Borrower, partner.clone(), worker.clone()))?.worker_name)
    }

    /// Whether a worker is in any loan.
    pub(super) fn has(&self, worker: &ServerId) -> bool {
        self.loans.keys().any(|(.., it)| it == worker)
    }

    /// The worker of a loan that has this id or name.
    pub(super) fn named(&self, name: &str) -> Option<&ServerId> {
        let found = self.loans.iter().find(|((.., worker), loan)| worker.as_str() == name || loan.worker_name == name);
        found.map(|((.., worker), _)| worker)
    }

    /// The names of a borrowed worker and of its owner.
    pub(super) fn names_of(&self, worker: &ServerId) -> Option<(&str, &str)> {
        let (_, loan) = self.loans.iter().find(|((side, _, it), _)| *side == Side::Borrower && it == worker)?;
        Some((&loan.worker_name, &loan.partner_name))
    }

    /// The loans on which jobs run.
    pub(super) fn views(&self, now: Time) -> impl Iterator<Item = LoanView> {
        let running = self.loans.iter().filter(|(_, loan)| loan.slots > 0);
        running.map(move |((side, partner, worker), loan)| LoanView {
            loan_id: loan.id(),
            worker: worker.clone(),
            out: *side == Side::Lender,
            peer: partner.to_string(),
            status: LoanState::Active,
            epoch: None,
            lease: None,
            agreed: false,
            age: now.since(loan.since),
            done: if *side == Side::Borrower { loan.done } else { 0 },
            reason: loan.describe(*side),
        })
    }

    /// The workers on which jobs run, each with one of its partners.
    pub(super) fn workers(&self, side: Side) -> SortedMap<&ServerId, &ServerId> {
        let running = self.loans.iter().filter(|((it, ..), loan)| *it == side && loan.slots > 0);
        running.map(|((_, partner, worker), _)| (worker, partner)).collect()
    }

    /// How many slots are in use on one side.
    pub(super) fn slots(&self, side: Side) -> usize {
        self.loans.iter().filter(|((it, ..), _)| *it == side).map(|(_, loan)| loan.slots as usize).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn borrowed_slots_do_not_count_while_their_lender_is_out_of_reach() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let [lender, worker] = ["B", "w"].map(|id| ServerId::new(id).unwrap());
        let mut book = Book::default();
        book.begin(Side::Borrower, (&lender, "beta"), (&worker, "w"), 2, &mut Outbox::default(), at(0));
        book.lender_is_linked(&lender, false, at(3));
        book.end(Side::Borrower, &lender, &worker, 1, false, at(13));
        book.lender_is_linked(&lender, true, at(20));
        book.end(Side::Borrower, &lender, &worker, 1, true, at(21));
        assert_eq!(book.account.borrowed_from(&lender, at(99)), Duration::from_secs(2 * 3 + 1));
    }
}
