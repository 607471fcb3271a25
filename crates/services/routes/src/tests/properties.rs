//! Properties that hold for any records.

use proptest::prelude::*;

use super::*;

/// Few distinct values, so that collisions of every kind are frequent.
fn any_service() -> impl Strategy<Value = InstanceRecord> {
    let port = (
        prop::sample::select(vec!["tcp", "udp", "TCP", ""]),
        prop::sample::select(vec![0_u16, 80, 8080, 65535]),
        prop::sample::select(vec![0_u16, 80, 81]),
        prop::sample::select(vec!["10.0.0.1", "10.0.0.2", "fd00::1", "", "0.0.0.0", "x"]),
        prop::sample::select(vec![
            ServicePortOwnership::Holding,
            ServicePortOwnership::Holding,
            ServicePortOwnership::Acting,
            ServicePortOwnership::Waiting,
        ]),
    );
    let port = port.prop_map(|(kind, port, service_port, ip, claim_state)| Port {
        kind: kind.into(),
        port,
        service_port,
        ip: ip.into(),
        reachability: PortReachability::Public,
        claim_state,
    });
    let status = prop::sample::select(vec![0_i64, 0, 0, 1, 2, 3, 4]).prop_map(Status::from_wire);
    let mode = prop::sample::select(vec!["", "http", "tcp", "ws", "grpc"]);
    let ports = prop::option::of(prop::collection::vec(port, 0..4));
    (
        "[ab]",
        "[123]",
        "[xyz]?",
        0..4_i128,
        ports,
        990..1_000_i128,
        mode,
        status,
    )
        .prop_map(
            |(hostname, id, name, created, ports, updated, mode, status)| InstanceRecord {
                id,
                name,
                image: "image:1".into(),
                created: seconds(created),
                hostname,
                ports,
                updated: seconds(updated),
                proxy_mode: mode.into(),
                weight: None,
                locality: None,
                tags: catalog::Tags::default(),
                status,
            },
        )
}

proptest! {
    #[test]
    fn order_of_arrival_does_not_matter(
        (services, shuffled) in prop::collection::vec(any_service(), 0..12)
            .prop_flat_map(|list| (Just(list.clone()), Just(list).prop_shuffle()))
    ) {
        prop_assert_eq!(routes(&services), routes(&shuffled));
    }

    #[test]
    fn routes_do_not_depend_on_earlier_snapshots(
        services in prop::collection::vec(any_service(), 0..30),
        steps in prop::collection::vec(0..6_usize, 0..8),
    ) {
        let mut state = CatalogState::new("here", "test");
        let now = now();
        let mut router = Router::default();
        let mut services = services.into_iter().enumerate();
        for step in steps {
            for (number, mut service) in services.by_ref().take(step) {
                // Each record is newer than the one that it replaces.
                service.updated = seconds(900 + number as i128);
                state.merge_record(service, RecordAuthor::Own, now).unwrap();
            }
            prop_assert_eq!(router.apply_snapshot(state.snapshot()), &Routes::from_snapshot(state.snapshot()));
        }
        let empty = Snapshot::empty("here", "test");
        prop_assert_eq!(router.apply_snapshot(&empty), &Routes::default());
    }

    #[test]
    fn health_does_not_change_port_ownership(services in prop::collection::vec(any_service(), 0..12)) {
        let key = |record: InstanceRecord| ((record.hostname.clone(), record.id.clone()), record);
        let services: BTreeMap<_, _> = services.into_iter().map(key).collect();
        let mut healthy = services.clone();
        for service in healthy.values_mut().filter(|service| !service.is_tombstone()) {
            service.status = Status::Alive;
        }
        let (now, healthy) = (routes(services.values()), routes(healthy.values()));
        for (port, route) in &healthy.by_port {
            let owner = |route: &Route| (route.service.clone(), route.mode);
            match now.by_port.get(port) {
                Some(now) => prop_assert_eq!(owner(now), owner(route)),
                None => prop_assert_eq!(route.mode, ProxyMode::Tcp),
            }
        }
        prop_assert!(now.by_port.keys().all(|port| healthy.by_port.contains_key(port)));
        prop_assert!(now.excluded.iter().all(|exclusion| healthy.excluded.contains(exclusion)));
    }

    #[test]
    fn route_invariants_hold(services in prop::collection::vec(any_service(), 0..12)) {
        let snapshot = &snapshot(&services);
        let routes = Routes::from_snapshot(snapshot);
        let tcp = routes.by_port.iter().map(|entry| (Protocol::Tcp, entry));
        let udp = routes.udp.iter().map(|entry| (Protocol::Udp, entry));
        for (protocol, (service_port, route)) in tcp.chain(udp) {
            prop_assert!(*service_port != 0);
            prop_assert!(!route.has_no_endpoints() || route.mode != ProxyMode::Tcp);
            prop_assert!(route.endpoints.is_sorted());
            for pair in route.endpoints.windows(2) {
                prop_assert!(pair[0] != pair[1], "doubled {:?}", pair[0]);
            }
            for endpoint in &route.endpoints {
                let service = snapshot.instance_by_host_and_id(&endpoint.hostname, &endpoint.id).unwrap();
                prop_assert!(service.is_alive());
                prop_assert_eq!(&service.name, &route.service);
                if protocol == Protocol::Tcp {
                    prop_assert_eq!(service.parsed_proxy_mode(), Some(route.mode));
                }
                let offered = service.port_list().iter().any(|port| {
                    port.service_port == *service_port
                        && port.protocol() == Some(protocol)
                        && port.port == endpoint.address.port()
                        && InstanceRecord::port_ip_address(port) == Some(endpoint.address.ip())
                });
                prop_assert!(offered, "{endpoint:?} is not among {service:?}");
            }
        }
        // Every alive instance is, for each service port it offers, either routed or excluded.
        for service in snapshot.instances().filter(|service| service.is_alive()) {
            for port in service.port_list() {
                let Some(protocol) = port.protocol().filter(|_| port.service_port != 0) else {
                    continue;
                };
                let routes_of_protocol = match protocol {
                    Protocol::Tcp => &routes.by_port,
                    Protocol::Udp => &routes.udp,
                };
                let route = routes_of_protocol.get(&port.service_port);
                let routed = route.is_some_and(|route| route.endpoints.iter().any(|endpoint| {
                    endpoint.hostname == service.hostname && endpoint.id == service.id
                }));
                let excluded = routes.excluded.iter().any(|exclusion| {
                    (exclusion.protocol, exclusion.service_port) == (protocol, port.service_port)
                        && exclusion.hostname == service.hostname
                        && exclusion.id == service.id
                });
                prop_assert!(routed != excluded, "{service:?}: routed {routed}, excluded {excluded}");
            }
        }
    }
}
