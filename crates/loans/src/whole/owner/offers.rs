//! Loans that the borrower must confirm, as in generation 2026/2. The node stores them and keeps the time of an offer,
//! so the group is not asked. After the commit they are like any other loan to a stranger.

use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, EventKind, LoanId, LoanRequest, NativeLoanRequest, ServerId, ServiceName};

use super::decide::{Verdict, decide, obstacle, well};
use super::request::Terms;
use super::{Lent, Record, Renewal, Stage};
use crate::whole::{Candidate, Loans, Notice, Party};

/// A worker that is offered to a borrower.
#[derive(Clone, Debug)]
pub struct Offer {
    pub loan_id: LoanId,
    /// The worker knows epochs and leases.
    pub native: bool,
    pub service: ServiceName,
    /// How often the worker was adopted.
    pub generation: u64,
    pub borrower: Party,
    /// The borrower's name, for display.
    pub name: String,
}

impl Loans {
    /// Chooses one worker for the borrower with this id and name, or gives the course's reason for a refusal.
    /// `is_busy`: too many jobs wait here.
    pub fn choose(
        &mut self,
        (peer, name): (&ServerId, &str),
        service: ServiceName,
        mut candidates: Vec<Candidate>,
        is_busy: bool,
        now: Time,
    ) -> Result<ServerId, &'static str> {
        candidates.retain(|one| !self.owner.lent.contains_key(&one.worker));
        let services = vec![service];
        let has_idle = candidates.iter().any(|one| obstacle(one, &services).is_none());
        let is_kept = well(&candidates) <= self.ctx.config.keep as usize;
        let native = Some(NativeLoanRequest { services, group: String::new() });
        let master = None;
        let address = None;
        let port = None;
        let dialect = None;
        let request =
            LoanRequest { master, name: None, address, port, load: 0, capacity: 0, needed: 1, dialect, native };
        let rivals = self.owner.rivals(peer, now);
        let mut facts = self.facts(peer, name, rivals, now);
        facts.saturated |= is_busy;
        let (chosen, why) = match decide(&facts, &request, candidates) {
            Verdict::Lend { mut chosen, why } => (chosen.pop().map(|one| one.worker).ok_or("refused"), why),
            Verdict::Refuse { reason, why, .. } if reason == "refused" || (has_idle && !is_kept) => (Err(reason), why),
            Verdict::Refuse { why, .. } => {
                (Err(if has_idle { "min_home_workers" } else { "no_workers_available" }), why)
            }
        };
        let text = format!("{name} asked for a worker: {}, {why}", chosen.as_ref().err().unwrap_or(&"offered"));
        let kind = if chosen.is_ok() { EventKind::LoanAccepted } else { EventKind::LoanRefused };
        self.ctx.event(kind, None, Some(peer), text.clone());
        self.ctx.record_repeatable(peer.as_str(), text.clone());
        self.owner.last_asked = Some((text, now));
        chosen
    }

    /// Reserves a worker until [`Loans::commit`] or [`Loans::withdraw_offer`].
    pub fn offer(&mut self, worker: &ServerId, offer: Offer, now: Time) {
        let Offer { loan_id, native, service, generation, borrower, name } = offer;
        let reason = format!("it is offered to {name}, which has not confirmed yet");
        let terms =
            Terms { said: Some(borrower.peer.clone()), borrower, name, renewal: Renewal::Unheard, dialect: None };
        let loan = terms.loan(&self.ctx, Epoch { generation, counter: 0 }, Stage::Offered, now);
        self.owner
            .begin(worker, Lent { loan_id, native, services: vec![service], record: Record::Unneeded, reason, ..loan });
        self.ctx.out.notice(Notice::Reserve { worker: worker.clone() });
    }

    pub fn withdraw_offer(&mut self, worker: &ServerId, why: &str, now: Time) {
        if self.owner.lent.get(worker).is_some_and(|loan| loan.stage == Stage::Offered) {
            self.end(worker, EventKind::LoanEnded, why, now);
        }
    }

    /// Begins the loan of an offered worker. A native one gets its order from here, any other from the node.
    pub fn commit(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.begin_offered(worker, now).cloned() else { return };
        let detail = format!("{worker} goes to {} on loan {}", loan.name, loan.loan_id);
        self.ctx.loan_event(EventKind::WorkerLent, worker, &loan.loan_id, detail);
        match loan.native {
            true => self
                .ctx
                .out
                .notice(Notice::Order { worker: worker.clone(), order: loan.order(&self.ctx, self.ctx.config.lease) }),
            false => self.left(worker, now),
        }
    }

    /// Like [`Loans::commit`], for a worker that left before this master was restarted.
    pub fn resume(&mut self, worker: &ServerId, now: Time) {
        if let Some(loan) = self.begin_offered(worker, now) {
            loan.ordered = Epoch::default();
            self.left(worker, now);
        }
    }

    fn begin_offered(&mut self, worker: &ServerId, now: Time) -> Option<&mut Lent> {
        let loan = self.owner.lent.get_mut(worker).filter(|loan| loan.stage == Stage::Offered)?;
        let epoch = self.ctx.epoch(loan.epoch.generation)?;
        loan.ordered = epoch;
        loan.epoch = epoch;
        loan.since = now;
        loan.stage = Stage::Moving { until: now + self.ctx.config.match_timeout };
        loan.reason = format!("it was ordered to go to {}", loan.name);
        loan.goes_on(&self.ctx, now);
        self.owner.note_order(worker, epoch, false);
        self.owner.settle(worker);
        self.owner.lent.get_mut(worker)
    }

    /// Whether this offer or loan of an own worker has not ended.
    pub fn has_loan(&self, loan_id: &LoanId) -> bool {
        self.owner.by_id.contains_key(loan_id)
    }
}
