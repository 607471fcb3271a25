//! Tables of call counts by service and caller. Tables from different times or hosts can be added
//! together. No I/O.
//!
//! The rows are also sent between agents as JSON, so keys may be added, but never changed.

use proxy::calls::{CallCountUnit, Histogram, UndetectableErrorKinds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Allocator overhead per heap block.
const ALLOCATION_OVERHEAD_BYTES: usize = 24;

/// Traffic rows, one per service, sorted by name.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct TrafficTable(Vec<ServiceTrafficRow>);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceTrafficRow {
    pub(crate) name: String,
    pub(crate) unit: CallCountUnit,
    pub(crate) latency: Histogram,
    /// Call counts per caller, sorted by the caller's kind and name.
    pub(crate) callers: Vec<CallerTrafficRow>,
    /// Calls per second over the last ten minutes, oldest first. Only set in a host's response to a
    /// traffic query.
    pub(crate) curve: Vec<f32>,
    /// Kinds of errors that the data planes cannot detect.
    pub(crate) unseen: UndetectableErrorKinds,
    /// Calls for which the data planes cannot see errors at all.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) unobserved: u64,
    /// Number of requests that have been waiting for a response for over a second. `latency`
    /// includes their time so far.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) waiting: u64,
    /// Call counts per instance, sorted by host, ID and version.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) instances: Vec<InstanceTrafficRow>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InstanceTrafficRow {
    pub(crate) host: String,
    pub(crate) id: String,
    pub(crate) version: String,
    pub(crate) total: u64,
    pub(crate) errors: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) unobserved: u64,
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) waiting: u64,
    pub(crate) latency: Histogram,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CallerTrafficRow {
    pub(crate) kind: CallerKind,
    pub(crate) name: String,
    /// Whether the calling host is a guest. This is a flag rather than a new [`CallerKind`],
    /// because older agents would read a new kind as unknown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) guest: bool,
    pub(crate) total: u64,
    pub(crate) errors: u64,
    pub(crate) open: u64,
}

/// Kind of a caller.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum CallerKind {
    /// The containers of a service, on any host.
    Service,
    /// The processes of a host that are in no known container.
    Host,
    /// A client on a host whose data plane cannot identify callers.
    #[default]
    #[serde(other)]
    Unknown,
}

impl TrafficTable {
    pub(crate) fn rows(&self) -> &[ServiceTrafficRow] {
        &self.0
    }

    pub(crate) fn into_rows(self) -> Vec<ServiceTrafficRow> {
        self.0
    }

    /// Returns the row of a service, inserting an empty row if there is none.
    pub(crate) fn row_or_insert(
        &mut self,
        name: &str,
        unit: CallCountUnit,
    ) -> &mut ServiceTrafficRow {
        let position = self.0.binary_search_by(|row| row.name.as_str().cmp(name));
        let row = find_or_insert(&mut self.0, position, || ServiceTrafficRow {
            name: name.to_owned(),
            ..ServiceTrafficRow::default()
        });
        row.unit = row.unit.max(unit);
        row
    }

