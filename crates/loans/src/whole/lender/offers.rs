//! Offers workers to borrowers that must confirm each loan, as in generation 2026/2. The node persists these loans and
//! expires the offers, so the group is not involved. Once committed, they are like any other loan to a third-party
//! master.

use mutirao_wire::facts::Facts;
use mutirao_wire::time::Time;
use mutirao_wire::{Epoch, EventKind, LoanId, LoanRequest, NativeLoanRequest, ServerId, ServiceName};

use super::decide::{LendDecision, LendRefusal, count_healthy, decide, why_unlendable};
use super::request::NewLoanTerms;
use super::{LedgerStatus, LendStage, OutgoingLoan, RenewalMode};
use crate::whole::{LendCandidate, LoanNotice, LoanParty, WorkerLoans};

/// A worker that is offered to a borrower.
#[derive(Clone, Debug)]
pub struct WorkerOffer {
    pub loan_id: LoanId,
    /// Whether the worker supports epochs and leases.
    pub native: bool,
    pub service: ServiceName,
    /// How many times the worker has been adopted by another master.
    pub generation: u64,
    pub borrower: LoanParty,
    /// The borrower's name, for display.
    pub name: String,
}

impl WorkerLoans {
    /// Chooses one worker to offer to a borrower, or returns the course protocol's refusal code. `is_busy` is true if
    /// too many local jobs are waiting.
    pub fn choose_worker(
        &mut self,
        (peer, name): (&ServerId, &str),
        service: ServiceName,
        mut candidates: Vec<LendCandidate>,
        is_busy: bool,
        now: Time,
    ) -> Result<ServerId, LendRefusal> {
        candidates.retain(|one| !self.lender.lent.contains_key(&one.worker));
        let services = vec![service];
        let has_idle = candidates.iter().any(|one| why_unlendable(one, &services).is_none());
        let is_kept = count_healthy(&candidates) <= self.ctx.config.keep as usize;
        let native = Some(NativeLoanRequest { services, group: String::new() });
        let master = None;
        let address = None;
        let port = None;
        let dialect = None;
        let request =
            LoanRequest { master, name: None, address, port, load: 0, capacity: 0, needed: 1, dialect, native };
        let competitors = self.lender.competitors(peer, now);
        let mut inputs = self.decision_inputs(peer, name, competitors, now);
        inputs.saturated |= is_busy;
        let (chosen, why) = match decide(&inputs, &request, candidates) {
            LendDecision::Lend { mut chosen, why } => {
                (chosen.pop().map(|one| one.worker).ok_or(LendRefusal::Refused), why)
            }
            LendDecision::Refuse { reason, why, .. } if reason == LendRefusal::Refused || (has_idle && !is_kept) => {
                (Err(reason), why)
            }
            LendDecision::Refuse { why, .. } => {
                (Err(if has_idle { LendRefusal::MinHomeWorkers } else { LendRefusal::NoWorkers }), why)
            }
        };
        let text = format!(
            "{name} asked for a worker: {}, {why}",
            chosen.as_ref().map_or_else(ToString::to_string, |_| "offered".to_owned())
        );
        let kind = if chosen.is_ok() { EventKind::LoanAccepted } else { EventKind::LoanRefused };
        self.ctx.event(kind, None, Some(peer), Facts::lent_to(name).because(&why).with_text(text.clone()));
        self.ctx.record_repeatable(peer.as_str(), text.clone());
        self.lender.last_request = Some((text, now));
        chosen
    }

    /// Reserves a worker until [`WorkerLoans::commit`] or [`WorkerLoans::withdraw_offer`].
    pub fn offer(&mut self, worker: &ServerId, offer: WorkerOffer, now: Time) {
        let WorkerOffer { loan_id, native, service, generation, borrower, name } = offer;
        let reason = format!("offered to {name}, which has not confirmed yet");
        let terms = NewLoanTerms {
            claimed_id: Some(borrower.peer.clone()),
            borrower,
            name,
            renewal: RenewalMode::Unmonitored,
            dialect: None,
        };
        let loan = terms.loan(&self.ctx, Epoch { generation, counter: 0 }, LendStage::Offered, now);
        self.lender.insert_loan(
            worker,
            OutgoingLoan {
                loan_id,
                native,
                services: vec![service],
                ledger_status: LedgerStatus::Unneeded,
                reason,
                ..loan
            },
        );
        self.ctx.out.notice(LoanNotice::Reserve { worker: worker.clone() });
    }

    pub fn withdraw_offer(&mut self, worker: &ServerId, why: &str, now: Time) {
        if self.lender.lent.get(worker).is_some_and(|loan| loan.stage == LendStage::Offered) {
            self.end_loan(worker, EventKind::LoanEnded, why, now);
        }
    }

    /// Starts the loan of an offered worker. For a native worker, this emits the move command. For a third-party
    /// worker, the node must send that command itself.
    pub fn commit(&mut self, worker: &ServerId, now: Time) {
        let Some(loan) = self.begin_offered(worker, now).cloned() else { return };
        let detail = format!("{worker} goes to {} on loan {}", loan.name, loan.loan_id);
        let detail = Facts::lent_to(&loan.name).with_text(detail);
        self.ctx.loan_event(EventKind::WorkerLent, worker, &loan.loan_id, detail);
        match loan.native {
            true => self.ctx.out.notice(LoanNotice::MoveWorker {
                worker: worker.clone(),
                order: loan.move_command(&self.ctx, self.ctx.config.lease),
            }),
            false => self.on_worker_left(worker, now),
        }
    }

    /// Like [`WorkerLoans::commit`], for a worker that left before this master was restarted.
    pub fn resume(&mut self, worker: &ServerId, now: Time) {
        if let Some(loan) = self.begin_offered(worker, now) {
            loan.move_epoch = Epoch::default();
            self.on_worker_left(worker, now);
        }
    }

    fn begin_offered(&mut self, worker: &ServerId, now: Time) -> Option<&mut OutgoingLoan> {
        let loan = self.lender.lent.get_mut(worker).filter(|loan| loan.stage == LendStage::Offered)?;
        let epoch = self.ctx.next_epoch(loan.epoch.generation)?;
        loan.move_epoch = epoch;
        loan.epoch = epoch;
        loan.since = now;
        loan.stage = LendStage::Moving { until: now + self.ctx.config.match_timeout };
        loan.reason = format!("the worker was told to move to {}", loan.name);
        loan.extend_lease(&self.ctx, now);
        self.lender.record_move(worker, epoch, false);
        self.lender.update_deadline(worker);
        self.lender.lent.get_mut(worker)
    }

    /// Whether this offer or loan of a local worker is still open.
    pub fn has_loan(&self, loan_id: &LoanId) -> bool {
        self.lender.by_id.contains_key(loan_id)
    }
}
