//! The user-visible record of slot lending: one loan per worker and partner, its events, and the lending credit.
//!
//! A *partner* is a master that this one lends to or borrows from. *Lending credit* is the slot time lent to and
//! borrowed from each other master.
//!
//! A loan starts with the first job, and ends when no job has run for [`LINGER`]. Consecutive jobs therefore form one
//! loan, although the slot is returned after each. No scheduling decision depends on these records.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::Outbox;
use mutirao_wire::facts::Facts;
use mutirao_wire::slots::LoanSide;
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{EventKind, LoanId, LoanState, LoanView, ServerId};

use super::SlotNotice;
use super::credit::CreditAccount;

const LINGER: Duration = Duration::from_secs(1);

/// Identifies a loan by this master's role, the partner and the worker.
type SlotLoanKey = (LoanSide, ServerId, ServerId);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SlotLoan {
    number: u64,
    partner_name: String,
    worker_name: String,
    /// The number of slots that the loan's jobs occupy now.
    slots: u32,
    /// How many of `slots` earn no lending credit, because the lender is unreachable.
    uncounted: u32,
    /// How many jobs have succeeded.
    done: u64,
    since: Time,
    /// When the last job ended.
    last_used: Time,
}

impl SlotLoan {
    fn id(&self) -> LoanId {
        LoanId::new(format!("{}{}", LoanView::SLOT_LOAN_PREFIX, self.number)).expect("short and without blanks")
    }

    fn facts(&self, side: LoanSide) -> Facts {
        if side == LoanSide::Lender { Facts::lent_to(&self.partner_name) } else { Facts::lent_by(&self.partner_name) }
    }

