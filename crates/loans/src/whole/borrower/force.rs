//! Hooks for the model check, which may let any pending deadline pass at any moment. Most return false if there is no
//! such deadline.

use mutirao_wire::ServerId;
use mutirao_wire::time::Time;

use super::Borrower;
use super::guests::{Stage, Visit};
use crate::whole::show::History;

impl Borrower {
    /// The neighbour that was asked does not answer in time.
    pub(crate) fn force_ask(&mut self, now: Time) -> bool {
        self.round.as_mut().is_some_and(|round| round.force(now))
    }

    /// The promised workers do not arrive in time.
    pub(crate) fn force_promises(&mut self, now: Time) -> bool {
        self.promises.values_mut().for_each(|promise| promise.until = now);
        !self.promises.is_empty()
    }

    /// The pause between two rounds is over.
    pub(crate) fn force_round(&mut self, now: Time) {
        self.again = now;
    }

    /// The renewal of a guest's loan is due.
    pub(crate) fn force_renewal(&mut self, worker: &ServerId, now: Time) -> bool {
        let due = self.guests.get_mut(worker).is_some_and(|visit| visit.force_renewal(now));
        self.settle(worker);
        due
    }

    /// The lease of a guest is over, or else its grace period.
    pub(crate) fn force_end(&mut self, worker: &ServerId, lease: bool, now: Time) -> bool {
        let Some(visit) = self.guests.get_mut(worker) else { return false };
        let due = match &mut visit.stage {
            Stage::Over => false,
            _ if lease => visit.lease.is_some_and(|_| {
                visit.lease = Some(now);
                true
            }),
            Stage::Leaving { stop: Some(stop), .. } => {
                *stop = now;
                true
            }
            _ => false,
        };
        self.settle(worker);
        due
    }

    /// No waiting job has needed this guest for long.
    pub(crate) fn force_spare(&mut self, worker: &ServerId, now: Time) -> bool {
        let armed = |visit: &&mut Visit| visit.stage == Stage::Active && visit.spare.is_some() && visit.stays.is_none();
        let due = self.guests.get_mut(worker).filter(armed).map(|visit| visit.spare = Some(now)).is_some();
        self.settle(worker);
        due
    }

    /// Clears what no decision depends on, so that equal states compare as equal.
    pub(crate) fn forget_past(&mut self) {
        self.over = History::default();
        self.outcome = String::new();
        self.fruitless = 0;
        self.next_guest = 0;
    }
}