    pub(crate) fn merge_rows<'a>(&mut self, rows: impl IntoIterator<Item = &'a ServiceTrafficRow>) {
        for other in rows {
            let row = self.row_or_insert(&other.name, other.unit);
            row.latency.add(&other.latency);
            row.unseen.add(other.unseen);
            row.unobserved = row.unobserved.saturating_add(other.unobserved);
            row.waiting = row.waiting.saturating_add(other.waiting);
            other
                .instances
                .iter()
                .for_each(|instance| row.merge_instance_row(instance));
            other
                .callers
                .iter()
                .for_each(|caller| row.merge_caller_row(caller));
            row.curve
                .resize(row.curve.len().max(other.curve.len()), 0.0);
            for (sum, rate) in row.curve.iter_mut().zip(&other.curve) {
                *sum += rate;
            }
        }
    }

    /// Removes the per-instance rows of every service for which `is_wanted` returns `false`.
    pub(crate) fn retain_instance_rows_for(
        &mut self,
        is_wanted: impl Fn(&ServiceTrafficRow) -> bool,
    ) {
        for row in self.0.iter_mut().filter(|row| !is_wanted(row)) {
            row.instances = Vec::new();
        }
    }

    /// Heap memory used by the instance rows, in bytes.
    pub(crate) fn instance_rows_heap_bytes(&self) -> usize {
        let instances = self.0.iter().flat_map(|row| &row.instances);
        let bytes = instances.map(|row| {
            let texts = row.host.capacity() + row.id.capacity() + row.version.capacity();
            size_of::<InstanceTrafficRow>()
                + texts
                + row.latency.heap_bytes()
                + 5 * ALLOCATION_OVERHEAD_BYTES
        });
        bytes.sum()
    }

    /// Heap memory used by the table, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        let text = |text: &String| text.capacity() + ALLOCATION_OVERHEAD_BYTES;
        let row = |row: &ServiceTrafficRow| {
            let names: usize = row.callers.iter().map(|caller| text(&caller.name)).sum();
            let callers = row.callers.capacity() * size_of::<CallerTrafficRow>();
            text(&row.name)
                + names
                + callers
                + row.latency.heap_bytes()
                + 2 * ALLOCATION_OVERHEAD_BYTES
        };
        self.0.capacity() * size_of::<ServiceTrafficRow>()
            + self.0.iter().map(row).sum::<usize>()
            + self.instance_rows_heap_bytes()
    }
}

impl ServiceTrafficRow {
    pub(crate) fn merge_caller_row(&mut self, other: &CallerTrafficRow) {
        let position = self
            .callers
            .binary_search_by(|row| (row.kind, &row.name).cmp(&(other.kind, &other.name)));
        let row = find_or_insert(&mut self.callers, position, || CallerTrafficRow {
            kind: other.kind,
            name: other.name.clone(),
            ..CallerTrafficRow::default()
        });
        row.guest |= other.guest;
        row.total = row.total.saturating_add(other.total);
        row.errors = row.errors.saturating_add(other.errors);
        row.open = row.open.saturating_add(other.open);
    }

    pub(crate) fn merge_instance_row(&mut self, other: &InstanceTrafficRow) {
        let position = self
            .instances
            .binary_search_by(|row| row.sort_key().cmp(&other.sort_key()));
        let row = find_or_insert(&mut self.instances, position, || InstanceTrafficRow {
            host: other.host.clone(),
            id: other.id.clone(),
            version: other.version.clone(),
            ..InstanceTrafficRow::default()
        });
        row.merge_counts(other);
    }

    pub(crate) fn has_errors(&self) -> bool {
        self.callers.iter().any(|caller| caller.errors > 0)
    }

    /// Returns the sum of one counter over all callers.
    pub(crate) fn sum_over_callers(&self, counter: impl Fn(&CallerTrafficRow) -> u64) -> u64 {
        self.callers
            .iter()
            .map(counter)
            .fold(0, u64::saturating_add)
    }
}

impl InstanceTrafficRow {
    /// The row's sort key. It includes the version, because a static instance may keep its ID
    /// across versions.
    pub(crate) fn sort_key(&self) -> [&str; 3] {
        [&self.host, &self.id, &self.version]
    }

    /// Adds the counts of another row.
    pub(crate) fn merge_counts(&mut self, other: &Self) {
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.total = self.total.saturating_add(other.total);
        self.errors = self.errors.saturating_add(other.errors);
        self.unobserved = self.unobserved.saturating_add(other.unobserved);
        self.latency.add(&other.latency);
    }
}

fn find_or_insert<T>(
    rows: &mut Vec<T>,
    position: Result<usize, usize>,
    new: impl FnOnce() -> T,
) -> &mut T {
    let index = position.unwrap_or_else(|index| {
        rows.insert(index, new());
        index
    });
    &mut rows[index]
}
