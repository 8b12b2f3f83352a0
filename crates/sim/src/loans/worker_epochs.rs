//! Checks that native workers serve one master at a time. They are observed after each step.
//!
//! An *epoch* is the version number of a command that moves a worker to another master.
//!
//! 1. **Epochs never decrease**: the highest epoch that a worker has seen only grows while it runs.
//! 2. **One master per epoch**: in one epoch, a worker starts jobs either for its home master or for one borrower on
//!    one loan. This does not apply to a worker that has lost its home master and has moved on its own.
//! 3. **One master at a time**: a worker only starts jobs from its current master. It never runs another master's job
//!    at the same time, unless that job is being stopped. A job on a lent slot counts as the lender's.

use std::collections::BTreeMap;

use mutirao_wire::{Epoch, LoanId};
use mutirao_worker::OwnershipView;

use crate::context::InvariantResult;
use crate::host::host_at;
use crate::network::HostId;

/// Tracks the epochs and assignments of all workers, keyed by host and incarnation.
#[derive(Clone, Debug, Default)]
pub(super) struct WorkerEpochChecker {
    seen: BTreeMap<(HostId, u64), Epoch>,
    /// Where each worker worked in each epoch: the master and the loan. The loan is `None` at the home master.
    assignments: BTreeMap<(HostId, u64, Epoch), (HostId, Option<LoanId>)>,
}

impl WorkerEpochChecker {
    /// Checks that a worker's epoch has not decreased.
    pub(super) fn check_epoch(
        &mut self,
        worker: HostId,
        incarnation: u64,
        assignment: &OwnershipView,
    ) -> InvariantResult {
        let Some(epoch) = assignment.epoch else { return Ok(()) };
        let before = self.seen.insert((worker, incarnation), epoch).unwrap_or_default();
        if before > epoch {
            return Err(format!("worker {worker} follows an order of epoch {epoch}, but has seen epoch {before}"));
        }
        Ok(())
    }

    /// Checks that a worker is allowed to start a job from `master`.
    pub(super) fn check_start(
        &mut self,
        worker: HostId,
        incarnation: u64,
        master: HostId,
        assignment: &OwnershipView,
    ) -> InvariantResult {
        let at = assignment.at.as_ref().map(host_at);
        if at != Some(master) {
            return Err(format!("worker {worker} starts a job of master {master}, but is connected to {at:?}"));
        }
        let own = assignment.owner.as_ref().is_some_and(|owner| owner.as_str() == format!("master-{master}"));
        let (Some(epoch), true) = (assignment.epoch, own || assignment.loan_id.is_some()) else { return Ok(()) };
        let place = (master, assignment.loan_id.clone());
        let first = self.assignments.entry((worker, incarnation, epoch)).or_insert_with(|| place.clone());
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

    fn assignment(counter: u64, owner: HostId, at: HostId, loan: Option<&str>) -> OwnershipView {
        OwnershipView {
            epoch: Some(Epoch { generation: 0, counter }),
            owner: ServerId::new(format!("master-{owner}")),
            loan_id: loan.and_then(LoanId::new),
            at: Some(Address::of(address(at))),
        }
    }

    #[test]
    fn an_epoch_has_one_master_and_never_decreases() {
        let mut orders = WorkerEpochChecker::default();
        orders.check_epoch(9, 1, &assignment(4, 0, 0, None)).unwrap();
        orders.check_start(9, 1, 0, &assignment(4, 0, 0, None)).unwrap();
        orders.check_start(9, 1, 1, &assignment(5, 0, 1, Some("L"))).unwrap();
        orders.check_start(9, 1, 1, &assignment(5, 0, 1, Some("L"))).unwrap();
        assert!(orders.check_start(9, 1, 1, &assignment(4, 0, 1, Some("L"))).is_err(), "the epoch of home");
        assert!(orders.check_start(9, 1, 2, &assignment(5, 0, 2, Some("M"))).is_err(), "two loans at one epoch");
        assert!(orders.check_start(9, 1, 0, &assignment(6, 0, 1, Some("N"))).is_err(), "the job of another");
        orders.check_start(9, 1, 2, &assignment(5, 0, 2, None)).unwrap();
        assert!(orders.check_epoch(9, 1, &assignment(3, 0, 0, None)).is_err());
        orders.check_epoch(9, 2, &assignment(1, 0, 0, None)).unwrap();
    }
}
