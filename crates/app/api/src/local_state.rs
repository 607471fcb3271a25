//! Adapts the catalog state for a client on this host, such as `sidecar haproxy-api`.
//!
//! A static file entry may name the host itself, for a per-host service such as a cache. The agent
//! announces that entry at the host's advertised address, with a `Locality` that keeps traffic on
//! the host.
//!
//! Clients of the state document do not understand `Locality`. They would spread their requests
//! over all hosts, and the server would no longer see them as local clients. So in their copy of
//! the state, this host's instance has the loopback address that the host's name resolves to. While
//! that instance is healthy, the same service's instances on other hosts get that address too.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use catalog::{CatalogState, HostRecords, InstanceRecord, LocalHost, Port, Snapshot};
use net::http_client::url_host_and_port;

/// Identifies a port of a service across hosts: service name, protocol, real port and service port.
type PortKey<'a> = (&'a str, &'a str, u16, u16);

/// Returns a copy of the snapshot in which static file entries that name this host have loopback
/// addresses.
pub(crate) fn snapshot_for_local_client(snapshot: &Snapshot, host: &LocalHost) -> Snapshot {
    let mut local = snapshot.clone();
    let loopback = loopback_addresses(snapshot, host);
    if loopback.is_empty() {
        return local;
    }
    for (name, records) in &snapshot.hosts {
        let replaced = Vec::from_iter(
            records
                .instances()
                .map(|record| with_port_addresses(record, &loopback)),
        );
        if replaced.iter().all(Option::is_none) {
            continue;
        }
        let mut state = CatalogState::new(&snapshot.hostname, &snapshot.cluster_name);
        for (record, replaced) in records.instances().zip(replaced) {
            let record = replaced.map_or_else(|| record.clone(), Arc::new);
            state.add_copied_record(record, Instant::now());
        }
        if let Some(mirrored) = state.snapshot().hosts.get(name) {
            let mut mirrored = HostRecords::clone(mirrored);
            mirrored.last_updated = records.last_updated;
            mirrored.last_changed = records.last_changed;
            local.hosts.insert_mut(name.clone(), Arc::new(mirrored));
        }
    }
    local
}

/// Returns whether a webhook listener's URL points to this host.
pub(crate) fn is_local_url(url: &str, host: &LocalHost) -> bool {
    let Some(address) = url_host_and_port(url) else {
        return false;
    };
    let name = address.host.to_ascii_lowercase();
    match name.parse::<IpAddr>() {
        Ok(ip) => ip.is_loopback() || host.is_own_address(ip),
        Err(_) => name.is_empty() || name == "localhost" || host.own_dns_names.contains(&name),
    }
}

/// Returns the loopback address for each port that a local client should reach over loopback.
///
/// These are the ports of this host's healthy instances whose static file entry names the host
/// itself. The loopback address is the one to which the host's own name resolves.
fn loopback_addresses<'a>(
    snapshot: &'a Snapshot,
    host: &LocalHost,
) -> BTreeMap<PortKey<'a>, IpAddr> {
    let is_of_own_name = |ip: &IpAddr| {
        let mut names = host.own_dns_names.iter();
        names.any(|name| host.static_addresses.get(name) == Some(ip))
    };
    let local_address = |port: &Port| {
        let announced = SocketAddr::new(InstanceRecord::port_ip_address(port)?, port.port);
        Some(host.local_address_for(port.protocol()?, announced).ip()).filter(is_of_own_name)
    };
    let own = snapshot.hosts.get(&snapshot.hostname).into_iter();
    let own = own.flat_map(|records| records.instances());
    let mut addresses = BTreeMap::new();
    for record in own.filter(|record| record.is_alive() && record.locality.is_some()) {
        for port in record.public_ports() {
            addresses.extend(local_address(port).map(|ip| (port_key(record, port), ip)));
        }
    }
    addresses
}

