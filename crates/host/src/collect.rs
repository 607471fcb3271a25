//! Collecting into an ordered map with little code.
//!
//! `collect` sorts the entries first, and so compiles a sort of about 5 kB for each call. That pays only for large maps on a hot path.

use std::collections::BTreeMap;

/// For all iterators over pairs.
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Like `collect`, but inserts one entry after the other.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_value_of_a_key_counts_as_with_collect() {
        let entries = [(2, 'a'), (1, 'b'), (2, 'c')].into_iter();
        assert_eq!(entries.clone().collect_map(), entries.collect());
    }
}
