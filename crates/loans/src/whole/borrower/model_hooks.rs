//! Hooks that let the model checker expire any pending deadline at any time. Most return false if the deadline is not
//! set.

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::WorkerBorrower;
use super::workers::{BorrowStage, IncomingLoan};
use crate::whole::views::LoanHistory;

impl WorkerBorrower {
    /// Makes the current request for workers time out.
    pub(crate) fn force_request_timeout(&mut self, now: Time) -> bool {
        self.round.as_mut().is_some_and(|round| round.force_timeout(now))
    }

    /// Makes the wait for promised workers time out.
    pub(crate) fn force_promises(&mut self, now: Time) -> bool {
        self.promises.values_mut().for_each(|promise| promise.until = now);
        !self.promises.is_empty()
    }

    /// Ends the delay between two rounds of requests.
    pub(crate) fn force_round(&mut self, now: Time) {
        self.next_round_at = now;
    }

    /// Makes the renewal of a borrowed worker's loan due.
    pub(crate) fn force_renewal(&mut self, worker: &ServerId, now: Time) -> bool {
        let due = self.workers.get_mut(worker).is_some_and(|borrowed| borrowed.force_renewal(now));
        self.update_deadline(worker);
        due
    }

    /// Expires a borrowed worker's lease if `lease` is true, and otherwise its grace period.
    pub(crate) fn force_end(&mut self, worker: &ServerId, lease: bool, now: Time) -> bool {
        let Some(borrowed) = self.workers.get_mut(worker) else { return false };
        let due = match &mut borrowed.stage {
            BorrowStage::Expired => false,
            _ if lease => borrowed.lease_end.is_some_and(|_| {
                borrowed.lease_end = Some(now);
                true
            }),
            BorrowStage::Leaving { stop: Some(stop), .. } => {
                *stop = now;
                true
            }
            _ => false,
        };
        self.update_deadline(worker);
        due
    }

    /// Expires the idle timeout of a borrowed worker that no waiting job needs.
    pub(crate) fn force_idle_timeout(&mut self, worker: &ServerId, now: Time) -> bool {
        let armed = |borrowed: &&mut IncomingLoan| {
            borrowed.stage == BorrowStage::Active && borrowed.idle_deadline.is_some() && borrowed.keep_until.is_none()
        };
        let due =
            self.workers.get_mut(worker).filter(armed).map(|borrowed| borrowed.idle_deadline = Some(now)).is_some();
        self.update_deadline(worker);
        due
    }

    /// Clears the fields that affect no decision, so that equivalent states compare equal.
    pub(crate) fn clear_history(&mut self) {
        self.history = LoanHistory::default();
        self.last_outcome = String::new();
        self.failed_rounds = 0;
        self.last_loan_number = 0;
    }
}
