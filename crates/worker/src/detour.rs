//! Leaves a master that has lost the majority of its group, so that the instances of apps keep their leases.
//!
//! The master names the voters that it misses. The worker sends them heartbeats, and goes to one only after it has
//! answered, because the jobs of the present master are stopped when another one takes the worker.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_wire::Address;
use mutirao_wire::time::{Backoff, Time};

use super::Notice;
use super::phases::Worker;

/// How long the present master must go on missing one that the worker can reach. The time doubles with each move that
/// has brought no majority, because then there may be none anywhere.
const PROOF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Detour {
    /// The watched masters, each with the time since which it answers.
    others: SortedMap<Address, Option<Time>>,
    /// The moves since a majority last answered.
    moves: u32,
}

impl Detour {
    /// A watched master answers since this time, or no longer does.
    pub(super) fn heard(&mut self, address: &Address, since: Option<Time>) {
        if let Some(known) = self.others.get_mut(address) {
            *known = since;
        }
    }
}

impl Worker {
    /// The master cannot reach these voters, which may form a majority without it. `is_urgent`: leases will end soon.
    pub fn master_misses(&mut self, others: &[Address], is_urgent: bool, now: Time) {
        let Some(own) = self.tied().map(|tie| tie.address.clone()) else { return };
        self.watch_only(others.iter().filter(|other| **other != own));
        // Instances can start again elsewhere, but the work of jobs would be lost.
        if self.jobs.are_worth_waiting(now, now) {
            return;
        }
        let is_proven = |since: &Option<Time>| since.is_some_and(|at| at + PROOF.pause(self.detour.moves) <= now);
        let proven: Vec<_> = self.detour.others.iter().filter(|(_, since)| is_proven(since) && is_urgent).collect();
        // One of them may be cut off too, so the worker does not always choose the same.
        let Some((target, _)) = proven.get(self.detour.moves as usize % proven.len().max(1)) else { return };
        let target = (*target).clone();
        self.detour.moves = self.detour.moves.saturating_add(1);
        self.give_up(&format!("has lost the majority of its group, and {target} answers"), now);
        self.assignment.next.get_or_insert(target);
        mutirao_state_machine::StateMachine::tick(self, now);
    }

    /// A majority has renewed the leases of the instances.
    pub fn majority_answered(&mut self) {
        self.detour.moves = 0;
        self.watch_only([]);
    }

    /// Sends heartbeats to these other masters, and to no others.
    pub(super) fn watch_only<'a>(&mut self, others: impl IntoIterator<Item = &'a Address>) {
        let mut before = std::mem::take(&mut self.detour.others);
        for address in others {
            let known = before.remove(address);
            if known.is_none() {
                self.out.notice(Notice::Watch(address.clone()));
            }
            self.detour.others.insert(address.clone(), known.flatten());
        }
        before.keys().for_each(|address| self.out.notice(Notice::Unwatch(address.clone())));
    }
}
