//! Hash index from a name to its position in a list. It stores only positions; the names stay in
//! the list, where the caller looks them up. The index must be rebuilt when the list changes other
//! than by appending.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hashbrown::HashTable;

/// List positions, hashed by the name at each position.
#[derive(Debug, Clone, Default)]
pub(super) struct NameIndex {
    /// Hash table of list positions. Clones of an index share it until they are modified.
    places: Arc<HashTable<u32>>,
    /// Randomly keyed hasher. Peers choose the names, so with a predictable hasher they could make
    /// all names collide. The node stays deterministic, because no result depends on the hash
    /// table's order.
    keys: RandomState,
}

impl NameIndex {
    /// Returns the position of `name`, if the list contains it.
    pub(super) fn find<'a>(&self, name: &str, name_at: impl Fn(usize) -> &'a str) -> Option<usize> {
        let is_wanted = |place: &u32| name_at(*place as usize) == name;
        let place = self.places.find(self.keys.hash_one(name), is_wanted)?;
        Some(*place as usize)
    }

    /// Indexes the name that was just appended to the list at position `last`.
    pub(super) fn push<'a>(&mut self, last: usize, name_at: impl Fn(usize) -> &'a str) {
        let hash = |place: &u32| self.keys.hash_one(name_at(*place as usize));
        // The cast is safe: `Config::members_max` bounds the list's length.
        let last = last as u32;
        Arc::make_mut(&mut self.places).insert_unique(hash(&last), last, hash);
    }

    /// Rebuilds the index for a list of this length.
    pub(super) fn rebuild<'a>(&mut self, length: usize, name_at: impl Fn(usize) -> &'a str) {
        self.places = Arc::new(HashTable::with_capacity(length));
        for place in 0..length {
            self.push(place, &name_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_while_the_list_grows_and_changes() {
        let mut list: Vec<String> = Vec::new();
        let mut names = NameIndex::default();
        for step in 0..500_usize {
            list.push(format!("node-{step}"));
            names.push(step, |at| list[at].as_str());
            for (at, name) in list.iter().enumerate() {
                assert_eq!(names.find(name, |at| list[at].as_str()), Some(at));
            }
            assert_eq!(names.find("node", |at| list[at].as_str()), None);
        }
        list.retain(|name| !name.ends_with('3'));
        list.reverse();
        names.rebuild(list.len(), |at| list[at].as_str());
        assert_eq!(names.find("node-13", |at| list[at].as_str()), None);
        for (at, name) in list.iter().enumerate() {
            assert_eq!(names.find(name, |at| list[at].as_str()), Some(at));
        }
    }

    #[test]
    fn empty_list_has_no_name() {
        assert_eq!(NameIndex::default().find("a", |_| "a"), None);
    }
}
