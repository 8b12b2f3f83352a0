//! The owner's side: workers of this master that are lent to others.
//!
//! ```text
//!   Proposed ── agreed, or 1 s ──> Moving ── RENEW, or it has left ──> Active ──> Recalled, Returning
//!      │ asker gone, saturated       │ match time-out: TakeBack           │ lease, TIMEOUT      │
//!      └────────────────────────────>┴──────────── over <────────────────┴── home <───────────┘
//! ```
//!
//! A worker has at most one loan at a time. Every change of a loan must end with [`Owner::settle`].

mod decide;
mod fairness;
#[cfg(test)]
mod force;
mod lifecycle;
mod offers;
mod recall;
mod record;
mod request;
mod views;

use std::net::IpAddr;
use std::time::Duration;

pub(crate) use decide::{Borrows, obstacle, well};
use fairness::WaitingBorrower;
use lifecycle::PendingRelease;
use mutirao_sorted::{SortedMap, SortedSet};
use mutirao_state_machine::LinkId;
use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, EventKind, LoanForm, LoanId, RequestId, ServerId, ServiceName};
pub use offers::Offer;
use record::Proposed;
use request::Deal;

use super::agenda::{Agenda, keys_where};
use super::context::span;
use super::show::History;
use super::{Loans, MAX_COOLING, MAX_LOANS, MAX_UNRECORDED, Notice, Party, Proposal, Token, longest_stay};

/// The shortest time that a loan lasts after a stranger's heartbeat. Strangers send one about every ten seconds.
const HEARD_WITHIN: Duration = Duration::from_secs(30);

/// The loan of a worker that is reserved, on its way, or at the borrower.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Lent {
    loan_id: LoanId,
    /// The worker knows epochs and leases.
    native: bool,
    /// The services that the worker offers.
    services: Vec<ServiceName>,
    /// The borrower's id, as it names itself.
    said: Option<ServerId>,
    borrower: Party,
    /// The host from which the borrower has asked. It may differ from the one in its address.
    asked_from: Option<IpAddr>,
    /// The borrower's name, for display.
    name: String,
    /// The form of the borrower's request. A foreign worker gets its order in the same form.
    dialect: Option<LoanForm>,
    /// The epoch of the order to go to the borrower.
    ordered: Epoch,
    /// The epoch of the last order about the worker: `ordered`, or that of the recall.
    epoch: Epoch,
    since: Time,
    stage: Stage,
    /// The end of the lease, as counted here. The margin comes on top.
    lease: Time,
    /// The length of the lease when it was given. The margin is a fraction of it.
    term: Duration,
    renewal: Renewal,
    /// The worker has not left yet.
    here: bool,
    record: Record,
    /// The group may have recorded the loan, but has not confirmed it.
    unsure: bool,
    /// Since when it is unclear whether the foreign worker has read its order.
    unread: Option<Time>,
    /// When the worker left.
    went: Option<Time>,
    /// How often the foreign worker was ordered to go.
    told: u32,
    /// The loan is from before the last start, and known only from the ledger.
    remembered: bool,
    /// Why the loan is in its stage, as one sentence.
    reason: String,
}

/// The stage of a loan.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Stage {
    /// The group is asked to agree, and the borrower has no answer yet.
    Proposed { deal: u64 },
    /// The borrower has an offer that it must confirm.
    Offered,
    /// The worker was ordered to go, and must arrive at the borrower before `until`.
    Moving { until: Time },
    /// The worker is at the borrower.
    Active,
    /// The worker was recalled. The recall is repeated at `again`.
    Recalled { again: Time },
    /// The borrower says that it has sent the worker home. It must arrive before `until`.
    Returning { until: Time },
}

/// What renews a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Renewal {
    /// `RENEW` from a native borrower.
    Lease,
    /// Heartbeats from a stranger.
    Heartbeats,
    /// Nothing: the borrower is never heard, and the loan is open-ended.
    Unheard,
}

/// Whether the group has recorded a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Record {
    /// The group is asked to agree.
    Asked,
    /// The group has agreed.
    Agreed,
    /// The group has not agreed, and will be asked again.
    Due,
    /// The node stores this loan itself.
    Unneeded,
}

