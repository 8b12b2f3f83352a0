//! A map from nearly consecutive numbers to positions. Each access is a look-up in a small map, and entries never
//! move.
//!
//! Numbers are stored in pages of 64. A page is freed with its last number, so a single old number costs one page.

use super::ring_map::RingMap;

/// Numbers per page.
const PAGE: u64 = 64;

/// Marks a number without a position.
const NOWHERE: u32 = u32::MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Page {
    places: [u32; PAGE as usize],
    /// Numbers with a position.
    count: u32,
}

/// The map. A position may be any number except `u32::MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Pages {
    pages: RingMap<u64, Box<Page>>,
    len: usize,
}

const fn split(number: u64) -> (u64, usize) {
    (number / PAGE, (number % PAGE) as usize)
}

impl Pages {
    /// The position of a number.
    #[inline]
    pub fn get(&self, number: u64) -> Option<u32> {
        let (page, at) = split(number);
        Some(self.pages.get(&page)?.places[at]).filter(|place| *place != NOWHERE)
    }

    /// Sets the position of a number.
    #[inline]
    pub fn insert(&mut self, number: u64, place: u32) {
        debug_assert!(place != NOWHERE);
        let (page, at) = split(number);
        let page =
            self.pages.get_or_insert_with(page, || Box::new(Page { places: [NOWHERE; PAGE as usize], count: 0 }));
        if std::mem::replace(&mut page.places[at], place) == NOWHERE {
            page.count += 1;
            self.len += 1;
        }
    }

    /// Removes a number and returns its position.
    #[inline]
    pub fn remove(&mut self, number: u64) -> Option<u32> {
        let (index, at) = split(number);
        let page = self.pages.get_mut(&index)?;
        let place = Some(std::mem::replace(&mut page.places[at], NOWHERE)).filter(|place| *place != NOWHERE)?;
        page.count -= 1;
        self.len -= 1;
        if page.count == 0 {
            self.pages.remove(&index);
        }
        Some(place)
    }

    /// How many numbers have a position.
    pub fn len(&self) -> usize {
        self.len
    }

    /// All numbers with their positions, in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u32)> {
        self.pages.iter().flat_map(|(index, page)| {
            let there = page.places.iter().enumerate().filter(|(_, place)| **place != NOWHERE);
            there.map(move |(at, place)| (index * PAGE + at as u64, *place))
        })
    }
}

#[cfg(test)]
mod tests {
    use mutirao_sorted::SortedMap;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_is_a_map(steps in prop::collection::vec((0..3u8, prop_oneof![0..200u64, u64::MAX - 70..=u64::MAX]), 0..200)) {
            let mut pages = Pages::default();
            let mut plain = SortedMap::new();
            for (count, (step, number)) in (0..).zip(steps) {
                match step {
                    0 => {
                        pages.insert(number, count);
                        plain.insert(number, count);
                    }
                    1 => prop_assert_eq!(pages.remove(number), plain.remove(&number)),
                    _ => prop_assert_eq!(pages.get(number), plain.get(&number).copied()),
                }
                prop_assert_eq!(pages.len(), plain.len());
                prop_assert!(pages.iter().eq(plain.iter().map(|(number, place)| (*number, *place))));
            }
            for number in plain.into_keys() {
                pages.remove(number);
            }
            prop_assert_eq!(pages, Pages::default(), "nothing stays behind");
        }
    }
}
