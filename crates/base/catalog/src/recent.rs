//! List of the latest changed records, newest first. Consecutive snapshots share its links, so a
//! reader finds the changes between two snapshots without a comparison of all records.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

/// Bounds for the length at which the list is discarded and restarted. After a restart, the next
/// snapshot comparison must visit all records of the changed hosts, so the list may grow longer for
/// a host with many records.
const LIST_LENGTH_BOUNDS: RangeInclusive<usize> = 64..=1024;
/// The maximum length of the list grows by one for this many records of the host.
const RECORDS_PER_LINK: usize = 8;

/// Link of the list: a record that was stored or removed.
#[derive(Debug)]
pub(crate) struct RecentChange {
    host: Arc<str>,
    id: Arc<str>,
    older: Option<Arc<Self>>,
    /// Length of the list, from this link to the oldest one.
    length: usize,
}

impl RecentChange {
    /// Prepends a change to the list. `records` is the number of records that the host has.
    pub(crate) fn push(
        list: &mut Option<Arc<Self>>,
        host: &Arc<str>,
        id: &Arc<str>,
        records: usize,
    ) {
        let length_max = (records / RECORDS_PER_LINK)
            .clamp(*LIST_LENGTH_BOUNDS.start(), *LIST_LENGTH_BOUNDS.end());
        let older = list.take().filter(|older| older.length < length_max);
        *list = Some(Arc::new(Self {
            host: host.clone(),
            id: id.clone(),
            length: older.as_ref().map_or(0, |older| older.length) + 1,
            older,
        }));
    }

    /// Host and ID of each record that changed after the list was `older`. `None` if `newer` does
    /// not continue that list.
    pub(crate) fn changed_between<'a>(
        older: Option<&Arc<Self>>,
        newer: Option<&'a Arc<Self>>,
    ) -> Option<BTreeSet<(&'a str, &'a str)>> {
        let older = older?;
        let mut changed = BTreeSet::new();
        let mut link = newer?;
        while !Arc::ptr_eq(link, older) {
            changed.insert((&*link.host, &*link.id));
            link = link.older.as_ref()?;
        }
        Some(changed)
    }
}