/// The last order about a worker that was lent since the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct LastOrder {
    epoch: Epoch,
    /// The order was to stay at home, or the worker was welcomed there.
    home: bool,
}

/// The form in which a foreign worker is ordered to go, as learned from its last loans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct OrderForm {
    form: LoanForm,
    /// The worker has obeyed this form. If false, this form is the next one to try.
    known: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Default)]
pub(super) struct Owner {
    lent: SortedMap<ServerId, Lent>,
    by_id: SortedMap<LoanId, ServerId>,
    by_borrower: SortedMap<ServerId, SortedSet<ServerId>>,
    agenda: Agenda,
    /// The last order about each worker that was lent since the start.
    last_orders: SortedMap<ServerId, LastOrder>,
    /// The forms of order for foreign workers that were lent since the start, at most [`MAX_LOANS`].
    order_forms: SortedMap<ServerId, OrderForm>,
    deals: SortedMap<u64, Deal>,
    next_deal: u64,
    /// Recalls that wait for an answer.
    recalls: SortedMap<Token, (ServerId, RequestId)>,
    cooling: SortedMap<ServerId, Time>,
    /// Borrowers that wait for a free worker.
    waiting_borrowers: SortedMap<ServerId, WaitingBorrower>,
    /// `COMMAND_RELEASE`s whose workers have not all come home.
    releases: SortedMap<LinkId, PendingRelease>,
    proposed: SortedMap<Proposal, Proposed>,
    /// Workers whose loans the group has not agreed on yet.
    lends_due: SortedSet<ServerId>,
    /// Ended loans that the group has not recorded yet, with their reasons.
    ends_due: SortedMap<LoanId, String>,
    /// When to repeat these proposals. `None`: there are none.
    propose_at: Option<Time>,
    pub(super) over: History,
    /// The result of the last request, and its time.
    last_asked: Option<(String, Time)>,
    /// The last refusal that was published, and its time.
    last_told: Option<(String, Time)>,
}

impl Owner {
    pub(super) fn deadline(&self) -> Option<Time> {
        let deals = self.deals.values().map(|deal| deal.until).min();
        let releases = self.releases.values().filter_map(PendingRelease::due).min();
        [self.agenda.first(), deals, releases, self.propose_at].into_iter().flatten().min()
    }

    /// Moves the deadlines after a pause of the process: messages that arrived meanwhile are still in a buffer and must
    /// be read first.
    pub(super) fn excuse(&mut self, lost: Duration) {
        let longer = |time: &mut Time| *time = *time + lost;
        self.deals.values_mut().for_each(|deal| longer(&mut deal.until));
        self.propose_at.as_mut().into_iter().for_each(longer);
        self.excuse_waiting(lost);
        for (worker, loan) in &mut self.lent {
            longer(&mut loan.lease);
            match &mut loan.stage {
                Stage::Proposed { .. } | Stage::Offered | Stage::Active => {}
                Stage::Moving { until: due } | Stage::Recalled { again: due } | Stage::Returning { until: due } => {
                    longer(due);
                }
            }
            self.agenda.set(worker, loan.due());
        }
    }

    /// The rest of this borrower's cool-down.
    fn cooling(&self, borrower: &ServerId, now: Time) -> Option<Duration> {
        let until = *self.cooling.get(borrower)?;
        (until > now).then(|| until.since(now))
    }

    fn begin(&mut self, worker: &ServerId, loan: Lent) {
        self.by_id.insert(loan.loan_id.clone(), worker.clone());
        self.by_borrower.entry(loan.borrower.peer.clone()).or_default().insert(worker.clone());
        self.lent.insert(worker.clone(), loan);
    }

    /// Updates the next deadline of a loan.
    fn settle(&mut self, worker: &ServerId) {
        let due = self.lent.get(worker).and_then(|loan| loan.due());
        self.agenda.set(worker, due);
    }

