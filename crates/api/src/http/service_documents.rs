//! Documents of `/api/v2` about services and their instances. Pure functions of a snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use catalog::{Service, Snapshot};
use host::compact::set_of;
use serde::{Serialize, Serializer};

use crate::schema::{Counts, Instance, Instances, ServiceSummary, Services, encode, mode_of};

/// Number of instances and services in a snapshot.
#[derive(Debug)]
pub(super) struct Totals {
    pub(super) instances: Counts,
    /// Services with an instance that is not removed.
    pub(super) services: usize,
}

impl Totals {
    pub(super) fn of(snapshot: &Snapshot) -> Self {
        let existing = snapshot
            .listed()
            .filter(|record| !is_removed(snapshot, record));
        let names: BTreeSet<&str> = set_of(existing.map(|service| service.name.as_str()));
        Self {
            instances: Counts::of(snapshot, snapshot.listed()),
            services: names.len(),
        }
    }
}

fn is_removed(snapshot: &Snapshot, record: &Service) -> bool {
    record.is_tombstone() && !snapshot.is_down(record)
}

/// `/api/v2/services`: one summary per service.
pub(super) fn summaries(snapshot: &Snapshot) -> String {
    let mut by_name: BTreeMap<&str, Vec<&Arc<Service>>> = BTreeMap::new();
    for service in snapshot.listed() {
        by_name.entry(&service.name).or_default().push(service);
    }
    let services = by_name.into_iter().map(|(name, instances)| {
        let existing = || instances.iter().filter(|record| !record.is_tombstone());
        let hosts: BTreeSet<&str> = set_of(existing().map(|record| record.hostname.as_str()));
        let down = || instances.iter().filter(|record| snapshot.is_down(record));
        let ports = existing()
            .chain(down())
            .flat_map(|record| record.port_list());
        let counts = Counts::of(snapshot, instances.iter().copied());
        let named_ports = ports.clone().filter(|port| port.is_named());
        let service_ports = ports.map(|port| port.service_port);
        let strongest = instances.iter().min_by_key(|record| {
            let claims = record.port_list().iter();
            let claims = claims.filter(|port| port.service_port > 0);
            (
                record.is_tombstone(),
                claims.map(|port| port.standing).min().unwrap_or_default(),
                record.created,
                &record.hostname,
                &record.id,
            )
        });
        ServiceSummary {
            name: name.to_owned(),
            state: counts.state(),
            instances: counts,
            hosts: hosts.len(),
            dead_hosts: down().map(|record| record.hostname.clone()).collect(),
            service_ports: service_ports.filter(|port| *port > 0).collect(),
            named_ports: named_ports.map(|port| port.port).collect(),
            mode: strongest
                .map(|service| mode_of(service))
                .unwrap_or_default(),
        }
    });
    encode(&Services {
        version: snapshot.changes,
        services: services.collect(),
    })
}

/// A record that is converted while it is written, so that a large document needs no copy of the catalog.
struct Converted<'a>(&'a Snapshot, &'a Service);

impl Serialize for Converted<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Instance::of(self.0, self.1).serialize(serializer)
    }
}

/// A list of instances, which are those of one service if it has a name.
pub(super) fn instances<'a>(
    snapshot: &Snapshot,
    name: Option<&str>,
    instances: impl Iterator<Item = &'a Arc<Service>>,
) -> String {
    encode(&Instances {
        version: snapshot.changes,
        name: name.map(str::to_owned),
        instances: instances
            .map(|service| Converted(snapshot, service))
            .collect(),
    })
}
