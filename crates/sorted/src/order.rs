//! Sorting that is compiled once.
//!
//! The standard library generates its whole algorithm again for each type and each comparison, about 10 kB of code.
//! Here only the positions are sorted, by one instance of it. That is slower, so long or often sorted lists should use
//! the standard methods.

use std::cmp::Ordering;

/// Sorts a slice, and keeps equal items in their order. The methods do what `sort`, `sort_by` and `sort_by_key` do.
pub trait Order<T> {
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

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = swaps(self.len(), &mut |one, other| compare(&self[one], &self[other]));
        for (place, source) in swaps.into_iter().enumerate() {
            self.swap(place, source);
        }
    }
}

/// For each place in turn, the place with which it must be swapped to sort a list of this length.
fn swaps(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if length < 2 {
        return Vec::new();
    }
    let mut sources: Vec<usize> = (0..length).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    for place in 0..length {
        // An item that stood before this place has been swapped away, perhaps several times.
        let mut source = sources[place];
        while source < place {
            source = sources[source];
        }
        sources[place] = source;
    }
    sources
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Order;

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