    /// Remembers the last order about a worker.
    fn note_order(&mut self, worker: &ServerId, epoch: Epoch, home: bool) {
        if self.last_orders.len() >= MAX_LOANS && !self.last_orders.contains_key(worker) {
            // A worker at home can be forgotten: it gets a new epoch when it registers again.
            let settled = self.last_orders.iter().find(|(_, last)| last.home).map(|(who, _)| who.clone());
            if let Some(settled) = settled.or_else(|| self.last_orders.keys().next().cloned()) {
                self.last_orders.remove(&settled);
            }
        }
        self.last_orders.insert(worker.clone(), LastOrder { epoch, home });
    }

    /// Panics if the tables contradict each other.
    pub(super) fn check_invariants(&self) {
        self.agenda.check_invariants();
        assert!(self.lent.len() <= MAX_LOANS);
        assert_eq!(self.by_id.len(), self.lent.len());
        assert_eq!(self.by_borrower.values().map(SortedSet::len).sum::<usize>(), self.lent.len());
        for (worker, loan) in &self.lent {
            assert_eq!(self.by_id.get(&loan.loan_id), Some(worker));
            assert!(self.by_borrower[&loan.borrower.peer].contains(worker));
            match loan.stage {
                Stage::Proposed { deal } => {
                    let offered = self.deals[&deal].offers.iter().any(|offer| offer.worker == *worker);
                    assert!(offered, "the request would never be answered");
                    assert_eq!(self.agenda.of(worker), None);
                }
                Stage::Offered => {}
                _ => {
                    assert!(self.agenda.of(worker).is_some(), "the loan would never end: {loan:?}");
                    assert!(self.last_orders.get(worker).is_some_and(|last| last.epoch == loan.epoch));
                    assert!(!self.last_orders[worker].home);
                }
            }
            assert_eq!(self.lends_due.contains(worker), loan.record == Record::Due);
        }
        for (deal, entry) in &self.deals {
            let of_it = |worker| matches!(self.lent.get(worker), Some(Lent { stage: Stage::Proposed { deal: at }, .. }) if at == deal);
            assert!(!entry.offers.is_empty() && entry.offers.iter().map(|offer| &offer.worker).all(of_it));
        }
        assert!(self.recalls.values().all(|(worker, _)| self.lent.contains_key(worker)));
        assert!(self.releases.values().all(|pending| !pending.is_over()));
        assert!(self.releases.values().flat_map(|pending| &pending.waits).all(|worker| self.lent.contains_key(worker)));
        assert!(self.cooling.len() <= MAX_COOLING && self.last_orders.len() <= MAX_LOANS);
        assert!(self.ends_due.len() <= MAX_UNRECORDED);
        self.check_waiting();
        self.over.check_invariants();
        let due = !self.lends_due.is_empty() || !self.ends_due.is_empty();
        assert!(!due || self.propose_at.is_some(), "due proposals have a time");
    }
}

impl Loans {
    pub(super) fn tick_owner(&mut self, now: Time) {
        for deal in keys_where(&self.owner.deals, |deal| deal.until <= now) {
            self.conclude(deal, now);
        }
        for worker in self.owner.agenda.due(now) {
            self.loan_due(&worker, now);
        }
        self.report_releases(now);
        self.propose_due(now);
    }

    fn cool(&mut self, borrower: &ServerId, now: Time) {
        if self.ctx.config.cooldown.is_zero() {
            return;
        }
        if self.owner.cooling.len() >= MAX_COOLING && !self.owner.cooling.contains_key(borrower) {
            self.owner.cooling.retain(|_, until| *until > now);
        }
        if self.owner.cooling.len() >= MAX_COOLING
            && let Some(first) = self.owner.cooling.iter().min_by_key(|(_, until)| **until).map(|(who, _)| who.clone())
        {
            self.owner.cooling.remove(&first);
        }
        self.owner.cooling.insert(borrower.clone(), now + self.ctx.config.cooldown);
    }

