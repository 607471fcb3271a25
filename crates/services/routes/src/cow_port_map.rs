//! A copy-on-write map from ports to shared values, optimised for successive versions.
//!
//! Entries are grouped into pages of 64 ports. A clone shares all pages, and a change copies only
//! one page. Creating a new version and comparing it with an older one thus stay cheap with many
//! ports. With 10,000 ports, a plain `BTreeMap` would copy 10,000 entries for each change.

use std::{
    collections::{BTreeMap, btree_map},
    iter::FlatMap,
    ops::Index,
    sync::Arc,
};

use catalog::merge_join_by;

/// Number of ports per page. 10,000 consecutive ports fill 157 pages.
const PORTS_PER_PAGE: u16 = 64;

type Page<T> = BTreeMap<u16, Arc<T>>;

/// A copy-on-write map from port numbers to shared values, sorted by port.
#[derive(Debug)]
pub struct PortMap<T> {
    /// Pages by page number. No page is empty.
    pages: BTreeMap<u16, Arc<Page<T>>>,
}

/// Iterator over the entries of a [`PortMap`].
type Iter<'a, T> = FlatMap<
    btree_map::Values<'a, u16, Arc<Page<T>>>,
    btree_map::Iter<'a, u16, Arc<T>>,
    fn(&'a Arc<Page<T>>) -> btree_map::Iter<'a, u16, Arc<T>>,
>;

impl<T> PortMap<T> {
    /// Value of a port.
    pub fn get(&self, port: &u16) -> Option<&Arc<T>> {
        self.pages.get(&(port / PORTS_PER_PAGE))?.get(port)
    }

    /// Whether the port has a value.
    pub fn contains_key(&self, port: &u16) -> bool {
        self.get(port).is_some()
    }

    /// Number of ports.
    pub fn len(&self) -> usize {
        self.pages.values().map(|page| page.len()).sum()
    }

    /// Whether no port has a value.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Ports with their values.
    pub fn iter(&self) -> Iter<'_, T> {
        self.pages.values().flat_map(|page| page.iter())
    }

    /// Ports that have a value.
    pub fn keys(&self) -> impl Iterator<Item = &u16> {
        self.iter().map(|(port, _)| port)
    }

    /// Values in the order of their ports.
    pub fn values(&self) -> impl Iterator<Item = &Arc<T>> {
        self.iter().map(|(_, value)| value)
    }

    /// Sets the value of a port. Returns the previous one.
    pub fn insert(&mut self, port: u16, value: Arc<T>) -> Option<Arc<T>> {
        let page = self.pages.entry(port / PORTS_PER_PAGE).or_default();
        Arc::make_mut(page).insert(port, value)
    }

    /// Removes a port. Returns its value.
    pub fn remove(&mut self, port: &u16) -> Option<Arc<T>> {
        let number = port / PORTS_PER_PAGE;
        let page = self.pages.get_mut(&number)?;
        if !page.contains_key(port) {
            return None;
        }
        let removed = Arc::make_mut(page).remove(port);
        if page.is_empty() {
            self.pages.remove(&number);
        }
        removed
    }

    /// Sets the value of a port, or removes the port.
    pub fn set(&mut self, port: u16, value: Option<Arc<T>>) {
        match value {
            Some(value) => self.insert(port, value),
            None => self.remove(&port),
        };
    }
}

impl<T: Eq> PortMap<T> {
    /// Returns the ports whose value differs from that in `older`, each with its new value, or
    /// `None` if the port was removed. Pages and values that the two maps share are skipped without
    /// comparing their contents.
    pub fn changes_since<'a>(&'a self, older: &'a Self) -> Vec<(u16, Option<&'a Arc<T>>)> {
        let mut changes = Vec::new();
        let pages = merge_join_by(older.pages.iter(), self.pages.iter(), |a, b| a.0.cmp(b.0));
        for (old, new) in pages {
            let (old, new) = (old.map(|entry| entry.1), new.map(|entry| entry.1));
            if let (Some(old), Some(new)) = (old, new)
                && Arc::ptr_eq(old, new)
            {
                continue;
            }
            let old = old.into_iter().flat_map(|page| page.iter());
            let new = new.into_iter().flat_map(|page| page.iter());
            for (old, new) in merge_join_by(old, new, |a, b| a.0.cmp(b.0)) {
                let Some((port, _)) = old.or(new) else {
                    continue;
                };
                let (old, new) = (old.map(|entry| entry.1), new.map(|entry| entry.1));
                if old != new {
                    changes.push((*port, new));
                }
            }
        }
        changes
    }
}

