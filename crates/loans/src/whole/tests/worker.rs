//! Checks that the real worker obeys the same move commands as the simplified worker in the model check.

use mutirao_state_machine::{Effect, Output, StateMachine, WorkerConfig};
use mutirao_wire::{MoveKind, NativeMove, Terms, WorkerWelcome};
use mutirao_worker::WorkerMachine;
use proptest::prelude::*;

use super::*;
use crate::whole::model::{A, B, LoanModelWorker as Checked, ModelMoveOrder};

/// A message to the worker from the master that it is connected to.
#[derive(Clone, Debug)]
enum WorkerTestStep {
    /// A legitimate command: from the home master to leave or stay, or from the borrower to return.
    Order { away: bool, epoch: Epoch, loan: Option<u8> },
    /// A command from the borrower that only the lender may issue.
    Forged { epoch: Epoch, loan: Option<u8>, target: bool },
    /// The master's answer to the worker's registration. A borrower may put false terms in it. If `claims` is set, it
    /// names itself as the worker's owner.
    Welcome { epoch: Epoch, loan: Option<u8>, lease: bool, claims: bool },
}

fn epochs() -> impl Strategy<Value = Epoch> {
    // Favour low epochs, so that most commands have an effect.
    prop_oneof![8 => (0_u64..1, 0_u64..12), 1 => (0_u64..3, 0_u64..12), 1 => (0_u64..1, (1_u64 << 53) - 2..1 << 53)]
        .prop_map(|(generation, counter)| Epoch { generation, counter })
}

fn step() -> impl Strategy<Value = WorkerTestStep> {
    let loan = || prop_oneof![1 => Just(None), 6 => (0_u8..2).prop_map(Some)];
    prop_oneof![
        6 => (any::<bool>(), epochs(), loan()).prop_map(|(away, epoch, loan)| WorkerTestStep::Order { away, epoch, loan }),
        1 => (epochs(), loan(), any::<bool>()).prop_map(|(epoch, loan, target)| WorkerTestStep::Forged { epoch, loan, target }),
        2 => (epochs(), loan(), any::<bool>(), any::<bool>())
            .prop_map(|(epoch, loan, lease, claims)| WorkerTestStep::Welcome { epoch, loan, lease, claims }),
    ]
}

fn master(at: usize) -> LocalMasterInfo {
    if at == A { identity("A", 9101) } else { identity("B", 9102) }
}

fn loan_of(loan: Option<u8>) -> Option<LoanId> {
    loan.and_then(|loan| LoanId::new(format!("B-{loan}")))
}

/// The real worker, with one session at a time.
struct RealWorker {
    worker: WorkerMachine,
    link: LinkId,
}

impl RealWorker {
    fn new() -> RealWorker {
        let config = WorkerConfig { masters: vec![master(B).address], slots: 1, grace: seconds(1) };
        let second = seconds(1);
        let id = id("w");
        let mut worker = WorkerMachine::new(config, id, "w".to_owned(), second, seconds(3600), 1, at(0));
        worker.tick(at(0));
        let mut real = RealWorker { worker, link: LinkId(0) };
        real.arrives(B, Epoch::default());
        real
    }

    /// Where the worker is connecting to, if anywhere.
    fn connect_target(&mut self) -> Option<usize> {
        let mut connect_target = None;
        while let Some(effect) = self.worker.poll_effect() {
            if let Effect::Output(Output::Open { link, address, .. }) = effect {
                self.link = link;
                connect_target = Some(if address == master(A).address { A } else { B });
                assert_eq!(address, master(connect_target.unwrap()).address);
            }
        }
        self.worker.check_invariants();
        connect_target
    }

    fn deliver(&mut self, body: Body) {
        assert!(self.worker.on_message(self.link, None, body, at(0)));
    }

    fn welcome(&mut self, by: usize, terms: Terms) {
        let LocalMasterInfo { server_id, name, .. } = master(by);
        let terms = Some(Box::new(terms));
        let timeout = seconds(3600);
        let failover = Vec::new();
        let drop = Vec::new();
        self.deliver(Body::WorkerWelcome(Box::new(WorkerWelcome {
            protocol: mutirao_wire::Protocol::OWN,
            server_id,
            name,
            timeout,
            failover,
            drop,
            open: None,
            terms,
        })));
    }

