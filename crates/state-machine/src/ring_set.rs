//! A sorted set for entries that arrive nearly in order and mostly leave from the front, such as waiting jobs and
//! deadlines.
//!
//! Most entries are in one ring buffer. Adding the newest and removing the oldest entry moves nothing and allocates
//! nothing. Entries far out of order are in a separate tree. An entry removed far from both ends is only marked, until
//! it reaches the front or half of the ring is marked. So every operation takes at most logarithmic time, amortised.

use std::collections::{BTreeSet, VecDeque};

/// The maximum number of ring entries that one operation shifts.
const MAX_SHIFT: usize = 32;

/// The ring is shrunk only when its capacity exceeds this.
const MIN_CAPACITY: usize = 1024;

/// The earlier of two optional times.
pub fn earlier<T: Ord>(one: Option<T>, other: Option<T>) -> Option<T> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (one, other) => one.or(other),
    }
}

/// A sorted set, optimised for inserting near the back and removing from the front.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RingSet<T> {
    /// The entries in ascending order. Neither the first nor the last is marked as removed.
    ring: VecDeque<T>,
    outliers: Option<Box<Outliers<T>>>,
}

/// The insertions and removals that were not applied to the ring, because they were too far from both ends and would
/// have shifted too many entries.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Outliers<T> {
    /// Entries that are not in the ring.
    out_of_order: BTreeSet<T>,
    /// Entries in the ring that were removed from the set.
    tombstones: BTreeSet<T>,
}

impl<T> Default for RingSet<T> {
    fn default() -> RingSet<T> {
        RingSet { ring: VecDeque::new(), outliers: None }
    }
}

impl<T: Copy + Ord> RingSet<T> {
    /// Adds an entry. Returns `false` if it was already there.
    #[inline]
    pub fn insert(&mut self, entry: T) -> bool {
        if self.outliers.is_none() && self.ring.back().is_none_or(|last| *last < entry) {
            self.ring.push_back(entry);
            return true;
        }
        self.insert_anywhere(entry)
    }

    #[inline(never)]
    fn insert_anywhere(&mut self, entry: T) -> bool {
        let Err(at) = self.ring.binary_search(&entry) else {
            let was_restored = self.outliers.as_mut().is_some_and(|outliers| outliers.tombstones.remove(&entry));
            self.compact();
            return was_restored;
        };
        let is_present = self.outliers.as_ref().is_some_and(|outliers| outliers.out_of_order.contains(&entry));
        if is_present {
            return false;
        }
        if at.min(self.ring.len() - at) <= MAX_SHIFT {
            self.ring.insert(at, entry);
            return true;
        }
        self.outliers().out_of_order.insert(entry)
    }

    /// Removes an entry. Returns `false` if it was not there.
    #[inline]
    pub fn remove(&mut self, entry: &T) -> bool {
        if self.outliers.is_none() && self.ring.front() == Some(entry) {
            self.ring.pop_front();
            self.shrink();
            return true;
        }
        self.remove_anywhere(entry)
    }

    #[inline(never)]
    fn remove_anywhere(&mut self, entry: &T) -> bool {
        let Ok(at) = self.ring.binary_search(entry) else {
            let was_present = self.outliers.as_mut().is_some_and(|outliers| outliers.out_of_order.remove(entry));
            self.compact();
            return was_present;
        };
        if self.outliers.as_ref().is_some_and(|outliers| outliers.tombstones.contains(entry)) {
            return false;
        }
        if at.min(self.ring.len() - 1 - at) <= MAX_SHIFT {
            self.ring.remove(at);
        } else {
            self.outliers().tombstones.insert(*entry);
        }
        self.compact();
        true
    }

    /// The smallest entry.
    pub fn first(&self) -> Option<&T> {
        let outlier = self.outliers.as_ref().and_then(|outliers| outliers.out_of_order.first());
        earlier(self.ring.front(), outlier)
    }

    pub fn len(&self) -> usize {
        self.ring.len() + self.outliers.as_ref().map_or(0, |outliers| outliers.out_of_order.len()) - self.tombstones()
    }

    pub fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    pub fn contains(&self, entry: &T) -> bool {
        let (out_of_order, tombstones) = self
            .outliers
            .as_ref()
            .map_or((None, None), |outliers| (Some(&outliers.out_of_order), Some(&outliers.tombstones)));
        let has = |set: Option<&BTreeSet<T>>| set.is_some_and(|set| set.contains(entry));
        self.ring.binary_search(entry).is_ok() && !has(tombstones) || has(out_of_order)
    }

    /// The number of entries smaller than this one, which need not be in the set.
    pub fn rank(&self, entry: &T) -> usize {
        let smaller = self.ring.partition_point(|one| one < entry);
        let count = |set: &BTreeSet<T>| set.range(..entry).count();
        let (out_of_order, tombstones) = self
            .outliers
            .as_ref()
            .map_or((0, 0), |outliers| (count(&outliers.out_of_order), count(&outliers.tombstones)));
        smaller + out_of_order - tombstones
    }

