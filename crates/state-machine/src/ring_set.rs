//! A sorted set for entries that arrive nearly in order and mostly leave from the front, such as waiting jobs and
//! deadlines.
//!
//! Most entries are in one ring buffer. Adding the newest and removing the oldest entry moves nothing and allocates
//! nothing. Entries far out of order are in a separate tree. An entry removed far from both ends is only marked, until
//! it reaches the front or half of the ring is marked. So every operation takes at most logarithmic time, amortised.

use std::collections::{BTreeSet, VecDeque};

/// The most ring entries that one operation moves.
const NEAR: usize = 32;

/// Ring capacity that is kept when the set is empty.
const SMALL: usize = 1024;

/// The earlier of two optional times.
pub fn earlier<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// The set.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RingSet<T> {
    /// In order. Neither the first nor the last entry is marked as removed.
    ring: VecDeque<T>,
    odd: Option<Box<Odd<T>>>,
}

/// Entries out of order, if there are any.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Odd<T> {
    /// Entries that are not in the ring.
    strays: BTreeSet<T>,
    /// Entries in the ring that were removed from the set.
    gone: BTreeSet<T>,
}

impl<T> Default for RingSet<T> {
    fn default() -> RingSet<T> {
        RingSet { ring: VecDeque::new(), odd: None }
    }
}

impl<T: Copy + Ord> RingSet<T> {
    /// Adds an entry. Returns `false` if it was already there.
    #[inline]
    pub fn insert(&mut self, entry: T) -> bool {
        if self.odd.is_none() && self.ring.back().is_none_or(|last| *last < entry) {
            self.ring.push_back(entry);
            return true;
        }
        self.insert_anywhere(entry)
    }

    #[inline(never)]
    fn insert_anywhere(&mut self, entry: T) -> bool {
        let Err(at) = self.ring.binary_search(&entry) else {
            let back = self.odd.as_mut().is_some_and(|odd| odd.gone.remove(&entry));
            self.tidy();
            return back;
        };
        let strayed = self.odd.as_ref().is_some_and(|odd| odd.strays.contains(&entry));
        if strayed {
            return false;
        }
        if at.min(self.ring.len() - at) <= NEAR {
            self.ring.insert(at, entry);
            return true;
        }
        self.odd().strays.insert(entry)
    }

    /// Removes an entry. Returns `false` if it was not there.
    #[inline]
    pub fn remove(&mut self, entry: &T) -> bool {
        if self.odd.is_none() && self.ring.front() == Some(entry) {
            self.ring.pop_front();
            self.shrink();
            return true;
        }
        self.remove_anywhere(entry)
    }

    #[inline(never)]
    fn remove_anywhere(&mut self, entry: &T) -> bool {
        let Ok(at) = self.ring.binary_search(entry) else {
            let was = self.odd.as_mut().is_some_and(|odd| odd.strays.remove(entry));
            self.tidy();
            return was;
        };
        if self.odd.as_ref().is_some_and(|odd| odd.gone.contains(entry)) {
            return false;
        }
        if at.min(self.ring.len() - 1 - at) <= NEAR {
            self.ring.remove(at);
        } else {
            self.odd().gone.insert(*entry);
        }
        self.tidy();
        true
    }

    /// The smallest entry.
    pub fn first(&self) -> Option<&T> {
        let stray = self.odd.as_ref().and_then(|odd| odd.strays.first());
        earlier(self.ring.front(), stray)
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.ring.len() + self.odd.as_ref().map_or(0, |odd| odd.strays.len()) - self.gone()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    /// Whether the set contains this entry.
    pub fn contains(&self, entry: &T) -> bool {
        let (strays, gone) = self.odd.as_ref().map_or((None, None), |odd| (Some(&odd.strays), Some(&odd.gone)));
        let has = |set: Option<&BTreeSet<T>>| set.is_some_and(|set| set.contains(entry));
        self.ring.binary_search(entry).is_ok() && !has(gone) || has(strays)
    }

    /// The number of entries smaller than this one, which need not be in the set.
    pub fn rank(&self, entry: &T) -> usize {
        let smaller = self.ring.partition_point(|one| one < entry);
        let count = |set: &BTreeSet<T>| set.range(..entry).count();
        let (strays, gone) = self.odd.as_ref().map_or((0, 0), |odd| (count(&odd.strays), count(&odd.gone)));
        smaller + strays - gone
    }

    /// All entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let odd = self.odd.as_deref();
        let there = move |entry: &&T| odd.is_none_or(|odd| !odd.gone.contains(*entry));
        self.ring.iter().filter(there).chain(odd.into_iter().flat_map(|odd| &odd.strays))
    }

