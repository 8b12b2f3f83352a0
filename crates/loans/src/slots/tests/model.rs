//! A model check of slot lending, which explores every interleaving of messages, job completions, deadlines and faults.
//!
//! Two masters without workers borrow from a third, which may get a job of its own at any time. Each link delivers in
//! order. Any master's next deadline may expire while messages are still in flight.

use std::time::Duration;

use stateright::{Checker, Model, Property};

use super::cluster::{FakeJobState, SlotTestCluster};
use super::{ok, sleep};

const LENDER: usize = 2;

/// The model's parameters: each borrower's job count, the worker's slots, and the remaining budget for each kind of
/// event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct SlotModel {
    jobs: [usize; 2],
    slots: u32,
    own_jobs: u8,
    deadlines: u8,
    link_failures: u8,
    borrower_crashes: u8,
    lender_crashes: u8,
    worker_crashes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum SlotAction {
    Deliver(usize),
    Finish(usize),
    OwnJob,
    Deadline,
    BreakLinks,
    BorrowerCrashes,
    LenderCrashes,
    WorkerCrashes,
}

/// Whether all jobs finish and all slots are returned once the faults stop.
fn recovers(cluster: &SlotTestCluster) -> bool {
    let mut cluster = cluster.clone();
    for _ in 0..8 {
        cluster.run(Duration::from_secs(4));
        while !cluster.masters[LENDER].workers[0].running.is_empty() {
            cluster.finish(LENDER, 0, 0, ok());
        }
    }
    let is_done =
        cluster.masters.iter().flat_map(|master| &master.jobs).all(|job| matches!(job.state, FakeJobState::Ended(..)));
    is_done && cluster.masters[LENDER].workers[0].reserved == 0
}

impl Model for SlotModel {
    type State = (SlotTestCluster, SlotModel);
    type Action = SlotAction;

    fn init_states(&self) -> Vec<(SlotTestCluster, SlotModel)> {
        let mut cluster = SlotTestCluster::new(&[&[], &[], &[self.slots]]);
        // Keep the lender busy until all borrowers have sent their requests.
        cluster.submit(LENDER, &sleep(), self.slots as usize);
        (0..2).for_each(|borrower| cluster.submit(borrower, &sleep(), self.jobs[borrower]));
        cluster.run(Duration::from_millis(100));
        vec![(cluster, *self)]
    }

    fn actions(&self, (cluster, budget): &(SlotTestCluster, SlotModel), actions: &mut Vec<SlotAction>) {
        actions.extend(cluster.readable().map(SlotAction::Deliver));
        actions.extend((0..cluster.masters[LENDER].workers[0].running.len()).map(SlotAction::Finish));
        let faults = [
            (budget.own_jobs, SlotAction::OwnJob),
            (budget.deadlines, SlotAction::Deadline),
            (budget.link_failures, SlotAction::BreakLinks),
            (budget.borrower_crashes, SlotAction::BorrowerCrashes),
            (budget.lender_crashes, SlotAction::LenderCrashes),
            (budget.worker_crashes, SlotAction::WorkerCrashes),
        ];
        actions.extend(faults.into_iter().filter(|(budget, _)| *budget > 0).map(|(_, action)| action));
    }

    fn next_state(
        &self,
        state: &(SlotTestCluster, SlotModel),
        action: SlotAction,
    ) -> Option<(SlotTestCluster, SlotModel)> {
        let (mut cluster, mut budget) = state.clone();
        match action {
            SlotAction::Deliver(end) => cluster.deliver(end),
            SlotAction::Finish(nth) => cluster.finish(LENDER, 0, nth, ok()),
            SlotAction::OwnJob => {
                budget.own_jobs -= 1;
                cluster.submit(LENDER, &sleep(), 1);
            }
            SlotAction::Deadline => {
                budget.deadlines -= 1;
                // Long enough for offers to be withdrawn and for links to be opened again.
                cluster.tick(cluster.now + Duration::from_secs(1));
            }
            SlotAction::BreakLinks => {
                budget.link_failures -= 1;
                cluster.break_links();
            }
            SlotAction::BorrowerCrashes => {
                budget.borrower_crashes -= 1;
                cluster.crash(0);
            }
            SlotAction::LenderCrashes => {
                budget.lender_crashes -= 1;
                cluster.crash(LENDER);
            }
            SlotAction::WorkerCrashes => {
                budget.worker_crashes -= 1;
                cluster.lose_worker(LENDER, 0);
            }
        }
        cluster.sent = 0;
        Some((cluster, budget))
    }

    fn properties(&self) -> Vec<Property<SlotModel>> {
        vec![
            Property::always("the worker never exceeds its slots", |_, (cluster, _): &(SlotTestCluster, SlotModel)| {
                !cluster.is_oversubscribed
            }),
            Property::always(
                "only a lost worker costs an attempt",
                |model: &SlotModel, (cluster, budget): &(SlotTestCluster, SlotModel)| {
                    let lost = u32::from(model.worker_crashes - budget.worker_crashes);
                    cluster.masters.iter().flat_map(|master| &master.jobs).all(|job| job.counted <= lost)
                },
            ),
            Property::always(
                "no slot is idle while a job of the owner waits",
                |_, (cluster, _): &(SlotTestCluster, SlotModel)| {
                    let lender = &cluster.masters[LENDER];
                    let worker = &cluster.masters[LENDER].workers[0];
                    let is_full = worker.running.len() + worker.reserved as usize >= worker.slots as usize;
                    is_full || lender.jobs.iter().all(|job| job.state != FakeJobState::Waiting)
                },
            ),
            // Checking states with no messages in flight is enough, because every other state leads to one.
            Property::always(
                "every job ends, and every slot comes back",
                |_, (cluster, _): &(SlotTestCluster, SlotModel)| {
                    cluster.readable().next().is_some() || recovers(cluster)
                },
            ),
            Property::sometimes("a job ends on a borrowed slot", |_, (cluster, _): &(SlotTestCluster, SlotModel)| {
                matches!(cluster.masters[0].jobs[0].state, FakeJobState::Ended(..))
            }),
        ]
    }
}

fn check(budget: SlotModel) {
    let checker = budget.checker().spawn_dfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_for_two_borrowers_and_the_lender() {
    check(SlotModel { jobs: [2, 1], slots: 2, own_jobs: 1, ..SlotModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_offers_are_withdrawn() {
    check(SlotModel { jobs: [2, 0], slots: 1, own_jobs: 1, deadlines: 2, ..SlotModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_links_break() {
    check(SlotModel { jobs: [2, 0], slots: 1, link_failures: 1, deadlines: 1, ..SlotModel::default() });
}

#[test]
#[ignore = "slow without optimisation: .ci/run models"]
fn invariants_hold_when_each_crashes_once() {
    check(SlotModel {
        jobs: [1, 0],
        slots: 1,
        borrower_crashes: 1,
        lender_crashes: 1,
        worker_crashes: 1,
        ..SlotModel::default()
    });
}
