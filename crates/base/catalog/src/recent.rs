//! A linked list of the most recently changed records, newest first. Consecutive snapshots share
//! its nodes, so a reader can find the changes between two snapshots without comparing all records.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

/// The minimum and maximum capacity of the list of recent changes.
///
/// A full list is discarded. The next reader that compares two snapshots must then visit all
/// records of the changed hosts. That is more expensive for a host with many records, so the
/// capacity grows with the host's number of records.
const CAPACITY_RANGE: RangeInclusive<usize> = 64..=1024;
/// Scales the capacity of the list of recent changes: the capacity is the changed host's number of
/// records divided by this value, clamped to [`CAPACITY_RANGE`].
const RECORDS_PER_RETAINED_CHANGE: usize = 8;

/// A node in the linked list of recent changes. It identifies a record that was stored or removed.
#[derive(Debug)]
pub(crate) struct RecordChangeLogNode {
    host: Arc<str>,
    id: Arc<str>,
    older: Option<Arc<Self>>,
    /// Number of nodes from this one to the oldest, inclusive.
    length: usize,
}

impl RecordChangeLogNode {
    /// Prepends a change to the list. `records` is the number of records that the host has.
    pub(crate) fn push(
        list: &mut Option<Arc<Self>>,
        host: &Arc<str>,
        id: &Arc<str>,
        records: usize,
    ) {
        let length_max = (records / RECORDS_PER_RETAINED_CHANGE)
            .clamp(*CAPACITY_RANGE.start(), *CAPACITY_RANGE.end());
        let older = list.take().filter(|older| older.length < length_max);
        *list = Some(Arc::new(Self {
            host: host.clone(),
            id: id.clone(),
            length: older.as_ref().map_or(0, |older| older.length) + 1,
            older,
        }));
    }

    /// Returns the host and ID of each record that changed between two versions of the list.
    /// Returns `None` if `newer` does not extend `older`, for example because the list was
    /// restarted.
    pub(crate) fn keys_changed_between<'a>(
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