    /// Ends a loan at once, whatever the other masters think of it. `kind`: the event that is published.
    fn end(&mut self, worker: &ServerId, kind: EventKind, reason: &str, now: Time) {
        self.learn_form(worker, now);
        let Some(loan) = self.owner.lent.remove(worker) else { return };
        self.owner.by_id.remove(&loan.loan_id);
        let borrower = &loan.borrower.peer;
        if let Some(workers) = self.owner.by_borrower.get_mut(borrower) {
            workers.remove(worker);
            if workers.is_empty() {
                self.owner.by_borrower.remove(borrower);
            }
        }
        self.owner.agenda.set(worker, None);
        self.owner.lends_due.remove(worker);
        self.drop_recalls(worker);
        // A borrower that was never sent the worker needs no cool-down.
        if !matches!(loan.stage, Stage::Proposed { .. } | Stage::Offered) {
            self.cool(borrower, now);
        }
        if loan.record == Record::Agreed || loan.unsure {
            self.record_end(loan.loan_id.clone(), reason.to_owned());
        }
        let age = now.since(loan.since);
        let detail = format!("{}: loan {} to {}: {reason}, after {}", worker, loan.loan_id, loan.name, span(age));
        self.ctx
            .record_decision(worker.as_str(), format!("the loan {} to {} is over: {reason}", loan.loan_id, loan.name));
        self.ctx.loan_event(kind, worker, &loan.loan_id, detail);
        self.owner.over.add(loan.view(worker, now), reason, now);
        self.given_back(worker, kind == EventKind::WorkerReturned, now);
    }

    /// Does what is due for a loan.
    fn loan_due(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.owner.lent.get(worker) else { return };
        let over = loan.lease + margin(loan.term) <= now;
        match loan.stage {
            Stage::Proposed { .. } => {}
            Stage::Moving { until } if over || until <= now => {
                let reason = match until <= now {
                    true => {
                        format!("it did not arrive at {} within {}", loan.name, span(self.ctx.config.match_timeout))
                    }
                    false => format!("it did not arrive at {} before its lease ran out", loan.name),
                };
                self.take_back(worker, &reason, now);
            }
            Stage::Returning { until } if over || until <= now => {
                let reason = match loan.remembered {
                    true => "this master was restarted, and the worker has not come home in time".to_owned(),
                    false => format!("{}, and it has not come home", loan.reason),
                };
                self.end(worker, EventKind::LoanEnded, &reason, now);
            }
            Stage::Active | Stage::Recalled { .. } if over => {
                let reason = match loan.renewal {
                    Renewal::Lease => format!("its lease ran out without a renewal by {}", loan.name),
                    Renewal::Heartbeats if loan.native && loan.since + longest_stay(self.ctx.config.lease) <= now => {
                        format!("it did not come back from {} after its longest stay", loan.name)
                    }
                    Renewal::Heartbeats => format!("{} sends no heartbeats any more", loan.name),
                    Renewal::Unheard => format!("{} has never sent a heartbeat", loan.name),
                };
                self.end(worker, EventKind::LoanEnded, &reason, now);
            }
            Stage::Recalled { again } if again <= now => self.say_recall(worker, now),
            _ => {}
        }
        self.owner.settle(worker);
    }

    /// Cancels the order about a worker with a higher epoch. The worker stays, or is home when it returns.
    fn take_back(&mut self, worker: &ServerId, reason: &str, now: Time) {
        let Some(loan) = self.owner.lent.get(worker) else { return };
        let generation = loan.epoch.generation;
        let here = loan.here;
        // If no higher epoch is left, the order stays valid, and only the worker's return ends it.
        if let Some(epoch) = self.ctx.epoch(generation) {
            self.owner.note_order(worker, epoch, true);
            self.ctx.out.notice(Notice::TakeBack { worker: worker.clone(), epoch, reason: reason.to_owned() });
        }
        let kind = if here { EventKind::WorkerReturned } else { EventKind::LoanEnded };
        self.end(worker, kind, reason, now);
    }
}

/// How much longer than a lease an owner waits for its worker: a twentieth, because clocks run at different speeds.
fn margin(lease: Duration) -> Duration {
    lease / 20
}

impl Lent {
    /// Whether the worker was ordered to go, and is neither recalled nor given back.
    fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Moving { .. } | Stage::Active)
    }

    /// When the next action for this loan is due.
    fn due(&self) -> Option<Time> {
        let over = self.lease + margin(self.term);
        match self.stage {
            Stage::Proposed { .. } | Stage::Offered => None,
            Stage::Active => Some(over),
            Stage::Moving { until } | Stage::Returning { until } => Some(until.min(over)),
            Stage::Recalled { again } => Some(again.min(over)),
        }
    }
}
