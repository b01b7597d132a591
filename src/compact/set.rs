//! A set in a sorted vector. Each method behaves as the one of `BTreeSet` with the same name.

use std::borrow::Borrow;
use std::ops::{BitAnd, BitOr, Deref, Sub};
use std::{fmt, slice, vec};

/// Dereferences to the elements in ascending order.
#[derive(Clone, PartialEq, Eq)]
pub struct VecSet<T>(Vec<T>);

impl<T> VecSet<T> {
    pub const fn new() -> Self {
        VecSet(Vec::new())
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        self.0.retain(keep);
    }
}

impl<T: Ord> VecSet<T> {
    /// The position of the element, or else the position at which it belongs.
    fn find<Q: Ord + ?Sized>(&self, element: &Q) -> Result<usize, usize>
    where
        T: Borrow<Q>,
    {
        self.0.binary_search_by(|other| other.borrow().cmp(element))
    }

    pub fn contains<Q: Ord + ?Sized>(&self, element: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.find(element).is_ok()
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, element: &Q) -> bool
    where
        T: Borrow<Q>,
    {
        self.find(element).map(|at| self.0.remove(at)).is_ok()
    }

    pub fn insert(&mut self, element: T) -> bool {
        self.find(&element).map_err(|at| self.0.insert(at, element)).is_err()
    }

    pub fn is_subset(&self, other: &Self) -> bool {
        self.iter().all(|element| other.contains(element))
    }
}

impl<T: Ord + Clone> BitOr for &VecSet<T> {
    type Output = VecSet<T>;

    fn bitor(self, other: Self) -> VecSet<T> {
        self.iter().chain(other).cloned().collect()
    }
}

impl<T: Ord + Clone> BitAnd for &VecSet<T> {
    type Output = VecSet<T>;

    fn bitand(self, other: Self) -> VecSet<T> {
        self - &(self - other)
    }
}

impl<T: Ord + Clone> Sub for &VecSet<T> {
    type Output = VecSet<T>;

    fn sub(self, other: Self) -> VecSet<T> {
        VecSet(self.iter().filter(|element| !other.contains(element)).cloned().collect())
    }
}

impl<T> Default for VecSet<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Deref for VecSet<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: fmt::Debug> fmt::Debug for VecSet<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self).finish()
    }
}

/// Takes O(n log n) time.
impl<T: Ord> FromIterator<T> for VecSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Self {
        let mut elements = Vec::from_iter(elements);
        super::sort(&mut elements);
        elements.dedup();
        VecSet(elements)
    }
}

impl<T: Ord> Extend<T> for VecSet<T> {
    fn extend<I: IntoIterator<Item = T>>(&mut self, elements: I) {
        for element in elements {
            self.insert(element);
        }
    }
}

impl<T> IntoIterator for VecSet<T> {
    type Item = T;
    type IntoIter = vec::IntoIter<T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, T> IntoIterator for &'a VecSet<T> {
    type Item = &'a T;
    type IntoIter = slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}
