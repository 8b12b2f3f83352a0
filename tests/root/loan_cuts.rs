//! Tests a worker loan under network partitions, with each party on its own machine. The borrower is cut off from the
//! lender or the worker, in one or both directions, for less or more than the lease. No job may be lost, the loan must
//! end, and the worker must not be used after the lease expires.

use std::sync::Arc;
use std::time::Duration;

use crate::support::lending::{LoanFixture, LoanStage, ShortTimeouts};
use crate::support::netns::{NetnsMachine, Switch, machines};
use crate::support::wait::watch;

/// A loan whose borrower, lender and worker run on separate machines.
struct NetworkedLoan {
    lab: LoanFixture,
    borrower: Arc<NetnsMachine>,
    owner: Arc<NetnsMachine>,
    worker: Arc<NetnsMachine>,
    _switch: Switch,
}

impl NetworkedLoan {
    /// Sets up a loan in which the worker is running a job for the borrower and the lease has been renewed.
    fn lent(options: &[&str]) -> NetworkedLoan {
        let (switch, all) = machines(3);
        let [borrower, owner, worker] = <[NetnsMachine; 3]>::try_from(all).ok().expect("three").map(Arc::new);
        let hosts = [&borrower, &owner, &worker].map(|machine| Some(Arc::clone(machine)));
        let mut lab = LoanFixture::start_at(hosts, ShortTimeouts::Everything, options);
        lab.reach(LoanStage::Renewing);
        NetworkedLoan { lab, borrower, owner, worker, _switch: switch }
    }
}

/// A direction of traffic between two parties.
#[derive(Clone, Copy)]
enum CutDirection {
    /// From the borrower to the owner.
    BorrowerOwner,
    /// From the owner to the borrower.
    OwnerBorrower,
    WorkerBorrower,
    BorrowerWorker,
}

impl NetworkedLoan {
    /// Drops all packets in these directions.
    fn cut(&mut self, directions: &[CutDirection]) {
        self.lab.is_cut = true;
        for direction in directions {
            let (from, to) = self.ends(*direction);
            to.add_input_rule(&format!("ip saddr {} drop", from.ip));
        }
    }

    /// Lets packets through again in these directions.
    fn heal(&mut self, directions: &[CutDirection]) {
        directions.iter().for_each(|direction| self.ends(*direction).1.heal());
    }

    fn ends(&self, direction: CutDirection) -> (&NetnsMachine, &NetnsMachine) {
        match direction {
            CutDirection::BorrowerOwner => (&self.borrower, &self.owner),
            CutDirection::OwnerBorrower => (&self.owner, &self.borrower),
            CutDirection::WorkerBorrower => (&self.worker, &self.borrower),
            CutDirection::BorrowerWorker => (&self.borrower, &self.worker),
        }
    }
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_cut_between_borrower_and_owner_that_is_longer_than_the_lease_ends_the_loan() {
    let mut loan = NetworkedLoan::lent(&[]);
    loan.cut(&[CutDirection::BorrowerOwner, CutDirection::OwnerBorrower]);
    // The worker can reach both masters. It goes home when the lease is not renewed, and by then the borrower has
    // stopped using it.
    loan.lab.borrower.wait_logged(1, &["LOAN_ENDED", "the lease expired"]);
    loan.lab.wait_home();
    loan.lab.run_lender_job();
    let used = loan.lab.runs("w").len();
    loan.lab.open_all();
    loan.lab.wait_borrower_done();
    let late = loan.lab.runs("w")[used..].iter().filter(|run| run.starts_with("begin")).count();
    assert_eq!(late, 0, "the lease was over: {:?}", loan.lab.runs("w"));
    loan.heal(&[CutDirection::BorrowerOwner, CutDirection::OwnerBorrower]);
    loan.lab.settle();
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_cut_between_borrower_and_owner_that_is_shorter_than_the_lease_has_no_effect() {
    // Data lost in a cut may take twice the cut's length to arrive. The lease and the timeout are longer than that.
    let mut loan = NetworkedLoan::lent(&["--lease", "6", "--timeout", "4"]);
    let renewed = |loan: &NetworkedLoan| loan.lab.owner.logged(&["loan message loans_renew from"]);
    loan.cut(&[CutDirection::BorrowerOwner, CutDirection::OwnerBorrower]);
    watch(Duration::from_millis(1200), || loan.lab.check_invariants());
    loan.heal(&[CutDirection::BorrowerOwner, CutDirection::OwnerBorrower]);
    let before = renewed(&loan);
    loan.lab.owner.wait_logged(before + 2, &["loan message loans_renew from"]);
    assert_eq!(loan.lab.borrower.logged(&["LOAN_ENDED"]) + loan.lab.owner.logged(&["LOAN_ENDED"]), 0);
    assert!(loan.lab.borrower.is_connected("w"), "it has worked on");
    loan.lab.settle();
    let job = format!("begin {}", loan.lab.borrowed_worker_job());
    assert_eq!(loan.lab.runs("w").iter().filter(|run| **run == job).count(), 1, "nothing was begun twice");
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_lender_whose_messages_do_not_reach_the_borrower_gets_its_worker_back() {
    let mut loan = NetworkedLoan::lent(&[]);
    // Renewals reach the lender but their answers are lost, so the lease expires at the borrower first.
    loan.cut(&[CutDirection::OwnerBorrower]);
    loan.lab.borrower.wait_logged(1, &["LOAN_ENDED", "the lease expired"]);
    loan.lab.wait_home();
    loan.lab.open_all();
    loan.lab.wait_borrower_done();
    loan.heal(&[CutDirection::OwnerBorrower]);
    loan.lab.settle();
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_worker_that_is_cut_off_from_its_borrower_goes_home() {
    let mut loan = NetworkedLoan::lent(&[]);
    loan.cut(&[CutDirection::WorkerBorrower, CutDirection::BorrowerWorker]);
    // The borrower keeps renewing the lease until the worker times out there. The worker eventually returns home,
    // exactly once. The borrower is still saturated and may be promised the worker again, but gives that up after 10 s.
    loan.lab.wait_home();
    loan.lab.run_lender_job();
    loan.lab.open_all();
    loan.lab.wait_borrower_done();
    loan.heal(&[CutDirection::WorkerBorrower, CutDirection::BorrowerWorker]);
    loan.lab.settle();
}

#[test]
#[ignore = "needs root, ip and nft: .ci/run cuts"]
fn a_worker_that_does_not_hear_its_borrower_goes_home() {
    let mut loan = NetworkedLoan::lent(&[]);
    loan.cut(&[CutDirection::BorrowerWorker]);
    loan.lab.wait_home();
    loan.lab.open_all();
    loan.lab.wait_borrower_done();
    loan.heal(&[CutDirection::BorrowerWorker]);
    loan.lab.settle();
}
