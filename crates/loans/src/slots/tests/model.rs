//! A model check of lent slots: explores every order of messages, ends of jobs, deadlines and faults.
//!
//! Two masters without workers borrow from a third one, which may get a job of its own at any moment. Each link keeps
//! its order. The next deadline of any master may pass while messages are still on their way.

use std::time::Duration;

use stateright::{Checker, Model, Property};

use super::world::{State, World};
use super::{ok, sleep};

const OWNER: usize = 2;

/// The jobs of the two borrowers, the slots of the worker, and how often each event may still happen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Left {
    jobs: [usize; 2],
    slots: u32,
    own_jobs: u8,
    deadlines: u8,
    cuts: u8,
    borrower_crashes: u8,
    owner_crashes: u8,
    worker_crashes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    Deliver(usize),
    Finish(usize),
    OwnJob,
    Deadline,
    Cut,
    BorrowerCrashes,
    OwnerCrashes,
    WorkerCrashes,
}

/// Whether all jobs end and everything is given back, once nothing goes wrong any more.
fn heals(world: &World) -> bool {
    let mut world = world.clone();
    for _ in 0..8 {
        world.run(Duration::from_secs(4));
        while !world.masters[OWNER].workers[0].running.is_empty() {
            world.finish(OWNER, 0, 0, ok());
        }
    }
    let is_done = world.masters.iter().flat_map(|master| &master.jobs).all(|job| matches!(job.state, State::Ended(..)));
    is_done && world.masters[OWNER].workers[0].reserved == 0
}

impl Model for Left {
    type State = (World, Left);
    type Action = Action;

    fn init_states(&self) -> Vec<(World, Left)> {
        let mut world = World::new(&[&[], &[], &[self.slots]]);
        // The owner is busy until all have said what they want.
        world.submit(OWNER, &sleep(), self.slots as usize);
        (0..2).for_each(|borrower| world.submit(borrower, &sleep(), self.jobs[borrower]));
        world.run(Duration::from_millis(100));
        vec![(world, *self)]
    }

    fn actions(&self, (world, left): &(World, Left), actions: &mut Vec<Action>) {
        actions.extend(world.readable().map(Action::Deliver));
        actions.extend((0..world.masters[OWNER].workers[0].running.len()).map(Action::Finish));
        let faults = [
            (left.own_jobs, Action::OwnJob),
            (left.deadlines, Action::Deadline),
            (left.cuts, Action::Cut),
            (left.borrower_crashes, Action::BorrowerCrashes),
            (left.owner_crashes, Action::OwnerCrashes),
            (left.worker_crashes, Action::WorkerCrashes),
        ];
        actions.extend(faults.into_iter().filter(|(left, _)| *left > 0).map(|(_, action)| action));
    }

    fn next_state(&self, state: &(World, Left), action: Action) -> Option<(World, Left)> {
        let (mut world, mut left) = state.clone();
        match action {
            Action::Deliver(end) => world.deliver(end),
            Action::Finish(nth) => world.finish(OWNER, 0, nth, ok()),
            Action::OwnJob => {
                left.own_jobs -= 1;
                world.submit(OWNER, &sleep(), 1);
            }
            Action::Deadline => {
                left.deadlines -= 1;
                // Long enough for offers to be withdrawn and for links to be opened again.
                world.tick(world.now + Duration::from_secs(1));
            }
            Action::Cut => {
                left.cuts -= 1;
                world.break_links();
            }
            Action::BorrowerCrashes => {
                left.borrower_crashes -= 1;
                world.crash(0);
            }
            Action::OwnerCrashes => {
                left.owner_crashes -= 1;
                world.crash(OWNER);
            }
            Action::WorkerCrashes => {
                left.worker_crashes -= 1;
                world.lose_worker(OWNER, 0);
            }
        }
        world.sent = 0;
        Some((world, left))
    }

    fn properties(&self) -> Vec<Property<Left>> {
        vec![
            Property::always("the worker never exceeds its slots", |_, (world, _): &(World, Left)| !world.is_overrun),
            Property::always("only a lost worker costs an attempt", |model: &Left, (world, left): &(World, Left)| {
                let lost = u32::from(model.worker_crashes - left.worker_crashes);
                world.masters.iter().flat_map(|master| &master.jobs).all(|job| job.counted <= lost)
            }),
            Property::always("no slot is idle while a job of the owner waits", |_, (world, _): &(World, Left)| {
                let owner = &world.masters[OWNER];
                let worker = &world.masters[OWNER].workers[0];
                let is_full = worker.running.len() + worker.reserved as usize >= worker.slots as usize;
                is_full || owner.jobs.iter().all(|job| job.state != State::Waiting)
            }),
            // Every other state leads to one without messages on their way.
            Property::always("every job ends, and every slot comes back", |_, (world, _): &(World, Left)| {
                world.readable().next().is_some() || heals(world)
            }),
            Property::sometimes("a job ends on a borrowed slot", |_, (world, _): &(World, Left)| {
                matches!(world.masters[0].jobs[0].state, State::Ended(..))
            }),
        ]
    }
}

fn check(left: Left) {
    let checker = left.checker().spawn_dfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
#[ignore = "slow without optimisation"]
fn laws_hold_for_two_borrowers_and_the_owner() {
    check(Left { jobs: [2, 1], slots: 2, own_jobs: 1, ..Left::default() });
}

#[test]
#[ignore = "slow without optimisation"]
fn laws_hold_when_offers_are_withdrawn() {
    check(Left { jobs: [2, 0], slots: 1, own_jobs: 1, deadlines: 2, ..Left::default() });
}

#[test]
#[ignore = "slow without optimisation"]
fn laws_hold_when_links_break() {
    check(Left { jobs: [2, 0], slots: 1, cuts: 1, deadlines: 1, ..Left::default() });
}

#[test]
#[ignore = "slow without optimisation"]
fn laws_hold_when_each_crashes_once() {
    check(Left { jobs: [1, 0], slots: 1, borrower_crashes: 1, owner_crashes: 1, worker_crashes: 1, ..Left::default() });
}
