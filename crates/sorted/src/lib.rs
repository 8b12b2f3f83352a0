//! An ordered map, an ordered set and a way to sort ([`SliceOrder`]) that are cheap to compile. Nothing else belongs
//! here.
//!
//! [`SortedMap`] and [`SortedSet`] behave like `BTreeMap` and `BTreeSet`, and provide the subset of their methods that
//! this project uses. They exist because the compiler generates about a hundred functions for each `BTreeMap`
//! instantiation, and this program has hundreds of maps.
//!
//! Entries are stored in sorted chunks of at most 32. A lookup takes logarithmic time. An insertion or removal shifts
//! the entries of one chunk, and occasionally the list of chunks, which is fast up to about 100,000 entries. Use
//! `BTreeMap` for maps with an entry per job, and in published types.
//!
//! The code prefers plain loops to iterator adapters, because each adapter is monomorphised for every type.

mod iterators;
mod map;
mod order;
mod serde_impls;
mod set;
#[cfg(test)]
mod tests;

pub use iterators::{IntoIter, Iter, IterMut, KeysIter, ValuesIter, ValuesMut};
pub use map::{MapEntry, SortedMap};
// That crate only enables Cargo features. This import keeps Cargo from reporting it as unused.
use mutirao_dependency_features as _;
pub use order::SliceOrder;
pub use set::{IntoKeys, SortedSet};
