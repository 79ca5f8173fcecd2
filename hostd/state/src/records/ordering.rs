//! Sorts and collects without compiling a sort for each call.
//!
//! The standard library compiles several kilobytes of code for each element type and comparison
//! that is sorted. `collect` into a B-tree sorts too.

use std::cmp::Ordering;

/// Stable sorts that all share one sort of positions.
pub(crate) trait Order<T> {
    /// Like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, key: impl Fn(&T) -> K) {
        self.order_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like [`slice::sort`].
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        for (a, b) in swaps(self.len(), &|a, b| compare(&self[a], &self[b])) {
            self.swap(a, b);
        }
    }
}

pub(crate) trait Gather: Iterator + Sized {
    /// Like [`Iterator::collect`], but inserts the items one by one. Use it for B-trees.
    fn gather<C: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>>(self) -> C {
        let mut all = C::default();
        all.extend(self);
        all
    }
}

impl<I: Iterator> Gather for I {}

/// The swaps that sort `len` elements, which `compare` knows by their original positions.
fn swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    let mut sources = Vec::from_iter(0..len);
    sources.sort_by(|a, b| compare(*a, *b));
    let mut swaps = Vec::new();
    for start in 0..len {
        // Rotates one cycle of the permutation. A finished position is its own source.
        let mut at = start;
        while sources[at] != start {
            swaps.push((at, sources[at]));
            at = std::mem::replace(&mut sources[at], at);
        }
        sources[at] = at;
    }
    swaps
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn results_equal_those_of_the_standard_library() {
        for (len, step) in (0..60).flat_map(|len| (0..23).map(move |step| (len, step))) {
            let items = (0..len).map(|at| ((at * step + len) % 23, at));
            let map: BTreeMap<_, _> = items.clone().gather();
            assert_eq!(map, BTreeMap::from_iter(items.clone()));
            let (mut ours, mut expected) = (Vec::from_iter(items.clone()), Vec::from_iter(items));
            ours.order_by_key(|it| it.0);
            expected.sort_by_key(|it| it.0);
            assert_eq!(ours, expected);
        }
    }
}