/// Returns a copy of the record with its ports' addresses replaced from `addresses`; `None` if no
/// port matches.
fn with_port_addresses(
    record: &InstanceRecord,
    addresses: &BTreeMap<PortKey<'_>, IpAddr>,
) -> Option<InstanceRecord> {
    let address_of = |port: &Port| {
        addresses
            .get(&port_key(record, port))
            .copied()
            .filter(|_| !port.has_host_only_address())
    };
    // Leave a record without a `Locality` unchanged. Only a static file entry that names the host
    // itself should get a loopback address, and such an entry always has a `Locality`. An entry
    // with an explicit address keeps that address.
    if record.locality.is_none()
        || record
            .port_list()
            .iter()
            .all(|port| address_of(port).is_none())
    {
        return None;
    }
    let mut replaced = record.clone();
    for port in replaced.ports.iter_mut().flatten() {
        if let Some(ip) = address_of(port) {
            port.ip = ip.to_string();
        }
    }
    Some(replaced)
}

fn port_key<'a>(record: &'a InstanceRecord, port: &'a Port) -> PortKey<'a> {
    (&record.name, &port.kind, port.port, port.service_port)
}

#[cfg(test)]
mod tests {
    use catalog::{Protocol, json};

    use super::*;

    const ALIVE: u8 = 0;
    const UNHEALTHY: u8 = 2;

    fn record(host: &str, ip: &str, status: u8, locality: &str) -> Arc<InstanceRecord> {
        let text = format!(
            r#"{{"ID":"1","Name":"cache","Hostname":"{host}","Updated":"2026-01-01T00:00:00Z","Status":{status},
            "Ports":[{{"Type":"tcp","Port":6379,"ServicePort":9000,"IP":"{ip}"}}],"Locality":"{locality}"}}"#
        );
        Arc::new(json::decode_record(text.as_bytes()).unwrap())
    }

    /// Returns the address of each instance, as a program on the host `a` gets it.
    fn addresses(own_ip: &str, own_status: u8) -> Vec<String> {
        let mut state = CatalogState::new("a", "lab");
        for record in [
            record("a", own_ip, own_status, "host"),
            record("b", "10.0.0.2", ALIVE, "host"),
            record("c", "10.0.0.3", ALIVE, ""),
        ] {
            state.add_copied_record(record, Instant::now());
        }
        let loopback = "127.0.1.1".parse().unwrap();
        let host = LocalHost {
            address: "10.0.0.1".parse().ok(),
            own_dns_names: ["a".to_owned()].into(),
            static_addresses: [("a".to_owned(), loopback)].into(),
            loopback_ports: [((Protocol::Tcp, 6379), loopback)].into(),
            ..LocalHost::default()
        };
        let local = snapshot_for_local_client(state.snapshot(), &host);
        Vec::from_iter(
            local
                .instances()
                .map(|record| record.port_list()[0].ip.clone()),
        )
    }

    #[test]
    fn healthy_own_instance_stands_for_its_counterparts() {
        for own_ip in ["10.0.0.1", "127.0.1.1"] {
            assert_eq!(
                addresses(own_ip, ALIVE),
                ["127.0.1.1", "127.0.1.1", "10.0.0.3"]
            );
        }
    }

    #[test]
    fn listener_is_local_at_any_address_or_name_of_the_host() {
        let host = LocalHost {
            address: "10.0.0.1".parse().ok(),
            own_dns_names: ["a".to_owned()].into(),
            ..LocalHost::default()
        };
        let is_local = |name| is_local_url(&format!("http://{name}:7778/update"), &host);
        assert!(
            ["127.0.0.1", "[::1]", "localhost", "10.0.0.1", "A"]
                .into_iter()
                .all(is_local)
        );
        assert!(!["10.0.0.2", "b"].into_iter().any(is_local));
    }

    #[test]
    fn other_hosts_keep_their_addresses_without_such_an_instance() {
        for (own_ip, status) in [("10.0.0.1", UNHEALTHY), ("127.0.0.1", ALIVE)] {
            assert_eq!(addresses(own_ip, status), [own_ip, "10.0.0.2", "10.0.0.3"]);
        }
    }
}
