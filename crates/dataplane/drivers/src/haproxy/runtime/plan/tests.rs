use proptest::{collection, prelude::*};

use super::*;
use proxy::test_data::{endpoint, route};

fn target(number: u8) -> DesiredServer {
    // Few names and few addresses, so that names and addresses are shared between targets.
    DesiredServer {
        name: ["node-a", "node-a-1", "b", ""][usize::from(number % 4)].to_owned(),
        address: SocketAddr::from(([10, 0, 0, number / 4], 80)),
        weight: number / 4 + 1,
    }
}

/// Backends as port, kind and the numbers of their targets.
fn backends(backends: &[(u16, PoolKind, &[u8])]) -> DesiredBackends {
    let backend = |&(port, kind, numbers): &(u16, PoolKind, &[u8])| {
        let targets = numbers.iter().copied().map(target).collect();
        (port, DesiredBackend { kind, targets })
    };
    backends.iter().map(backend).collect()
}

fn kinds() -> impl Strategy<Value = PoolKind> {
    prop_oneof![Just(PoolKind::Http), Just(PoolKind::Tcp)]
}

fn pool_kinds() -> impl Strategy<Value = PoolKind> {
    prop_oneof![kinds(), Just(PoolKind::Grpc)]
}

fn desired_backends() -> impl Strategy<Value = DesiredBackends> {
    let desired_backend = (
        kinds(),
        collection::btree_set((0u8..16).prop_map(target), 1..6),
    );
    let desired_backend =
        desired_backend.prop_map(|(kind, targets)| DesiredBackend { kind, targets });
    collection::btree_map(8000u16..8006, desired_backend, 0..6)
}

fn servers() -> impl Strategy<Value = BTreeMap<String, ObservedServer>> {
    let names = (0u8..16, 0u8..4).prop_map(|(number, suffix)| match suffix {
        0 => target(number).name,
        1 => "by.hand".to_owned(),
        suffix => format!("{}.{suffix}", target(number).name),
    });
    let states = prop_oneof![
        Just(ServerState::Ready),
        Just(ServerState::Maintenance),
        Just(ServerState::Other)
    ];
    let address = proptest::option::of((0u8..16).prop_map(|number| target(number).address));
    let server = (address, 0u16..3, states).prop_map(|(address, weight, state)| ObservedServer {
        address,
        weight,
        state,
    });
    collection::btree_map(names, server, 0..5)
}

/// Any state, as manual changes and interrupted batches may leave it.
fn observed() -> impl Strategy<Value = ObservedHaproxyState> {
    let value = prop_oneof![
        (pool_kinds(), 0u16..5)
            .prop_map(|(kind, number)| PreallocatedBackend { kind, number }.to_string()),
        Just("elsewhere".to_owned())
    ];
    let ports = collection::btree_map(7999u16..8007, collection::btree_set(value, 1..3), 0..6);
    let strays = collection::vec(Just("0x1".to_owned()), 0..2);
    let pools = collection::btree_map(
        (pool_kinds(), 0u16..4).prop_map(|(kind, number)| PreallocatedBackend { kind, number }),
        servers(),
        0..12,
    );
    (ports, strays, pools).prop_map(|(ports, strays, pools)| ObservedHaproxyState {
        ports,
        invalid_entries: strays,
        pools,
    })
}

/// Endpoints that connections to a port reach.
fn reached(observed: &ObservedHaproxyState, port: u16) -> Option<BTreeSet<SocketAddr>> {
    let values = observed.ports.get(&port)?;
    assert_eq!(values.len(), 1, "{values:?}");
    let pool: PreallocatedBackend = values.first()?.parse().expect("a port leads to a pool");
    let ready = observed.pools[&pool]
        .values()
        .filter(|server| server.state == ServerState::Ready);
    Some(
        ready
            .map(|server| server.address.expect("an address"))
            .collect(),
    )
}

