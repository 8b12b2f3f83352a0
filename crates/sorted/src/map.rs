//! `SortedMap`, whose methods behave like the `BTreeMap` methods of the same name.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::{Bound, Index, RangeBounds};

use crate::IntoKeys;
use crate::iterators::{IntoIter, Iter, IterMut, KeysIter, ValuesIter, ValuesMut};

/// The maximum number of entries in a chunk.
pub(crate) const CHUNK_SIZE: usize = 32;

/// A map sorted by key.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// The entries, in sorted chunks. No chunk is empty, except that an empty map keeps its last chunk, so that the
    /// next insertion needs no allocation.
    pub(crate) chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The position of an entry, or where it would be inserted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChunkPosition {
    pub(crate) chunk: usize,
    pub(crate) offset: usize,
}

const FIRST: ChunkPosition = ChunkPosition { chunk: 0, offset: 0 };

impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        SortedMap { chunks: Vec::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = SortedMap::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { chunks: &self.chunks, from: FIRST, to: self.end() }
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { chunks: &mut self.chunks, entries: &mut [] }
    }

    pub fn keys(&self) -> KeysIter<'_, K, V> {
        KeysIter(self.iter())
    }

    pub fn values(&self) -> ValuesIter<'_, K, V> {
        ValuesIter(self.iter())
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut())
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub fn into_values(self) -> impl DoubleEndedIterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() { None } else { Some(self.remove_at(FIRST)) }
    }

    /// Removes the first entry if `is_due` is true for it.
    pub fn pop_first_if(&mut self, is_due: impl FnOnce(&K, &V) -> bool) -> Option<(K, V)> {
        let (key, value) = self.first_key_value()?;
        if is_due(key, value) { self.pop_first() } else { None }
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        let chunk = self.chunks.len() - 1;
        Some(self.remove_at(ChunkPosition { chunk, offset: self.chunk(chunk).len() - 1 }))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut chunk = 0;
        while chunk < self.chunks.len() {
            let entries = &mut self.chunks[chunk];
            let mut offset = 0;
            while offset < entries.len() {
                let (key, value) = &mut entries[offset];
                if keep(key, value) {
                    offset += 1;
                } else {
                    self.len -= 1;
                    entries.remove(offset);
                }
            }
            if !self.merge_chunk(chunk) {
                chunk += 1;
            }
        }
    }

    fn chunk(&self, index: usize) -> &[(K, V)] {
        &self.chunks.as_slice()[index]
    }

    /// The position after the last entry: the start of a non-existent next chunk, or the first position if the map is
    /// empty.
    fn end(&self) -> ChunkPosition {
        if self.is_empty() { FIRST } else { ChunkPosition { chunk: self.chunks.len(), offset: 0 } }
    }

    fn at_mut(&mut self, position: ChunkPosition) -> &mut (K, V) {
        &mut self.chunks.as_mut_slice()[position.chunk].as_mut_slice()[position.offset]
    }

    fn insert_at(&mut self, mut position: ChunkPosition, entry: (K, V)) -> &mut V {
        if self.chunks.is_empty() {
            self.chunks.insert(0, Vec::new());
        }
        if self.chunk(position.chunk).len() == CHUNK_SIZE {
            // Split the full chunk in half, unless the new key goes at its end. Keys often come in ascending order, and
            // halving would then leave all chunks half empty.
            let kept = if position.offset == CHUNK_SIZE { CHUNK_SIZE } else { CHUNK_SIZE / 2 };
            let rest = self.chunks.as_mut_slice()[position.chunk].split_off(kept);
            self.chunks.insert(position.chunk + 1, rest);
            if position.offset >= kept {
                position = ChunkPosition { chunk: position.chunk + 1, offset: position.offset - kept };
            }
        }
        self.chunks.as_mut_slice()[position.chunk].insert(position.offset, entry);
        self.len += 1;
        &mut self.at_mut(position).1
    }

    fn remove_at(&mut self, position: ChunkPosition) -> (K, V) {
        let entry = self.chunks.as_mut_slice()[position.chunk].remove(position.offset);
        self.len -= 1;
        self.merge_chunk(position.chunk);
        entry
    }

    /// Removes a chunk if it is empty, or merges it into the previous one if both are small. Returns whether the chunk
    /// was removed.
    fn merge_chunk(&mut self, index: usize) -> bool {
        let len = self.chunk(index).len();
        let fits_before = index > 0 && self.chunk(index - 1).len() + len <= CHUNK_SIZE / 2;
        if self.chunks.len() == 1 || (len > 0 && !fits_before) {
            return false;
        }
        let mut entries = self.chunks.remove(index);
        if fits_before {
            self.chunks.as_mut_slice()[index - 1].append(&mut entries);
        }
        true
    }

    /// The position of the key, and whether it is present. A key beyond the last one belongs at the end of the last
    /// chunk.
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (ChunkPosition, bool)
    where
        K: Borrow<Q>,
    {
        if self.is_empty() {
            return (FIRST, false);
        }
        let mut chunk = 0;
        let mut high = self.chunks.len() - 1;
        while chunk < high {
            let middle = chunk + (high - chunk) / 2;
            let entries = self.chunk(middle);
            match entries[entries.len() - 1].0.borrow().cmp(key) {
                Ordering::Less => chunk = middle + 1,
                _ => high = middle,
            }
        }
        let entries = self.chunk(chunk);
        let mut offset = 0;
        let mut high = entries.len();
        while offset < high {
            let middle = offset + (high - offset) / 2;
            match entries[middle].0.borrow().cmp(key) {
                Ordering::Less => offset = middle + 1,
                Ordering::Equal => return (ChunkPosition { chunk, offset: middle }, true),
                Ordering::Greater => high = middle,
            }
        }
        (ChunkPosition { chunk, offset }, false)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).1
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        match self.get_key_value(key) {
            Some((_, value)) => Some(value),
            None => None,
        }
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (position, true) = self.find(key) else { return None };
        let (key, value) = &self.chunk(position.chunk)[position.offset];
        Some((key, value))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (position, true) = self.find(key) else { return None };
        Some(&mut self.at_mut(position).1)
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (position, true) = self.find(key) else { return None };
        Some(self.remove_at(position).1)
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let (position, true) = self.find(key) else { return None };
        Some(self.remove_at(position))
    }

    /// Unlike `BTreeMap`, this yields nothing if the range ends before it starts.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let from = match range.start_bound() {
            Bound::Included(key) => self.bound_position(key, false),
            Bound::Excluded(key) => self.bound_position(key, true),
            Bound::Unbounded => FIRST,
        };
        let to = match range.end_bound() {
            Bound::Included(key) => self.bound_position(key, true),
            Bound::Excluded(key) => self.bound_position(key, false),
            Bound::Unbounded => self.end(),
        };
        Iter { chunks: &self.chunks, from, to: from.max(to) }
    }

    /// The position of the first entry at or after `key`, or strictly after it if `after` is set.
    fn bound_position<Q: Ord + ?Sized>(&self, key: &Q, after: bool) -> ChunkPosition
    where
        K: Borrow<Q>,
    {
        let (mut position, found) = self.find(key);
        position.offset += usize::from(found && after);
        if !self.is_empty() && position.offset == self.chunk(position.chunk).len() {
            position = ChunkPosition { chunk: position.chunk + 1, offset: 0 };
        }
        position
    }
}

