//! A fast map from nearly consecutive numbers, such as job numbers, to positions in a table. Each access is a look-up
//! in a small map of pages, and entries never move.
//!
//! Each page covers 64 consecutive numbers. A page is freed when it becomes empty, so an entry that stays for a long
//! time keeps only its own page allocated.

use super::ring_map::RingMap;

/// Numbers per page.
const PAGE_SIZE: u64 = 64;

/// Marks an empty entry.
const VACANT: u32 = u32::MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct IndexPage {
    positions: [u32; PAGE_SIZE as usize],
    /// The number of occupied entries in the page.
    count: u32,
}

/// A map from numbers to positions. A position may be any value except `u32::MAX`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PagedIndex {
    pages: RingMap<u64, Box<IndexPage>>,
    len: usize,
}

const fn split(number: u64) -> (u64, usize) {
    (number / PAGE_SIZE, (number % PAGE_SIZE) as usize)
}

impl PagedIndex {
    /// The position of a number.
    #[inline]
    pub fn get(&self, number: u64) -> Option<u32> {
        let (page, at) = split(number);
        Some(self.pages.get(&page)?.positions[at]).filter(|position| *position != VACANT)
    }

    /// Sets the position of a number.
    #[inline]
    pub fn insert(&mut self, number: u64, position: u32) {
        debug_assert!(position != VACANT);
        let (page, at) = split(number);
        let page = self
            .pages
            .get_or_insert_with(page, || Box::new(IndexPage { positions: [VACANT; PAGE_SIZE as usize], count: 0 }));
        if std::mem::replace(&mut page.positions[at], position) == VACANT {
            page.count += 1;
            self.len += 1;
        }
    }

    /// Removes a number and returns its position.
    #[inline]
    pub fn remove(&mut self, number: u64) -> Option<u32> {
        let (index, at) = split(number);
        let page = self.pages.get_mut(&index)?;
        let position =
            Some(std::mem::replace(&mut page.positions[at], VACANT)).filter(|position| *position != VACANT)?;
        page.count -= 1;
        self.len -= 1;
        if page.count == 0 {
            self.pages.remove(&index);
        }
        Some(position)
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// All numbers with their positions, in order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u32)> {
        self.pages.iter().flat_map(|(index, page)| {
            let occupied = page.positions.iter().enumerate().filter(|(_, position)| **position != VACANT);
            occupied.map(move |(at, position)| (index * PAGE_SIZE + at as u64, *position))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((0..3u8, prop_oneof![0..200u64, u64::MAX - 70..=u64::MAX]), 0..200)) {
            let mut pages = PagedIndex::default();
            let mut model = BTreeMap::new();
            for (count, (step, number)) in (0..).zip(steps) {
                match step {
                    0 => {
                        pages.insert(number, count);
                        model.insert(number, count);
                    }
                    1 => prop_assert_eq!(pages.remove(number), model.remove(&number)),
                    _ => prop_assert_eq!(pages.get(number), model.get(&number).copied()),
                }
                prop_assert_eq!(pages.len(), model.len());
                prop_assert!(pages.iter().eq(model.iter().map(|(number, position)| (*number, *position))));
            }
            for number in model.into_keys() {
                pages.remove(number);
            }
            prop_assert_eq!(pages, PagedIndex::default(), "nothing stays behind");
        }
    }
}