    /// All entries, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let outliers = self.outliers.as_deref();
        let is_live = move |entry: &&T| outliers.is_none_or(|outliers| !outliers.tombstones.contains(*entry));
        self.ring.iter().filter(is_live).chain(outliers.into_iter().flat_map(|outliers| &outliers.out_of_order))
    }

    /// Entries at or after `from`, in no particular order. They include the `limit` smallest such entries, and at most
    /// as many others.
    pub fn starting_at(&self, from: T, limit: usize) -> impl Iterator<Item = &T> {
        let outliers = self.outliers.as_deref();
        let is_live = move |entry: &&T| outliers.is_none_or(|outliers| !outliers.tombstones.contains(*entry));
        let ring = self.ring.range(self.ring.partition_point(|entry| *entry < from)..).filter(is_live);
        ring.take(limit)
            .chain(outliers.into_iter().flat_map(move |outliers| outliers.out_of_order.range(from..).take(limit)))
    }

    /// The entry about `count` places from the end of the ring. It may be an entry that is marked as removed. `None` if
    /// the ring has fewer than `count` entries.
    pub fn start_of_last(&self, count: usize) -> Option<&T> {
        self.ring.get(self.ring.len().checked_sub(count)?)
    }

    fn tombstones(&self) -> usize {
        self.outliers.as_ref().map_or(0, |outliers| outliers.tombstones.len())
    }

    fn outliers(&mut self) -> &mut Outliers<T> {
        self.outliers
            .get_or_insert_with(|| Box::new(Outliers { out_of_order: BTreeSet::new(), tombstones: BTreeSet::new() }))
    }

    /// Shrinks the ring if it is less than a quarter full.
    fn shrink(&mut self) {
        if self.ring.capacity() > MIN_CAPACITY && self.ring.len() * 4 < self.ring.capacity() {
            self.ring.shrink_to(self.ring.len() * 2);
        }
    }

    /// Purges tombstones at both ends of the ring, or all of them once they exceed half of it.
    fn compact(&mut self) {
        self.shrink();
        let Some(outliers) = &mut self.outliers else { return };
        if outliers.tombstones.len() * 2 > self.ring.len() {
            self.ring.retain(|entry| !outliers.tombstones.contains(entry));
            outliers.tombstones.clear();
        }
        while self.ring.front().is_some_and(|entry| outliers.tombstones.remove(entry)) {
            self.ring.pop_front();
        }
        while self.ring.back().is_some_and(|entry| outliers.tombstones.remove(entry)) {
            self.ring.pop_back();
        }
        if outliers.tombstones.is_empty() && outliers.out_of_order.is_empty() {
            self.outliers = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Checks the invariants.
    fn check(set: &RingSet<u32>, model: &BTreeSet<u32>) {
        let ring: Vec<u32> = set.ring.iter().copied().collect();
        assert!(ring.is_sorted_by(|one, next| one < next));
        if let Some(outliers) = &set.outliers {
            assert!(
                !outliers.tombstones.is_empty() || !outliers.out_of_order.is_empty(),
                "the tree is freed when it is empty"
            );
            assert!(outliers.tombstones.iter().all(|entry| ring.contains(entry)));
            assert!(outliers.out_of_order.iter().all(|entry| !ring.contains(entry)));
            assert!(ring.first().is_none_or(|entry| !outliers.tombstones.contains(entry)));
            assert!(ring.last().is_none_or(|entry| !outliers.tombstones.contains(entry)));
        }
        assert_eq!((set.first(), set.len(), set.is_empty()), (model.first(), model.len(), model.is_empty()));
        assert_eq!(set.iter().copied().collect::<BTreeSet<u32>>(), *model);
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(
            begin in 0..300u32,
            steps in prop::collection::vec((0..4u8, 0..400u32), 0..200),
        ) {
            let mut set = RingSet::default();
            let mut model = BTreeSet::new();
            for entry in 0..begin {
                prop_assert_eq!(set.insert(entry), model.insert(entry));
            }
            for (step, entry) in steps {
                match step {
                    0 => prop_assert_eq!(set.insert(entry), model.insert(entry)),
                    1 => prop_assert_eq!(set.remove(&entry), model.remove(&entry)),
                    2 => {
                        let first = model.pop_first();
                        prop_assert_eq!(set.first().copied(), first);
                        prop_assert_eq!(first.is_some(), first.is_some_and(|first| set.remove(&first)));
                    }
                    _ => {
                        prop_assert_eq!(set.contains(&entry), model.contains(&entry));
                        prop_assert_eq!(set.rank(&entry), model.range(..entry).count());
                    }
                }
                check(&set, &model);
            }
            while let Some(first) = model.pop_first() {
                prop_assert!(set.remove(&first));
                check(&set, &model);
            }
            prop_assert_eq!(set, RingSet::default(), "nothing stays behind");
        }
    }

    #[test]
    fn a_hundred_thousand_leave_in_any_order_without_moving_the_rest_each_time() {
        let mut set = RingSet::default();
        let many = 100_003u64;
        // This stride visits each number exactly once, in scrambled order.
        let walk = || (0..many).map(move |n| n * 39_119 % many);
        assert!(walk().all(|entry| set.insert(entry)));
        assert_eq!(set.len() as u64, many);
        assert!(walk().skip(7).all(|entry| set.remove(&entry)));
        assert_eq!(set.len(), 7);
    }
}