    /// Completes the worker's connection to the master, and sends it a valid welcome.
    fn arrives(&mut self, at_master: usize, epoch: Epoch) {
        assert_eq!(self.connect_target(), Some(at_master));
        self.worker.on_opened(self.link, at(0));
        let view = self.worker.ownership_view();
        let terms = |epoch, loan_id: Option<LoanId>| {
            let lease = loan_id.as_ref().map(|_| seconds(3600));
            Terms { owner: master(B).server_id, owner_address: None, epoch, loan_id, lease }
        };
        let loan = if at_master == A { Some(LoanId::new("B-0").unwrap()) } else { None };
        self.welcome(at_master, terms(if at_master == A { view.epoch.unwrap() } else { epoch }, loan));
        assert_eq!(self.connect_target(), None);
    }

    fn order(&mut self, kind: MoveKind, target: Option<usize>, epoch: Epoch, loan_id: Option<LoanId>) {
        let native = NativeMove {
            owner: master(B).server_id,
            epoch,
            loan_id,
            lease: Some(seconds(3600)),
            stay: None,
            grace: None,
        };
        let (target_id, target) = match target {
            Some(to) => (master(to).server_id, Some(master(to).address)),
            None => (master(B).server_id, None),
        };
        let target_id = Some(target_id);
        let native = Some(native);
        let order = WorkerMove { kind, target, target_id, target_name: None, native, dialect: None, registers: false };
        self.deliver(Body::Move(Box::new(order)));
    }
}

/// Compares the two workers after a step.
fn assert_same_state(real: &RealWorker, model: &Checked) -> Result<(), TestCaseError> {
    let view = real.worker.ownership_view();
    let at_master = model.at.unwrap();
    prop_assert_eq!(view.epoch.unwrap_or_default(), model.seen.unwrap_or_default());
    prop_assert_eq!(view.at, Some(master(at_master).address));
    prop_assert_eq!(view.owner, Some(master(B).server_id));
    prop_assert_eq!(&view.loan_id, &model.loan_id);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    #[ignore = "slow: .ci/run models"]
    fn the_model_worker_and_the_real_one_obey_the_same_orders(steps in proptest::collection::vec(step(), 1..40)) {
        let mut real = RealWorker::new();
        let mut model = Checked::new();
        model.seen = Some(Epoch::default());
        for step in steps {
            let here = model.at.unwrap();
            match step {
                WorkerTestStep::Order { away, epoch, loan } => {
                    let from_borrower = here == A;
                    // A command to leave names a loan, but a command to stay does not.
                    let loan_id = if from_borrower { loan_of(loan) } else { loan_of(away.then(|| loan.unwrap_or(0))) };
                    let order = ModelMoveOrder { away: away && !from_borrower, epoch, loan_id: loan_id.clone(), from_borrower };
                    let obeyed = model.on_order(&order);
                    match (from_borrower, away) {
                        (true, _) => real.order(MoveKind::Return, Some(B), epoch, loan_id),
                        (false, true) => real.order(MoveKind::Redirect, Some(A), epoch, loan_id),
                        (false, false) => real.order(MoveKind::Redirect, None, epoch, None),
                    }
                    prop_assert!(obeyed || model.target.is_none());
                    if let Some(to) = model.target.take() {
                        // If the worker goes home, its master answers the registration with a higher epoch.
                        let seen = model.seen.unwrap();
                        let home = Epoch { counter: seen.counter + 1, ..seen };
                        model.at = Some(to);
                        if to == B {
                            model.seen = Some(home);
                            model.loan_id = None;
                        }
                        real.arrives(to, home);
                    } else {
                        prop_assert_eq!(real.connect_target(), None, "only one of them goes");
                    }
                }
                WorkerTestStep::Forged { epoch, loan, target } if here == A => {
                    real.order(MoveKind::Redirect, target.then_some(A), epoch, loan_of(loan));
                    prop_assert_eq!(real.connect_target(), None);
                }
                WorkerTestStep::Welcome { epoch, loan, lease, claims } if here == A => {
                    let owner = if claims { master(A).server_id } else { id("C") };
                    let owner_address = Some(address("10.0.0.9:1"));
                    let lease = lease.then(|| seconds(3600));
                    real.welcome(A, Terms { owner, owner_address, epoch, loan_id: loan_of(loan), lease });
                    prop_assert_eq!(real.connect_target(), None);
                }
                WorkerTestStep::Welcome { epoch, .. } => {
                    // The home master sends a higher epoch, or does not know the latest one.
                    model.seen = model.seen.max(Some(epoch));
                    let owner = master(B).server_id;
                    real.welcome(B, Terms { owner, owner_address: None, epoch, loan_id: None, lease: None });
                    prop_assert_eq!(real.connect_target(), None);
                }
                WorkerTestStep::Forged { .. } => {}
            }
            assert_same_state(&real, &model)?;
        }
    }
}
