//! Fails over from a master that is cut off from its group's majority, so that the worker's app instances keep their
//! leases.
//!
//! The master names the voters that it cannot reach. The worker sends them heartbeats, and moves to one only after it
//! has answered, because the current master's jobs are stopped when another master accepts the worker. The majority may
//! also be missing only because the other masters are down.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_wire::Address;
use mutirao_wire::time::{Backoff, Time};

use super::WorkerNotice;
use super::phases::WorkerMachine;

/// How long the worker must be able to reach a voter that its master cannot, before it moves. The delay doubles with
/// each move that finds no majority, because there may be none anywhere.
const FAILOVER_DELAY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct MinorityFailover {
    /// The monitored masters, each with the time since which it has been answering.
    others: BTreeMap<Address, Option<Time>>,
    /// The number of failovers since a majority last answered.
    moves: u32,
}

impl MinorityFailover {
    /// Records since when a monitored master has been answering, or `None` if it has stopped.
    pub(super) fn set_reachable(&mut self, address: &Address, since: Option<Time>) {
        if let Some(known) = self.others.get_mut(address) {
            *known = since;
        }
    }
}

impl WorkerMachine {
    /// Handles the master's report that it cannot reach the voters in `others`, which may form a majority without it.
    /// `is_urgent` is true if leases are about to expire.
    pub fn on_master_in_minority(&mut self, others: &[Address], is_urgent: bool, now: Time) {
        let Some(own) = self.session().map(|session| session.address.clone()) else { return };
        self.watch_only(others.iter().filter(|other| **other != own));
        // Moving would stop the running jobs and lose their progress, whereas app instances can restart elsewhere. So
        // stay for as long as the grace policy says that a job should wait for this master.
        if self.jobs.should_wait_for_master(now, now) {
            return;
        }
        let is_stable = |since: &Option<Time>| {
            since.is_some_and(|at| at + FAILOVER_DELAY.delay(self.minority_failover.moves) <= now)
        };
        let candidates: Vec<_> =
            self.minority_failover.others.iter().filter(|(_, since)| is_stable(since) && is_urgent).collect();
        // A candidate may be partitioned too, so rotate among them.
        let Some((target, _)) = candidates.get(self.minority_failover.moves as usize % candidates.len().max(1)) else {
            return;
        };
        let target = (*target).clone();
        self.minority_failover.moves = self.minority_failover.moves.saturating_add(1);
        self.give_up(
            &format!("lost contact with the majority of its group; this worker is switching to {target}"),
            now,
        );
        self.ownership.next.get_or_insert(target);
        mutirao_state_machine::StateMachine::tick(self, now);
    }

    /// Resets the failover state once a majority has renewed the app instances' leases.
    pub fn on_majority_answered(&mut self) {
        self.minority_failover.moves = 0;
        self.watch_only([]);
    }

    /// Replaces the set of additional masters that are monitored with heartbeats.
    pub(super) fn watch_only<'a>(&mut self, others: impl IntoIterator<Item = &'a Address>) {
        let mut before = std::mem::take(&mut self.minority_failover.others);
        for address in others {
            let known = before.remove(address);
            if known.is_none() {
                self.out.notice(WorkerNotice::Watch(address.clone()));
            }
            self.minority_failover.others.insert(address.clone(), known.flatten());
        }
        before.keys().for_each(|address| self.out.notice(WorkerNotice::Unwatch(address.clone())));
    }
}
