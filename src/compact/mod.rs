//! Ordered collections and a sort that compile to little code.
//!
//! Each key and value type of a `BTreeMap` costs about 12 KiB of machine code, and each call of
//! `sort_by_key`, or of `collect` into a B-tree, costs about 6 KiB more. That adds to the build
//! time and to the size of the server.
//!
//! [`VecMap`] and [`VecSet`] iterate in the same order as the B-trees, but an insertion or a
//! removal moves the later elements. In the server, use them only for a collection that is small
//! (one element per node, user, setting or command), that grows at its end, or that is built once
//! with `collect`. Anything else that grows with the clients or the data belongs in a B-tree.

mod map;
mod set;
mod sort;

pub use map::VecMap;
pub use set::VecSet;
pub use sort::{sort, sort_by, sort_by_key};

#[cfg(test)]
mod tests;

/// Collects into a B-tree by inserting each element, which needs no sort.
pub fn collect<T, C: Default + Extend<T>>(elements: impl IntoIterator<Item = T>) -> C {
    let mut collection = C::default();
    collection.extend(elements);
    collection
}
