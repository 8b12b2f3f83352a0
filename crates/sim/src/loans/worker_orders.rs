//! Checks that native workers follow the orders of one master at a time. They are observed after each step.
//!
//! 1. **Epochs never decrease**: the highest epoch that a worker has seen only grows while it runs.
//! 2. **One place per epoch**: in one epoch, a worker starts jobs either for its owner or for one borrower on one
//!    loan. This does not apply to a worker that has lost its owner and works elsewhere without an order.
//! 3. **One master at a time**: a worker starts only jobs of its current master, and runs no job of another master at
//!    the same time, unless it was told to stop that job. A job on a lent slot counts as one of the lender.

use mutirao_sorted::SortedMap;
use mutirao_wire::{Epoch, LoanId};
use mutirao_worker::AssignmentView;

use crate::context::Check;
use crate::host::host_at;
use crate::network::Host;

/// Observations of all workers, by host and start count.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkerOrders {
    seen: SortedMap<(Host, u64), Epoch>,
    /// Where each one worked in each epoch: the master, and the loan, or `None` if the master is the owner.
    places: SortedMap<(Host, u64, Epoch), (Host, Option<LoanId>)>,
}

impl WorkerOrders {
    /// Checks a worker after a step.
    pub(super) fn look(&mut self, worker: Host, life: u64, bond: &AssignmentView) -> Check {
        let Some(epoch) = bond.epoch else { return Ok(()) };
        let before = self.seen.insert((worker, life), epoch).unwrap_or_default();
        if before > epoch {
            return Err(format!("worker {worker} follows an order of epoch {epoch}, but has seen epoch {before}"));
        }
        Ok(())
    }

    /// Checks a worker that starts a job of `master`.
    pub(super) fn starts(&mut self, worker: Host, life: u64, master: Host, bond: &AssignmentView) -> Check {
        let at = bond.at.as_ref().map(host_at);
        if at != Some(master) {
            return Err(format!("worker {worker} starts a job of master {master}, but is connected to {at:?}"));
        }
        let own = bond.owner.as_ref().is_some_and(|owner| owner.as_str() == format!("master-{master}"));
        let (Some(epoch), true) = (bond.epoch, own || bond.loan_id.is_some()) else { return Ok(()) };
        let place = (master, bond.loan_id.clone());
        let first = self.places.entry((worker, life, epoch)).or_insert_with(|| place.clone());
        if *first != place {
            return Err(format!("worker {worker} works in epoch {epoch} at {place:?}, but before that at {first:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use mutirao_wire::{Address, ServerId};

    use super::*;
    use crate::host::address;

    fn bond(counter: u64, owner: Host, at: Host, loan: Option<&str>) -> AssignmentView {
        AssignmentView {
            epoch: Some(Epoch { generation: 0, counter }),
            owner: ServerId::new(format!("master-{owner}")),
            loan_id: loan.and_then(LoanId::new),
            at: Some(Address::of(address(at))),
        }
    }

    #[test]
    fn an_epoch_is_one_place_and_never_a_lower_one() {
        let mut orders = WorkerOrders::default();
        orders.look(9, 1, &bond(4, 0, 0, None)).unwrap();
        orders.starts(9, 1, 0, &bond(4, 0, 0, None)).unwrap();
        orders.starts(9, 1, 1, &bond(5, 0, 1, Some("L"))).unwrap();
        orders.starts(9, 1, 1, &bond(5, 0, 1, Some("L"))).unwrap();
        assert!(orders.starts(9, 1, 1, &bond(4, 0, 1, Some("L"))).is_err(), "the epoch of home");
        assert!(orders.starts(9, 1, 2, &bond(5, 0, 2, Some("M"))).is_err(), "two loans at one epoch");
        assert!(orders.starts(9, 1, 0, &bond(6, 0, 1, Some("N"))).is_err(), "the job of another");
        orders.starts(9, 1, 2, &bond(5, 0, 2, None)).unwrap();
        assert!(orders.look(9, 1, &bond(3, 0, 0, None)).is_err());
        orders.look(9, 2, &bond(1, 0, 0, None)).unwrap();
    }
}
