//! Sorting that avoids monomorphisation, to reduce compile time and code size.
//!
//! The standard sort generates about 10 kB of code for each element type and comparator. This module sorts indexes with
//! a single instance of it instead. That is slower, so use the standard methods for long or frequently sorted lists.

use std::cmp::Ordering;

/// Stable sorting for slices, equivalent to `sort`, `sort_by` and `sort_by_key`.
pub trait SliceOrder<T> {
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }

    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|one, other| key(one).cmp(&key(other)));
    }
}

impl<T> SliceOrder<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = swaps(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        for (position, source) in swaps.into_iter().enumerate() {
            self.swap(position, source);
        }
    }
}

/// Computes the swaps that sort a list of this length: for each index in turn, the index to swap it with.
fn swaps(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if length < 2 {
        return Vec::new();
    }
    let mut sources: Vec<usize> = (0..length).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    for position in 0..length {
        // If the wanted item was originally before `position`, earlier swaps have moved it, perhaps several times.
        // Follow those swaps to find it.
        let mut source = sources[position];
        while source < position {
            source = sources[source];
        }
        sources[position] = source;
    }
    sources
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::SliceOrder;

    proptest! {
        #[test]
        fn the_order_is_that_of_the_standard_library_also_among_equal_keys(
            mut ours in proptest::collection::vec((0..8_u8, any::<u16>()), 0..100),
        ) {
            let mut expected = ours.clone();
            expected.sort_by_key(|(key, _)| *key);
            ours.order_by_key(|(key, _)| *key);
            prop_assert_eq!(&ours, &expected);
            expected.sort();
            ours.order();
            prop_assert_eq!(ours, expected);
        }
    }
}
