//! Tracks draining instances, which routes omit. Envoy still gets them, marked as draining, so that
//! it lets their connections finish instead of treating the instances as removed. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use catalog::{InstanceRecord, Snapshot, Status};

use super::names::ClusterKey;
use routes::{self, Endpoint};

/// The endpoints of the draining instances in the newest catalog snapshot, by service and port.
#[derive(Debug, Default)]
pub(super) struct DrainingEndpoints {
    seen: Option<Arc<Snapshot>>,
    by_key: BTreeMap<ClusterKey, BTreeSet<Endpoint>>,
}

static NO_ENDPOINTS: BTreeSet<Endpoint> = BTreeSet::new();

impl DrainingEndpoints {
    /// Updates the draining endpoints from a newer catalog snapshot. Returns each service and port
    /// whose set of draining instances has changed.
    pub(super) fn update_from_snapshot(
        &mut self,
        snapshot: &Arc<Snapshot>,
    ) -> BTreeSet<ClusterKey> {
        let older = self.seen.replace(snapshot.clone());
        let older = older.unwrap_or_else(|| Arc::new(Snapshot::empty("", "")));
        let mut touched = BTreeSet::new();
        for difference in snapshot.changes_since(&older) {
            let [before, after] = [difference.before, difference.after].map(|record| {
                let record = record.filter(|record| record.status == Status::Draining);
                record.map(endpoints_of_instance).unwrap_or_default()
            });
            if before == after {
                continue;
            }
            for (key, endpoint) in before {
                if let Some(endpoints) = self.by_key.get_mut(&key) {
                    endpoints.remove(&endpoint);
                    if endpoints.is_empty() {
                        self.by_key.remove(&key);
                    }
                }
                touched.insert(key);
            }
            for (key, endpoint) in after {
                self.by_key.entry(key.clone()).or_default().insert(endpoint);
                touched.insert(key);
            }
        }
        touched
    }

    /// Returns the draining endpoints of a service at a port.
    pub(super) fn get(&self, key: &ClusterKey) -> &BTreeSet<Endpoint> {
        self.by_key.get(key).unwrap_or(&NO_ENDPOINTS)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &ClusterKey> {
        self.by_key.keys()
    }

    /// Returns all draining endpoints.
    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.by_key.values().flatten()
    }
}

fn endpoints_of_instance(record: &Arc<InstanceRecord>) -> Vec<(ClusterKey, Endpoint)> {
    let addresses = routes::public_tcp_addresses(record).into_iter();
    addresses
        .map(|(port, address)| {
            let endpoint = Endpoint {
                hostname: record.hostname.clone(),
                id: record.id.clone(),
                address,
                weight: record.weight(),
                is_watched: false,
                tunnel: None,
                address_ownership: None,
            };
            ((port, record.name.clone()), endpoint)
        })
        .collect()
}