impl<V: Default> SortedMap<String, V> {
    /// Gets or inserts a value, allocating the key only if it is new.
    pub fn get_or_default(&mut self, key: &str) -> &mut V {
        if !self.contains_key(key) {
            self.insert(key.to_owned(), V::default());
        }
        self.get_mut(key).expect("it was there or was just added")
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (position, found) = self.find(&key);
        if found {
            return Some(std::mem::replace(&mut self.at_mut(position).1, value));
        }
        self.insert_at(position, (key, value));
        None
    }

    pub fn entry(&mut self, key: K) -> MapEntry<'_, K, V> {
        let (position, found) = self.find(&key);
        MapEntry { map: self, key, position, found }
    }
}

/// An occupied or vacant entry of a map.
pub struct MapEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
    position: ChunkPosition,
    found: bool,
}

impl<'a, K, V> MapEntry<'a, K, V> {
    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> &'a mut V {
        if self.found {
            &mut self.map.at_mut(self.position).1
        } else {
            self.map.insert_at(self.position, (self.key, make()))
        }
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn and_modify(self, modify: impl FnOnce(&mut V)) -> Self {
        if self.found {
            modify(&mut self.map.at_mut(self.position).1);
        }
        self
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

// Equal maps may be cut into different chunks, so comparisons and the hash look at the entries only.
impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut others = other.iter();
        for entry in self {
            if others.next() != Some(entry) {
                return false;
            }
        }
        self.len == other.len
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: PartialOrd, V: PartialOrd> PartialOrd for SortedMap<K, V> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        self.iter().partial_cmp(other)
    }
}

impl<K: Ord, V: Ord> Ord for SortedMap<K, V> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.iter().cmp(other)
    }
}

impl<K: Hash, V: Hash> Hash for SortedMap<K, V> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.len.hash(state);
        for entry in self {
            entry.hash(state);
        }
    }
}

impl<K: Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has this key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = SortedMap::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        SortedMap::from_iter(entries)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter(self)
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
