//! The iterators of a map. All go in the order of the keys.

use std::mem;

use crate::map::{Place, SortedMap};

/// The entries of a map, or of a range of its keys.
pub struct Iter<'a, K, V> {
    pub(crate) chunks: &'a [Vec<(K, V)>],
    /// The next entry. Neither place is at the end of a chunk; the start of the next chunk stands for that.
    pub(crate) from: Place,
    /// The place after the last entry.
    pub(crate) to: Place,
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter { chunks: self.chunks, from: self.from, to: self.to }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.from == self.to {
            return None;
        }
        let entries = self.chunks[self.from.chunk].as_slice();
        let (key, value) = &entries[self.from.offset];
        self.from.offset += 1;
        if self.from.offset == entries.len() {
            self.from = Place { chunk: self.from.chunk + 1, offset: 0 };
        }
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.from == self.to {
            return None;
        }
        if self.to.offset == 0 {
            self.to.chunk -= 1;
            self.to.offset = self.chunks[self.to.chunk].len();
        }
        self.to.offset -= 1;
        let (key, value) = &self.chunks[self.to.chunk].as_slice()[self.to.offset];
        Some((key, value))
    }
}

/// The keys of a map, or the members of a set.
pub struct Keys<'a, K, V>(pub(crate) Iter<'a, K, V>);

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Keys(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Keys<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<&'a K> {
        let (key, _) = self.0.next()?;
        Some(key)
    }
}

impl<K, V> DoubleEndedIterator for Keys<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}

/// The values of a map.
pub struct Values<'a, K, V>(pub(crate) Iter<'a, K, V>);

impl<K, V> Clone for Values<'_, K, V> {
    fn clone(&self) -> Self {
        Values(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Values<'a, K, V> {
    type Item = &'a V;

    fn next(&mut self) -> Option<&'a V> {
        let (_, value) = self.0.next()?;
        Some(value)
    }
}

impl<K, V> DoubleEndedIterator for Values<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.1)
    }
}

/// The entries of a map, with values that can be changed.
pub struct IterMut<'a, K, V> {
    /// The chunks after the current one.
    pub(crate) chunks: &'a mut [Vec<(K, V)>],
    /// What is left of the current chunk.
    pub(crate) entries: &'a mut [(K, V)],
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let [(key, value), rest @ ..] = mem::take(&mut self.entries) {
                self.entries = rest;
                return Some((key, value));
            }
            let [chunk, rest @ ..] = mem::take(&mut self.chunks) else { return None };
            self.entries = chunk.as_mut_slice();
            self.chunks = rest;
        }
    }
}

/// The values of a map, which can be changed.
pub struct ValuesMut<'a, K, V>(pub(crate) IterMut<'a, K, V>);

impl<'a, K, V> Iterator for ValuesMut<'a, K, V> {
    type Item = &'a mut V;

    fn next(&mut self) -> Option<&'a mut V> {
        Some(self.0.next()?.1)
    }
}

/// The entries of a map that is used up.
pub struct IntoIter<K, V>(pub(crate) SortedMap<K, V>);

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        self.0.pop_first()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.0.len(), Some(self.0.len()))
    }
}

impl<K, V> DoubleEndedIterator for IntoIter<K, V> {
    fn next_back(&mut self) -> Option<(K, V)> {
        self.0.pop_last()
    }
}
