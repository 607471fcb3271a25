//! Chooses the entries of the services file: a name for each service port. No I/O.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use api::schema::{Instances, Routes, UnroutedReason};
use catalog::{Protocol, Timestamp};
use dns::names::assign_dns_labels;

/// Ports by name and protocol (`tcp` or `udp`).
pub(super) type PortsByName = BTreeMap<(String, &'static str), u16>;

/// The port names to write to the services file, and a message for each omitted service that says
/// why it was omitted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PortNameEntries {
    pub(super) ports: PortsByName,
    pub(super) left_out: BTreeSet<String>,
}

/// Returns a named entry for each service port. Unhealthy services are included, because a
/// service keeps its port as long as it exists.
///
/// If several services ask for the same port, only one of them gets the entry:
///
/// - If the port has a route, it is the service to which the agent routes the port.
/// - Otherwise it is the service with the oldest instance. Services to which the agent has denied
///   the port in favour of another service are not considered.
pub(super) fn build_port_name_entries(instances: &Instances, routes: &Routes) -> PortNameEntries {
    let mut entries = PortNameEntries::default();
    add_protocol_entries(&mut entries, Protocol::Tcp, instances, routes);
    add_protocol_entries(&mut entries, Protocol::Udp, instances, routes);
    entries
}

fn add_protocol_entries(
    entries: &mut PortNameEntries,
    protocol: Protocol,
    instances: &Instances,
    routing: &Routes,
) {
    let routes = match protocol {
        Protocol::Tcp => &routing.routes,
        Protocol::Udp => &routing.udp_routes,
    };
    let protocol = protocol.as_str();
    let excluded = routing.excluded.iter();
    let lost = excluded.filter(|claim| {
        claim.reason == UnroutedReason::PortOwned && claim.protocol.as_str() == protocol
    });
    let lost: HashSet<_> = lost
        .map(|claim| (&claim.service, claim.service_port))
        .collect();
    let never = Timestamp::from_unix_nanos(i128::from(i64::MAX));
    let mut oldest: HashMap<&str, Timestamp> = HashMap::new();
    let mut owners: BTreeMap<u16, (Timestamp, &str)> = BTreeMap::new();
    let instances = instances.instances.iter();
    for instance in instances.filter(|instance| !instance.is_tombstone()) {
        let claim = (instance.created.parse().unwrap_or(never), &*instance.name);
        let ports = instance.ports.iter();
        for port in ports.filter(|port| {
            port.service_port > 0 && port.kind.as_str().eq_ignore_ascii_case(protocol)
        }) {
            if lost.contains(&(&instance.name, port.service_port)) {
                continue;
            }
            let since = oldest.entry(&instance.name).or_insert(never);
            *since = claim.0.min(*since);
            let owner = owners.entry(port.service_port).or_insert(claim);
            *owner = claim.min(*owner);
        }
    }
    for route in routes {
        if let Some((_, owner)) = owners.get_mut(&route.service_port) {
            *owner = &route.service;
        }
    }
    let mut ports_of: BTreeMap<&str, Vec<u16>> = BTreeMap::new();
    for (port, (_, owner)) in owners {
        ports_of.entry(owner).or_default().push(port);
    }
    let age = |name: &str| oldest.get(name).copied().unwrap_or(never);
    let named = assign_dns_labels(ports_of.keys().copied(), age);
    let ports = &mut entries.ports;
    for (label, service) in &named.by_label {
        let owned = &ports_of[service];
        ports.insert((label.clone(), protocol), owned[0]);
        // A service with several ports also gets the entry `SERVICE-PORT` for each port. Such an
        // entry is skipped if another service already has that name.
        for port in owned.iter().filter(|_| owned.len() > 1) {
            ports
                .entry((format!("{label}-{port}"), protocol))
                .or_insert(*port);
        }
    }
    entries.left_out.extend(named.nameless);
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn instance(name: &str, status: &str, second: u8, ports: &[(&str, u16)]) -> Value {
        let port = |(kind, port): &(&str, u16)| json!({ "type": kind, "service_port": port });
        json!({
            "id": "1", "hostname": "h", "name": name, "status": status,
            "created": format!("2026-02-03T12:00:{second:02}Z"),
            "ports": Vec::from_iter(ports.iter().map(port)),
        })
    }

    #[test]
    fn ports_are_named_after_their_owners() {
        let web_ports = [("tcp", 10080), ("tcp", 10443), ("udp", 10053)];
        let instances = [
            instance("web", "Alive", 5, &web_ports),
            instance("web", "Unhealthy", 1, &[("tcp", 10080)]),
            // The oldest claim, but the port is routed to the other service.
            instance("old_web", "Unhealthy", 0, &[("tcp", 10080)]),
            instance("Orders.DB", "Unhealthy", 2, &[("tcp", 10432)]),
            instance("newer", "Unhealthy", 3, &[("tcp", 10432)]),
            instance("waiting", "Alive", 0, &[("tcp", 10432)]),
            instance("orders_db", "Alive", 9, &[("tcp", 10433)]),
            instance("web-10443", "Alive", 1, &[("tcp", 10500)]),
            instance("gone", "Tombstone", 1, &[("tcp", 10600)]),
            instance("no-port", "Alive", 1, &[("tcp", 0)]),
        ];
        let route =
            json!({ "service_port": 10080, "service": "web", "mode": "http", "endpoints": [] });
        let waiting = json!({ "service_port": 10432, "protocol": "tcp", "service": "waiting", "reason": "port-owned" });
        let instances = from_value(json!({ "instances": instances })).unwrap();
        let named = build_port_name_entries(
            &instances,
            &from_value(json!({ "routes": [route], "excluded": [waiting] })).unwrap(),
        );
        let ports = [
            ("orders-db", "tcp", 10432),
            ("web", "tcp", 10080),
            ("web", "udp", 10053),
            ("web-10080", "tcp", 10080),
            ("web-10443", "tcp", 10500),
        ];
        let ports = ports.map(|(name, protocol, port)| ((name.to_owned(), protocol), port));
        assert_eq!(named.ports, ports.into());
        let [reason] = Vec::from_iter(named.left_out).try_into().unwrap();
        assert!(reason.starts_with("orders_db has no DNS name: orders-db"));
    }
}
