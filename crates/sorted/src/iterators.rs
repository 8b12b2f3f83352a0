//! Iterators over a `SortedMap`, all in key order.

use std::mem;

use crate::map::{ChunkPosition, SortedMap};

/// An iterator over all or a range of a map's entries.
pub struct Iter<'a, K, V> {
    pub(crate) chunks: &'a [Vec<(K, V)>],
    /// The position of the next entry. `from` and `to` never point just past the last entry of a chunk; they point to
    /// the start of the next chunk instead.
    pub(crate) from: ChunkPosition,
    /// The position after the last entry.
    pub(crate) to: ChunkPosition,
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
            self.from = ChunkPosition { chunk: self.from.chunk + 1, offset: 0 };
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

/// An iterator over a map's keys or a set's members.
pub struct KeysIter<'a, K, V>(pub(crate) Iter<'a, K, V>);

impl<K, V> Clone for KeysIter<'_, K, V> {
    fn clone(&self) -> Self {
        KeysIter(self.0.clone())
    }
}

impl<'a, K, V> Iterator for KeysIter<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<&'a K> {
        let (key, _) = self.0.next()?;
        Some(key)
    }
}

impl<K, V> DoubleEndedIterator for KeysIter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}

/// An iterator over a map's values.
pub struct ValuesIter<'a, K, V>(pub(crate) Iter<'a, K, V>);

impl<K, V> Clone for ValuesIter<'_, K, V> {
    fn clone(&self) -> Self {
        ValuesIter(self.0.clone())
    }
}

impl<'a, K, V> Iterator for ValuesIter<'a, K, V> {
    type Item = &'a V;

    fn next(&mut self) -> Option<&'a V> {
        let (_, value) = self.0.next()?;
        Some(value)
    }
}

impl<K, V> DoubleEndedIterator for ValuesIter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.1)
    }
}

/// An iterator over a map's entries, with mutable values.
pub struct IterMut<'a, K, V> {
    /// The chunks after the current one.
    pub(crate) chunks: &'a mut [Vec<(K, V)>],
    /// The remaining entries of the current chunk.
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

/// A mutable iterator over a map's values.
pub struct ValuesMut<'a, K, V>(pub(crate) IterMut<'a, K, V>);

impl<'a, K, V> Iterator for ValuesMut<'a, K, V> {
    type Item = &'a mut V;

    fn next(&mut self) -> Option<&'a mut V> {
        Some(self.0.next()?.1)
    }
}

/// An owning iterator over the entries of a map.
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
