//! Calls made by guests (machines that use services without being cluster members). A guest reports
//! its calls to the member that it is connected to, which records them with those of its own host.
//!
//! Only the call counts are used. Latencies and errors would mostly describe the guest's network,
//! and alarm the operators of a service that works.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use proxy::calls::CallCountUnit;
use serde::{Deserialize, Serialize};
use sys::lock;

use crate::{
    hour::DataPlaneTrafficSample,
    table::{CallerKind, CallerTrafficRow, TrafficTable},
};

/// Calls of a guest to one service. This is a wire format: JSON keys may be added, but never
/// changed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GuestServiceCalls {
    /// Name of the service.
    pub service: String,
    /// Whether the calls are requests or connections.
    pub unit: CallCountUnit,
    /// Number of calls since the last report.
    pub total: u32,
    /// Connections that are open now.
    pub open: u32,
}

/// Builds a guest's report from one sample of its proxy.
pub(crate) fn guest_calls_from_sample(sample: &DataPlaneTrafficSample) -> Vec<GuestServiceCalls> {
    let mut both = sample.calls.clone();
    both.merge_rows(sample.open.rows());
    let count = |sum: u64| u32::try_from(sum).unwrap_or(u32::MAX);
    let rows = both.rows().iter().map(|row| GuestServiceCalls {
        service: row.name.clone(),
        unit: row.unit,
        total: count(row.sum_over_callers(|caller| caller.total)),
        open: count(row.sum_over_callers(|caller| caller.open)),
    });
    rows.filter(|calls| calls.total > 0 || calls.open > 0)
        .collect()
}

/// The traffic reports that this member has received from its guests.
#[derive(Debug, Default)]
pub(crate) struct GuestReports {
    /// Reported calls that have not been added to a sample yet.
    calls: TrafficTable,
    /// Name and open connections of each connected guest, by the number of its
    /// [`GuestTrafficRecorder`].
    connected: BTreeMap<u64, (String, TrafficTable)>,
    next_number: u64,
}

impl GuestReports {
    /// Moves the reported calls into a sample.
    pub(crate) fn drain_into_sample(&mut self, sample: &mut DataPlaneTrafficSample) {
        sample
            .calls
            .merge_rows(std::mem::take(&mut self.calls).rows());
        for (_, open) in self.connected.values() {
            sample.open.merge_rows(open.rows());
        }
    }

    /// Returns the distinct names of the connected guests. Several machines may share a name,
    /// because they may use the same invitation.
    pub(crate) fn connected_guest_names(&self) -> Vec<String> {
        let names = BTreeSet::from_iter(self.connected.values().map(|(name, _)| name.as_str()));
        names.into_iter().map(str::to_owned).collect()
    }
}

/// Records the traffic reports of one connected guest. When this is dropped, the guest's
/// connections no longer count as open.
#[derive(Debug)]
pub struct GuestTrafficRecorder {
    reports: Arc<Mutex<GuestReports>>,
    number: u64,
    name: String,
}

impl GuestTrafficRecorder {
    pub(crate) fn new(reports: Arc<Mutex<GuestReports>>, name: String) -> Self {
        let mut all = lock(&reports);
        let number = all.next_number;
        all.next_number += 1;
        all.connected
            .insert(number, (name.clone(), TrafficTable::default()));
        drop(all);
        Self {
            reports,
            number,
            name,
        }
    }

    /// Records the calls and open connections that the guest has reported.
    pub fn record_report(&self, report: &[GuestServiceCalls]) {
        let caller = |total: u32, open: u32| CallerTrafficRow {
            kind: CallerKind::Host,
            name: self.name.clone(),
            guest: true,
            total: total.into(),
            errors: 0,
            open: open.into(),
        };
        let (mut all, mut open) = (lock(&self.reports), TrafficTable::default());
        for calls in report {
            if calls.total > 0 {
                let row = all.calls.row_or_insert(&calls.service, calls.unit);
                row.merge_caller_row(&caller(calls.total, 0));
                row.unobserved += u64::from(calls.total);
            }
            if calls.open > 0 {
                open.row_or_insert(&calls.service, calls.unit)
                    .merge_caller_row(&caller(0, calls.open));
            }
        }
        all.connected.insert(self.number, (self.name.clone(), open));
    }
}

impl Drop for GuestTrafficRecorder {
    fn drop(&mut self) {
        lock(&self.reports).connected.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_count_once_and_open_connections_while_the_guest_lasts() {
        let reports = Arc::<Mutex<GuestReports>>::default();
        let read = || {
            let mut sample = DataPlaneTrafficSample::default();
            lock(&reports).drain_into_sample(&mut sample);
            sample
        };
        let calls = |total, open| GuestServiceCalls {
            service: "db".to_owned(),
            unit: CallCountUnit::Connections,
            total,
            open,
        };
        let guest = GuestTrafficRecorder::new(reports.clone(), "guest-a".to_owned());
        assert_eq!(lock(&reports).connected_guest_names(), ["guest-a"]);
        guest.record_report(&[calls(3, 1)]);
        guest.record_report(&[calls(4, 2)]);
        let first = read();
        assert_eq!(guest_calls_from_sample(&first), [calls(7, 2)]);
        let row = &first.calls.rows()[0];
        assert_eq!((&*row.callers[0].name, row.unobserved), ("guest-a", 7));
        assert_eq!(guest_calls_from_sample(&read()), [calls(0, 2)]);
        drop(guest);
        assert_eq!(guest_calls_from_sample(&read()), []);
        assert_eq!(lock(&reports).connected_guest_names(), [""; 0]);
    }
}
