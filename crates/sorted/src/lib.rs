//! An ordered map, an ordered set and a way to sort ([`Order`]) that are cheap to compile. Nothing else belongs here.
//!
//! [`SortedMap`] and [`SortedSet`] behave like `BTreeMap` and `BTreeSet`, in the same order, and have those of their
//! methods that this project uses. The compiler generates about a hundred functions for each type of `BTreeMap`, and
//! this program has hundreds of tables.
//!
//! The entries are in sorted chunks of at most 32. A lookup takes logarithmic time. A change moves the entries of one
//! chunk, and now and then the list of chunks. That stays quick up to some 100,000 entries. Use `BTreeMap` for tables
//! that have an entry for every job, and in published types.
//!
//! The code prefers plain loops to the adapters of iterators, because each adapter is compiled again for each type.

mod iterators;
mod map;
mod order;
mod serial;
mod set;
#[cfg(test)]
mod tests;

pub use iterators::{IntoIter, Iter, IterMut, Keys, Values, ValuesMut};
pub use map::{Entry, SortedMap};
pub use order::Order;
pub use set::{IntoKeys, SortedSet};
