//! Hooks for the model check, which may let any pending deadline pass at any moment. Most return false if there is no
//! such deadline.

use mutirao_wire::time::Time;
use mutirao_wire::{ServerId, ServiceName};

use super::{Owner, Stage, margin};
use crate::whole::show::History;

impl Owner {
    /// This lent worker runs only this service.
    pub(crate) fn runs_only(&mut self, worker: &ServerId, service: ServiceName) {
        self.lent.get_mut(worker).expect("it is lent").services = vec![service];
    }

    /// The group does not agree in time.
    pub(crate) fn force_deal(&mut self, now: Time) -> bool {
        self.deals.values_mut().for_each(|deal| deal.until = now);
        !self.deals.is_empty()
    }

    /// The deadline of the loan's stage passes: the worker did not arrive, the recall must be repeated, or the worker
    /// did not return.
    pub(crate) fn force_stage(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(loan) = self.lent.get_mut(worker) else { return false };
        match &mut loan.stage {
            Stage::Proposed { .. } | Stage::Offered | Stage::Active => return false,
            Stage::Moving { until: due } | Stage::Recalled { again: due } | Stage::Returning { until: due } => {
                *due = now
            }
        }
        self.settle(worker);
        true
    }

    /// The lease ends, with its margin.
    pub(crate) fn force_lease(&mut self, worker: &ServerId, now: Time) -> bool {
        let Some(loan) = self.lent.get_mut(worker) else { return false };
        if matches!(loan.stage, Stage::Proposed { .. }) {
            return false;
        }
        loan.lease = now - margin(loan.term);
        self.settle(worker);
        true
    }

    /// Failed proposals may be repeated.
    pub(crate) fn force_proposals(&mut self, now: Time) -> bool {
        self.propose_at = self.propose_at.map(|_| now);
        self.propose_at.is_some()
    }

    /// Clears what no decision depends on, so that equal states compare as equal.
    pub(crate) fn forget_past(&mut self) {
        self.over = History::default();
        self.last_asked = None;
        self.last_told = None;
        self.next_deal = if self.deals.is_empty() { 0 } else { self.next_deal };
    }
}
