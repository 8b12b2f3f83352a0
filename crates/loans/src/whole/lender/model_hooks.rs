//! Hooks that let the model checker expire any pending deadline at any time. Most return false if the deadline is not
//! set.

use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, ServiceName};

use super::{LendStage, WorkerLender, margin};
use crate::whole::views::LoanHistory;

impl WorkerLender {
    /// Makes a lent worker offer only `service`.
    pub(crate) fn set_only_service(&mut self, worker: &ServerId, service: ServiceName) {
        self.lent.get_mut(worker).expect("it is lent").services = vec![service];
    }

    /// Makes the wait for the group's agreement time out.
    pub(crate) fn force_agreement_timeout(&mut self, now: Time) -> bool {
        self.pending_grants.values_mut().for_each(|grant| grant.until = now);
        !self.pending_grants.is_empty()
    }

    /// Expires the deadline of the loan's current stage: the worker's arrival, the recall's retry, or the worker's
    /// return.
    pub(crate) fn force_stage(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(loan) = self.lent.get_mut(worker) else { return false };
        match &mut loan.stage {
            LendStage::Proposed { .. } | LendStage::Offered | LendStage::Active => return false,
            LendStage::Moving { until: due }
            | LendStage::Recalled { retry_at: due }
            | LendStage::Returning { until: due } => *due = now,
        }
        self.update_deadline(worker);
        true
    }

    /// Expires the lease, including its margin.
    pub(crate) fn force_lease(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(loan) = self.lent.get_mut(worker) else { return false };
        if matches!(loan.stage, LendStage::Proposed { .. }) {
            return false;
        }
        loan.lease_end = now - margin(loan.lease_duration);
        self.update_deadline(worker);
        true
    }

    /// Makes the retry of failed proposals due.
    pub(crate) fn force_proposals(&mut self, now: Time) -> bool {
        self.propose_at = self.propose_at.map(|_| now);
        self.propose_at.is_some()
    }

    /// Clears the fields that affect no decision, so that equivalent states compare equal.
    pub(crate) fn clear_history(&mut self) {
        self.history = LoanHistory::default();
        self.last_request = None;
        self.last_published_refusal = None;
        self.next_grant_id = if self.pending_grants.is_empty() { 0 } else { self.next_grant_id };
    }
}