    /// Entries from this one on, in no particular order. The smallest `most` are among them, and at most as many more.
    pub fn starting_at(&self, from: T, most: usize) -> impl Iterator<Item = &T> {
        let odd = self.odd.as_deref();
        let there = move |entry: &&T| odd.is_none_or(|odd| !odd.gone.contains(*entry));
        let ring = self.ring.range(self.ring.partition_point(|entry| *entry < from)..).filter(there);
        ring.take(most).chain(odd.into_iter().flat_map(move |odd| odd.strays.range(from..).take(most)))
    }

    /// The entry with which about the last `count` begin. `None` if there are fewer. It may have been removed.
    pub fn start_of_last(&self, count: usize) -> Option<&T> {
        self.ring.get(self.ring.len().checked_sub(count)?)
    }

    fn gone(&self) -> usize {
        self.odd.as_ref().map_or(0, |odd| odd.gone.len())
    }

    fn odd(&mut self) -> &mut Odd<T> {
        self.odd.get_or_insert_with(|| Box::new(Odd { strays: BTreeSet::new(), gone: BTreeSet::new() }))
    }

    /// Frees memory if a quarter of it would be enough.
    fn shrink(&mut self) {
        if self.ring.capacity() > SMALL && self.ring.len() * 4 < self.ring.capacity() {
            self.ring.shrink_to(self.ring.len() * 2);
        }
    }

    /// Removes marked entries if that moves only a few others.
    fn tidy(&mut self) {
        self.shrink();
        let Some(odd) = &mut self.odd else { return };
        if odd.gone.len() * 2 > self.ring.len() {
            self.ring.retain(|entry| !odd.gone.contains(entry));
            odd.gone.clear();
        }
        while self.ring.front().is_some_and(|entry| odd.gone.remove(entry)) {
            self.ring.pop_front();
        }
        while self.ring.back().is_some_and(|entry| odd.gone.remove(entry)) {
            self.ring.pop_back();
        }
        if odd.gone.is_empty() && odd.strays.is_empty() {
            self.odd = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Checks the invariants.
    fn check(line: &RingSet<u32>, plain: &BTreeSet<u32>) {
        let ring: Vec<u32> = line.ring.iter().copied().collect();
        assert!(ring.is_sorted_by(|one, next| one < next));
        if let Some(odd) = &line.odd {
            assert!(!odd.gone.is_empty() || !odd.strays.is_empty(), "the tree is freed when it is empty");
            assert!(odd.gone.iter().all(|entry| ring.contains(entry)));
            assert!(odd.strays.iter().all(|entry| !ring.contains(entry)));
            assert!(ring.first().is_none_or(|entry| !odd.gone.contains(entry)));
            assert!(ring.last().is_none_or(|entry| !odd.gone.contains(entry)));
        }
        assert_eq!((line.first(), line.len(), line.is_empty()), (plain.first(), plain.len(), plain.is_empty()));
        assert_eq!(line.iter().copied().collect::<BTreeSet<u32>>(), *plain);
    }

    proptest! {
        #[test]
        fn it_is_a_set(
            begin in 0..300u32,
            steps in prop::collection::vec((0..4u8, 0..400u32), 0..200),
        ) {
            let mut line = RingSet::default();
            let mut plain = BTreeSet::new();
            for entry in 0..begin {
                prop_assert_eq!(line.insert(entry), plain.insert(entry));
            }
            for (step, entry) in steps {
                match step {
                    0 => prop_assert_eq!(line.insert(entry), plain.insert(entry)),
                    1 => prop_assert_eq!(line.remove(&entry), plain.remove(&entry)),
                    2 => {
                        let first = plain.pop_first();
                        prop_assert_eq!(line.first().copied(), first);
                        prop_assert_eq!(first.is_some(), first.is_some_and(|first| line.remove(&first)));
                    }
                    _ => {
                        prop_assert_eq!(line.contains(&entry), plain.contains(&entry));
                        prop_assert_eq!(line.rank(&entry), plain.range(..entry).count());
                    }
                }
                check(&line, &plain);
            }
            while let Some(first) = plain.pop_first() {
                prop_assert!(line.remove(&first));
                check(&line, &plain);
            }
            prop_assert_eq!(line, RingSet::default(), "nothing stays behind");
        }
    }

    #[test]
    fn a_hundred_thousand_leave_in_any_order_without_moving_the_rest_each_time() {
        let mut line = RingSet::default();
        let many = 100_003u64;
        // Out of order in both directions: a step size that reaches each number once.
        let walk = || (0..many).map(move |n| n * 39_119 % many);
        assert!(walk().all(|entry| line.insert(entry)));
        assert_eq!(line.len() as u64, many);
        assert!(walk().skip(7).all(|entry| line.remove(&entry)));
        assert_eq!(line.len(), 7);
    }
}