proptest! {
    #[test]
    fn any_state_converges_to_the_desired_one(observed in observed(), wanted in desired_backends()) {
        // The first plan may free pools for the second.
        let mut after = observed.clone();
        for command in plan_commands(&observed, &wanted).changes {
            after.simulate_command(&command);
        }
        let first = plan_commands(&after, &wanted);
        for command in &first.changes {
            after.simulate_command(command);
        }
        for (port, desired_backend) in &wanted {
            if first.unplaced.contains_key(port) {
                prop_assert!(!after.ports.contains_key(port));
                continue;
            }
            let addresses = desired_backend.targets.iter().map(|server| server.address).collect();
            prop_assert_eq!(reached(&after, *port), Some(addresses));
            let pool: PreallocatedBackend = after.ports[port].first().unwrap().parse().unwrap();
            prop_assert_eq!(pool.kind, desired_backend.kind);
            for servers in pool.self_and_grpc_pool().filter_map(|pool| after.pools.get(&pool)) {
                let ready = servers.values().filter(|server| server.state == ServerState::Ready);
                let weights: BTreeMap<_, _> = ready.map(|server| (server.address, server.weight)).collect();
                let expected = desired_backend.targets.iter();
                let expected = expected.map(|server| (Some(server.address), u16::from(server.weight))).collect();
                prop_assert_eq!(weights, expected);
            }
        }
        prop_assert!(after.ports.keys().all(|port| wanted.contains_key(port)));
        prop_assert!(after.invalid_entries.is_empty());
        let second = plan_commands(&after, &wanted);
        prop_assert_eq!(second.changes, vec![]);
        // The remaining servers are deleted as soon as their connections have ended.
        for command in &second.cleanup {
            after.simulate_command(command);
        }
        let third = plan_commands(&after, &wanted);
        prop_assert_eq!(third.cleanup, vec![]);
        prop_assert_eq!(&third.unplaced, &first.unplaced);
        let is_ready = |server: &ObservedServer| server.state == ServerState::Ready;
        prop_assert!(after.pools.values().flat_map(BTreeMap::values).all(is_ready));
    }

    #[test]
    fn port_never_leads_to_another_service(before in desired_backends(), wanted in desired_backends()) {
        let pools = PreallocatedBackend::all(3, 3);
        let mut observed = predict_state_after_plan(&ObservedHaproxyState::default(), &before, pools);
        let mut commands = std::collections::VecDeque::from(plan_commands(&observed, &wanted).changes);
        while let Some(command) = commands.pop_front() {
            observed.simulate_command(&command);
            if commands.is_empty() {
                commands.extend(plan_commands(&observed, &wanted).changes);
            }
            for port in observed.ports.keys().copied().collect::<Vec<_>>() {
                let reached = reached(&observed, port).unwrap();
                let allowed = [&before, &wanted];
                let servers = allowed.iter().filter_map(|backends| backends.get(&port)).flat_map(|backend| &backend.targets);
                let allowed: BTreeSet<_> = servers.map(|server| server.address).collect();
                prop_assert!(!reached.is_empty(), "{port} leads nowhere after {command}");
                prop_assert!(reached.is_subset(&allowed), "{port}: {reached:?} after {command}");
            }
        }
    }

    #[test]
    fn unchanged_server_gets_no_command(before in desired_backends(), wanted in desired_backends()) {
        let observed = predict_state_after_plan(&ObservedHaproxyState::default(), &before, PreallocatedBackend::all(6, 6));
        let plan = plan_commands(&observed, &wanted);
        let commands: String = plan.changes.iter().chain(&plan.cleanup).map(|command| format!("{command}  \n")).collect();
        for (port, desired_backend) in &wanted {
            let Some(old) = before.get(port).filter(|old| old.kind == desired_backend.kind) else { continue };
            let pool: PreallocatedBackend = observed.ports[port].first().unwrap().parse().unwrap();
            for target in old.targets.intersection(&desired_backend.targets) {
                let (name, _) = find_server(&observed.pools[&pool], target).unwrap();
                let server = format!(" {pool}/{name} ");
                prop_assert!(!commands.contains(&server), "{}", commands);
            }
            let mapped = format!(" {port} ");
            prop_assert!(!commands.contains(&mapped), "{}", commands);
        }
    }

    #[test]
    fn server_name_is_always_one_word(hostname in any::<String>(), id in any::<String>()) {
        let endpoint = Endpoint { hostname, id, address: ([10, 0, 0, 1], 80).into(), weight: 7, tunnel: None, address_ownership: None, is_watched: false };
        let name = desired_server(&endpoint).name;
        prop_assert!(name.len() <= SERVER_NAME_BYTES_MAX);
        prop_assert!(name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-'));
        let pool = PreallocatedBackend { kind: PoolKind::Tcp, number: 7 };
        let line = AdminSocketCommand::AddServer(pool, name.clone(), endpoint.address, 7).to_string();
        prop_assert_eq!(line, format!("add server t7/{name} 10.0.0.1:80 weight 7"));
    }
}

#[test]
fn added_http_server_keeps_idle_connections() {
    let options = |kind| {
        let (pool, address) = (PreallocatedBackend { kind, number: 7 }, ([10, 0, 0, 1], 80));
        let command = AdminSocketCommand::AddServer(pool, "a".to_owned(), address.into(), 7);
        command.to_string().replace("7/a 10.0.0.1:80 weight 7", "")
    };
    assert_eq!(
        [PoolKind::Http, PoolKind::Grpc, PoolKind::Tcp].map(options),
        [
            "add server h pool-max-conn -1 pool-purge-delay 5s",
            "add server g proto h2",
            "add server t"
        ]
    );
}

#[test]
fn shared_address_is_one_server_with_the_largest_weight() {
    let mut route = route("web", ProxyMode::Http, &[]);
    for (id, last, weight) in [("a", 1, 20), ("b", 2, 30), ("c", 1, 30), ("d", 1, 10)] {
        let address = ([10, 0, 0, last], 80).into();
        route.endpoints.push(endpoint(id, address, weight));
    }
    let mut routes = Routes::default();
    routes.by_port.insert(80, route.into());
    let target = |name: &str, last: u8| DesiredServer {
        name: name.to_owned(),
        address: ([10, 0, 0, last], 80).into(),
        weight: 30,
    };
    let targets = BTreeSet::from([target("node-a", 1), target("node-b", 2)]);
    assert_eq!(to_desired_backends(&routes)[&80].targets, targets);
}

#[test]
fn unchanged_state_needs_no_command() {
    let wanted = backends(&[(80, PoolKind::Http, &[0, 5]), (90, PoolKind::Tcp, &[0, 5])]);
    let observed = predict_state_after_plan(
        &ObservedHaproxyState::default(),
        &wanted,
        PreallocatedBackend::all(2, 2),
    );
    assert_eq!(
        plan_commands(&observed, &wanted),
        AdminCommandPlan::default()
    );
}

#[test]
fn ports_without_a_free_pool_are_reported() {
    let wanted = backends(&[80, 81, 82].map(|port| (port, PoolKind::Tcp, &[0][..])));
    let observed = predict_state_after_plan(
        &ObservedHaproxyState::default(),
        &wanted,
        PreallocatedBackend::all(5, 2),
    );
    assert_eq!(observed.ports.keys().copied().collect::<Vec<_>>(), [80, 81]);
    let plan = plan_commands(&observed, &wanted);
    assert_eq!(plan.changes, []);
    assert_eq!(plan.unplaced, BTreeMap::from([(82, PoolKind::Tcp)]));
}

#[test]
fn returning_endpoint_is_enabled_while_it_drains() {
    let both = backends(&[(80, PoolKind::Tcp, &[0, 1])]);
    let one = backends(&[(80, PoolKind::Tcp, &[0])]);
    let mut observed = predict_state_after_plan(
        &ObservedHaproxyState::default(),
        &both,
        PreallocatedBackend::all(0, 1),
    );
    let leaving = plan_commands(&observed, &one);
    let pool: PreallocatedBackend = "t0".parse().unwrap();
    let name = || "node-a-1".to_owned();
    assert_eq!(leaving.changes, [AdminSocketCommand::Disable(pool, name())]);
    assert_eq!(
        leaving.cleanup,
        [AdminSocketCommand::DeleteServer(pool, name())]
    );
    observed.simulate_command(&leaving.changes[0]);
    let returning = plan_commands(&observed, &both);
    assert_eq!(
        returning.changes,
        [AdminSocketCommand::Enable(pool, name())]
    );
}

#[test]
fn names_of_pools_are_read_back_exactly() {
    for pool in PreallocatedBackend::all(3, 3) {
        assert_eq!(pool.to_string().parse(), Ok(pool));
    }
    for text in ["", "h", "h01", "h+1", "x1", "h70000", "ä1"] {
        assert_eq!(text.parse::<PreallocatedBackend>(), Err(()), "{text}");
    }
}