    fn describe(&self, side: LoanSide) -> String {
        let SlotLoan { slots, partner_name, worker_name, .. } = self;
        let slots = if *slots == 1 { "1 slot".to_owned() } else { format!("{slots} slots") };
        match side {
            LoanSide::Lender => format!("{slots} of {worker_name} lent to {partner_name}"),
            LoanSide::Borrower => format!("{slots} of {worker_name} borrowed from {partner_name}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct SlotLoanTable {
    loans: BTreeMap<SlotLoanKey, SlotLoan>,
    count: u64,
    /// When to check for expired loans.
    pub(super) due: Option<Time>,
    pub(super) account: CreditAccount,
}

impl SlotLoanTable {
    /// Records that a job has started on `slots` slots. The partner and the worker are given as (id, name).
    pub(super) fn begin(
        &mut self,
        side: LoanSide,
        partner: (&ServerId, &str),
        (worker, worker_name): (&ServerId, &str),
        slots: u32,
        out: &mut Outbox<SlotNotice>,
        now: Time,
    ) {
        self.account.change(side, partner, slots.cast_signed(), now);
        let key = (side, partner.0.clone(), worker.clone());
        if let Some(loan) = self.loans.get_mut(&key) {
            loan.slots += slots;
            return;
        }
        self.count += 1;
        let loan = SlotLoan {
            number: self.count,
            partner_name: partner.1.to_owned(),
            worker_name: worker_name.to_owned(),
            slots,
            uncounted: 0,
            done: 0,
            since: now,
            last_used: now,
        };
        let (kind, detail) = match side {
            LoanSide::Lender => {
                (EventKind::WorkerLent, format!("free slots of {worker_name} are lent to {}", partner.1))
            }
            LoanSide::Borrower => {
                out.notice(SlotNotice::WorkerName { worker: worker.clone(), name: worker_name.to_owned() });
                (EventKind::WorkerBorrowed, format!("free slots of {worker_name} are borrowed from {}", partner.1))
            }
        };
        let detail = format!("{detail} on loan {}", loan.id());
        out.decision(worker, detail.clone());
        let facts = Box::new(loan.facts(side));
        out.notice(SlotNotice::Changed { kind, worker: worker.clone(), loan: loan.id(), detail, facts });
        self.loans.insert(key, loan);
    }

    /// Records that a job on `slots` slots has finished.
    pub(super) fn end(
        &mut self,
        side: LoanSide,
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
        loan.last_used = now;
        if loan.slots == 0 {
            self.due.get_or_insert(now + LINGER);
        }
    }

    /// Records whether a lender is connected. Its slots earn no credit while it is disconnected, because their jobs may
    /// have been stopped.
    pub(super) fn set_lender_connected(&mut self, lender: &ServerId, is_linked: bool, now: Time) {
        let loans = self.loans.iter_mut().filter(|((side, it, _), _)| *side == LoanSide::Borrower && it == lender);
        for (_, loan) in loans {
            let uncounted = if is_linked { 0 } else { loan.slots };
            let change = loan.uncounted.cast_signed() - uncounted.cast_signed();
            self.account.change(LoanSide::Borrower, (lender, &loan.partner_name), change, now);
            loan.uncounted = uncounted;
        }
    }

    /// Ends the loans that have been idle for `LINGER`.
    pub(super) fn tick(&mut self, out: &mut Outbox<SlotNotice>, now: Time) {
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        self.loans.retain(|(side, _, worker), loan| {
            if loan.slots > 0 || now < loan.last_used + LINGER {
                return true;
            }
            let SlotLoan { worker_name, partner_name, done, .. } = &*loan;
            let way = if *side == LoanSide::Lender { "back from" } else { "given back to" };
            let span = Seconds(loan.last_used.since(loan.since));
            let detail = format!(
                "the slots of {worker_name} are {way} {partner_name}: loan {}, after {span} s; jobs done: {done}",
                loan.id()
            );
            out.decision(worker, detail.clone());
            let kind = EventKind::WorkerReturned;
            let facts = Box::new(loan.facts(*side));
            out.notice(SlotNotice::Changed { kind, worker: worker.clone(), loan: loan.id(), detail, facts });
            false
        });
        self.due = self.loans.values().filter(|loan| loan.slots == 0).map(|loan| loan.last_used + LINGER).min();
    }

    /// Pauses or resumes counting `slots` slots towards the lending credit. Paused slots must be resumed before the job
    /// that occupies them is recorded as finished.
    pub(super) fn set_counted(&mut self, side: LoanSide, partner: &ServerId, slots: u32, counts: bool, now: Time) {
        let change = if counts { slots.cast_signed() } else { -slots.cast_signed() };
        self.account.change(side, (partner, partner.as_str()), change, now);
    }

    pub(super) fn borrowed_worker_name(&self, partner: &ServerId, worker: &ServerId) -> Option<&str> {
        Some(&self.loans.get(&(LoanSide::Borrower, partner.clone(), worker.clone()))?.worker_name)
    }

    /// Whether a worker is in any loan.
    pub(super) fn has_worker(&self, worker: &ServerId) -> bool {
        self.loans.keys().any(|(.., it)| it == worker)
    }

    /// Finds the lent or borrowed workers with this id or name.
    pub(super) fn find_workers(&self, name: &str) -> impl Iterator<Item = &ServerId> {
        let found =
            self.loans.iter().filter(move |((.., worker), loan)| worker.as_str() == name || loan.worker_name == name);
        found.map(|((.., worker), _)| worker)
    }

    /// The names of a borrowed worker and of its lender.
    pub(super) fn names_of(&self, worker: &ServerId) -> Option<(&str, &str)> {
        let (_, loan) = self.loans.iter().find(|((side, _, it), _)| *side == LoanSide::Borrower && it == worker)?;
        Some((&loan.worker_name, &loan.partner_name))
    }

    /// The views of the loans that have running jobs.
    pub(super) fn views(&self, now: Time) -> impl Iterator<Item = LoanView> {
        let running = self.loans.iter().filter(|(_, loan)| loan.slots > 0);
        running.map(move |((side, partner, worker), loan)| LoanView {
            loan_id: loan.id(),
            worker: worker.clone(),
            out: *side == LoanSide::Lender,
            peer: partner.to_string(),
            status: LoanState::Active,
            epoch: None,
            lease: None,
            agreed: false,
            age: now.since(loan.since),
            done: if *side == LoanSide::Borrower { loan.done } else { 0 },
            reason: loan.describe(*side),
            facts: Box::new(Facts { of: loan.id().to_string(), ..loan.facts(*side) }),
        })
    }

    /// Maps each worker that is running jobs on lent or borrowed slots, depending on `side`, to the other master of the
    /// loan. If there are several, one is chosen.
    pub(super) fn workers(&self, side: LoanSide) -> BTreeMap<&ServerId, &ServerId> {
        let running = self.loans.iter().filter(|((it, ..), loan)| *it == side && loan.slots > 0);
        running.map(|((_, partner, worker), _)| (worker, partner)).collect()
    }

    /// The number of slots currently lent or borrowed, depending on `side`.
    pub(super) fn slots(&self, side: LoanSide) -> usize {
        self.loans.iter().filter(|((it, ..), _)| *it == side).map(|(_, loan)| loan.slots as usize).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn borrowed_slots_earn_no_credit_while_their_lender_is_unreachable() {
        let at = |seconds| Time::ZERO + Duration::from_secs(seconds);
        let [lender, worker] = ["B", "w"].map(|id| ServerId::new(id).unwrap());
        let mut loan_table = SlotLoanTable::default();
        loan_table.begin(LoanSide::Borrower, (&lender, "beta"), (&worker, "w"), 2, &mut Outbox::default(), at(0));
        loan_table.set_lender_connected(&lender, false, at(3));
        loan_table.end(LoanSide::Borrower, &lender, &worker, 1, false, at(13));
        loan_table.set_lender_connected(&lender, true, at(20));
        loan_table.end(LoanSide::Borrower, &lender, &worker, 1, true, at(21));
        assert_eq!(loan_table.account.borrowed_from(&lender, at(99)), Duration::from_secs(2 * 3 + 1));
    }
}
