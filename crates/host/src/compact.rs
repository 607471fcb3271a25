//! Sorting, ordered collections and tasks with little machine code, for use outside the path of a request.
//!
//! The program has a size limit. The standard library compiles about 6 kB for each call of a sort, also inside `collect` to
//! a B-tree. Tokio compiles about 4 kB for each type of task.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    pin::Pin,
};

/// Stable sorts that share one copy of the algorithm.
pub trait CompactSort<T> {
    /// Like [`slice::sort_by`].
    fn compact_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn compact_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.compact_sort_by(|one, other| key(one).cmp(&key(other)));
    }

    /// Like [`slice::sort`].
    fn compact_sort(&mut self)
    where
        T: Ord,
    {
        self.compact_sort_by(T::cmp);
    }
}

impl<T> CompactSort<T> for [T] {
    fn compact_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = sorting_swaps(self.len(), &mut |one, other| {
            compare(&self[one], &self[other])
        });
        for (position, source) in swaps.into_iter().enumerate() {
            self.swap(position, source);
        }
    }
}

/// Returns for each position the one to swap it with. These swaps, from the first to the last, sort the items.
#[inline(never)]
fn sorting_swaps(length: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut sources = Vec::from_iter(0..length);
    sources.sort_by(|one, other| compare(*one, *other));
    // Earlier swaps move items, so both directions are tracked: the position of each item, and the item at each position.
    let (mut positions, mut items) = (Vec::from_iter(0..length), Vec::from_iter(0..length));
    for (position, source) in sources.iter_mut().enumerate() {
        *source = positions[*source];
        let displaced = items[position];
        items[*source] = displaced;
        positions[displaced] = *source;
    }
    sources
}

/// Collects a set without a sort.
pub fn set_of<T: Ord>(items: impl IntoIterator<Item = T>) -> BTreeSet<T> {
    let mut set = BTreeSet::new();
    set.extend(items);
    set
}

/// Collects a map without a sort. The last value of a key applies.
pub fn map_of<K: Ord, V>(entries: impl IntoIterator<Item = (K, V)>) -> BTreeMap<K, V> {
    let mut map = BTreeMap::new();
    map.extend(entries);
    map
}

/// Erases the type of a future, so that all tasks with its type of output share the runtime's code.
pub fn boxed<T>(
    task: impl Future<Output = T> + Send + 'static,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sort_equals_the_stable_sort_for_all_short_sequences() {
        for length in 0..=6 {
            for number in 0..length.max(1_u32).pow(length) {
                let key = |position| number / length.pow(position) % length;
                let mut items =
                    Vec::from_iter((0..length).map(|position| (key(position), position)));
                let mut expected = items.clone();
                expected.sort_by_key(|(key, _)| *key);
                items.compact_sort_by_key(|(key, _)| *key);
                assert_eq!(items, expected);
            }
        }
    }

    #[test]
    fn map_has_the_last_value_of_a_key() {
        let entries = [(2, 'a'), (1, 'b'), (2, 'c')];
        assert_eq!(map_of(entries), BTreeMap::from(entries));
    }
}
