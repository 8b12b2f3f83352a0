//! A sorted map for keys that mostly arrive at the back and leave at the front, such as job numbers.
//!
//! Access at either end costs one or two comparisons. Elsewhere it needs a binary search, and an insertion or removal
//! shifts up to half of the entries. Use it for at most a few tens of thousands of small entries.

use std::collections::VecDeque;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RingMap<K, V> {
    /// All entries but the last, in order.
    ring: VecDeque<(K, V)>,
    /// The entry with the largest key, kept separately because most lookups hit it. `None` if the map is empty.
    last: Option<(K, V)>,
}

impl<K, V> Default for RingMap<K, V> {
    fn default() -> RingMap<K, V> {
        RingMap { ring: VecDeque::new(), last: None }
    }
}

impl<K: Ord, V> RingMap<K, V> {
    /// Returns the index of `key` in the ring, or its insertion point.
    #[inline(never)]
    fn search(ring: &VecDeque<(K, V)>, key: &K) -> Result<usize, usize> {
        if ring.front().is_some_and(|(first, _)| first == key) {
            return Ok(0);
        }
        ring.binary_search_by(|(other, _)| other.cmp(key))
    }

    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        let (last, value) = self.last.as_ref()?;
        if last == key { Some(value) } else { Self::search(&self.ring, key).ok().map(|at| &self.ring[at].1) }
    }

    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (last, value) = self.last.as_mut()?;
        if last == key { Some(value) } else { Self::search(&self.ring, key).ok().map(|at| &mut self.ring[at].1) }
    }

    /// Returns the value for `key`, inserting `new()` if it is absent.
    #[inline]
    pub fn get_or_insert_with(&mut self, key: K, new: impl FnOnce() -> V) -> &mut V {
        if let Some(smaller) = self.last.take_if(|(last, _)| *last < key) {
            self.ring.push_back(smaller);
        }
        if self.last.as_ref().is_none_or(|(last, _)| *last == key) {
            return &mut self.last.get_or_insert_with(|| (key, new())).1;
        }
        let at = match Self::search(&self.ring, &key) {
            Ok(found) => found,
            Err(index) => {
                self.ring.insert(index, (key, new()));
                index
            }
        };
        &mut self.ring[at].1
    }

    #[inline]
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let entry = if self.first()?.0 == *key {
            self.pop_first()
        } else if self.last.as_ref()?.0 == *key {
            std::mem::replace(&mut self.last, self.ring.pop_back())
        } else {
            self.ring.remove(Self::search(&self.ring, key).ok()?)
        };
        entry.map(|(_, value)| value)
    }

    pub(crate) fn first(&self) -> Option<&(K, V)> {
        self.ring.front().or(self.last.as_ref())
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        self.ring.pop_front().or_else(|| self.last.take())
    }

    pub fn len(&self) -> usize {
        self.ring.len() + usize::from(self.last.is_some())
    }

    pub fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Iterates in order over the entries at or after `key`.
    pub fn starting_at(&self, key: K) -> impl DoubleEndedIterator<Item = &(K, V)> {
        let (Ok(at) | Err(at)) = Self::search(&self.ring, &key);
        self.ring.range(at..).chain(self.last.as_ref().filter(|(last, _)| *last >= key))
    }

    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.ring.iter().chain(&self.last)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&K, &mut V)> {
        self.ring.iter_mut().chain(&mut self.last).map(|(key, value)| (&*key, value))
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::rng::Rng;

    #[test]
    fn behaves_like_a_sorted_map() {
        let mut ring = RingMap::default();
        let mut tree = BTreeMap::new();
        let mut rng = Rng::new(1);
        for value in 0..20_000 {
            let key = rng.next() % 12;
            match rng.next() % 6 {
                0..3 => assert_eq!(ring.get_or_insert_with(key, || value), tree.entry(key).or_insert(value)),
                3 => assert_eq!(ring.remove(&key), tree.remove(&key)),
                4 => assert_eq!(ring.pop_first(), tree.pop_first()),
                _ => assert_eq!(ring.get_mut(&key), tree.get_mut(&key)),
            }
            assert_eq!((ring.get(&key), ring.len()), (tree.get(&key), tree.len()));
            assert!(ring.iter_mut().eq(tree.iter_mut()));
            assert!(ring.starting_at(key).map(|(key, value)| (key, value)).eq(tree.range(key..)));
        }
    }
}