/// A map that is derived, port by port, from the successive versions of another one.
#[derive(Debug, Default)]
pub struct DerivedPortMap<T> {
    source: PortMap<T>,
    derived: PortMap<T>,
}

impl<T: Eq> DerivedPortMap<T> {
    /// Returns the map derived from `source`. Only the values that have changed since the last call
    /// pass through `derive`, so it must be the same pure function each time.
    pub fn update(
        &mut self,
        source: &PortMap<T>,
        derive: impl Fn(&Arc<T>) -> Option<Arc<T>>,
    ) -> &PortMap<T> {
        for (port, value) in source.changes_since(&self.source) {
            self.derived.set(port, value.and_then(&derive));
        }
        self.source = source.clone();
        &self.derived
    }
}

impl<T> Default for PortMap<T> {
    fn default() -> Self {
        Self {
            pages: BTreeMap::new(),
        }
    }
}

impl<T> Clone for PortMap<T> {
    fn clone(&self) -> Self {
        Self {
            pages: self.pages.clone(),
        }
    }
}

impl<T: Eq> PartialEq for PortMap<T> {
    fn eq(&self, other: &Self) -> bool {
        self.changes_since(other).is_empty()
    }
}

impl<T: Eq> Eq for PortMap<T> {}

impl<T> Extend<(u16, Arc<T>)> for PortMap<T> {
    fn extend<I: IntoIterator<Item = (u16, Arc<T>)>>(&mut self, entries: I) {
        for (port, value) in entries {
            self.insert(port, value);
        }
    }
}

impl<T> FromIterator<(u16, Arc<T>)> for PortMap<T> {
    fn from_iter<I: IntoIterator<Item = (u16, Arc<T>)>>(entries: I) -> Self {
        let mut map = Self::default();
        map.extend(entries);
        map
    }
}

impl<T, const N: usize> From<[(u16, Arc<T>); N]> for PortMap<T> {
    fn from(entries: [(u16, Arc<T>); N]) -> Self {
        entries.into_iter().collect()
    }
}

/// Panics if the port has no value.
impl<T> Index<&u16> for PortMap<T> {
    type Output = Arc<T>;

    fn index(&self, port: &u16) -> &Arc<T> {
        self.get(port).expect("the port has a value")
    }
}

impl<'a, T> IntoIterator for &'a PortMap<T> {
    type Item = (&'a u16, &'a Arc<T>);
    type IntoIter = Iter<'a, T>;

    fn into_iter(self) -> Iter<'a, T> {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Ports on both sides of the border between two pages.
    fn steps() -> impl Strategy<Value = Vec<(u16, Option<u8>)>> {
        let port = (0..3 * PORTS_PER_PAGE).prop_map(|port| port * 7 % (3 * PORTS_PER_PAGE));
        proptest::collection::vec((port, proptest::option::of(0..3_u8)), 0..40)
    }

    fn apply(map: &mut PortMap<u8>, model: &mut Page<u8>, steps: Vec<(u16, Option<u8>)>) {
        for (port, value) in steps {
            let replaced = match value {
                Some(value) => (
                    map.insert(port, Arc::new(value)),
                    model.insert(port, Arc::new(value)),
                ),
                None => (map.remove(&port), model.remove(&port)),
            };
            assert_eq!(replaced.0, replaced.1);
        }
    }

    proptest! {
        #[test]
        fn equals_a_btree_map(first in steps(), second in steps()) {
            let (mut map, mut model) = (PortMap::default(), Page::new());
            apply(&mut map, &mut model, first);
            let (older, older_model) = (map.clone(), model.clone());
            apply(&mut map, &mut model, second);
            prop_assert!(map.iter().eq(model.iter()));
            prop_assert!(older.iter().eq(older_model.iter()));
            prop_assert!(map.values().eq(model.values()));
            for port in 0..3 * PORTS_PER_PAGE {
                prop_assert_eq!(map.get(&port), model.get(&port));
                prop_assert_eq!(map.contains_key(&port), model.contains_key(&port));
            }
            prop_assert_eq!(map.len(), model.len());
            prop_assert_eq!(map.is_empty(), model.is_empty());
            prop_assert_eq!(map == older, model == older_model);

            let mut patched = older.clone();
            for (port, value) in map.changes_since(&older) {
                prop_assert_ne!(older.get(&port), value);
                patched.set(port, value.cloned());
            }
            prop_assert!(patched == map);

            let derive = |value: &Arc<u8>| value.checked_sub(1).map(Arc::new);
            let expected = map.iter().filter_map(|(port, value)| Some((*port, derive(value)?)));
            let mut derived = DerivedPortMap::default();
            derived.update(&older, derive);
            prop_assert!(*derived.update(&map, derive) == expected.collect());
        }
    }
}
