//! Remembers what the node has learned about the software for one kind of work, until its next run. Nothing is stored.

use mutirao_sorted::SortedSet;
use mutirao_state_machine::JobNumber;

use super::names::Pair;
use super::state_machine::Queue;

/// What is remembered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Software {
    /// The versions of `python3` that were last seen at home.
    pub home_pythons: SortedSet<String>,
    /// Which lenders cannot help. They say so only while jobs wait, and the user may ask later.
    pub notes: SortedSet<String>,
}

impl Queue {
    /// What is remembered for the jobs of a pair that is in use.
    pub fn software(&self, pair: Pair) -> &Software {
        &self.names.places(pair).software
    }

    /// The same, to change it.
    pub fn software_mut(&mut self, pair: Pair) -> &mut Software {
        &mut self.names.places_mut(pair).software
    }

    /// The most urgent waiting job of each lane.
    pub fn heads(&self) -> impl Iterator<Item = (Pair, JobNumber)> {
        self.lanes.heads()
    }
}
