use catalog::{Protocol, Status};

use super::*;
use proxy::test_data;

const PORT: u16 = 10_000;

fn endpoint(port: u16) -> ServiceEndpoint {
    ((Protocol::Tcp, PORT), ([10, 0, 0, 1], port).into())
}

/// A snapshot with instances named after their ports.
fn snapshot(instances: &[(u16, Status)]) -> Snapshot {
    test_data::snapshot(instances.iter().map(|&(port, status)| InstanceRecord {
        status,
        ..test_data::instance_record("here", &port.to_string(), "db", &[(PORT, port)])
    }))
}

/// Endpoints that have just left their route.
fn after_removal(ports: &[u16], snapshot: &Snapshot) -> RemovedEndpoints {
    let mut removed = RemovedEndpoints::default();
    for port in ports {
        removed.track_removed_endpoint(endpoint(*port), ("here".to_owned(), port.to_string()));
    }
    removed.mark_dead_endpoints(snapshot, &BTreeSet::new(), Instant::now());
    removed
}

/// Ports of the lingering and of the dead endpoints.
fn ports(removed: &RemovedEndpoints) -> (Vec<u16>, Vec<u16>) {
    let lingering = removed.kept_open_addresses().map(|address| address.port());
    let dead = removed.dead.keys().map(|(_, address)| address.port());
    (lingering.collect(), dead.collect())
}

#[test]
fn endpoints_linger_while_alive_or_draining() {
    let instances = [
        (1, Status::Alive),
        (2, Status::Draining),
        (3, Status::Unhealthy),
        (4, Status::Tombstone),
    ];
    let mut removed = after_removal(&[1, 2, 3, 4, 5], &snapshot(&instances));
    assert_eq!(ports(&removed), (vec![1, 2], vec![3, 4, 5]));
    let later = snapshot(&[(1, Status::Alive), (2, Status::Tombstone)]);
    removed.mark_dead_endpoints(&later, &BTreeSet::new(), Instant::now());
    assert_eq!(ports(&removed), (vec![1], vec![2, 3, 4, 5]));
}

#[test]
fn recovered_endpoint_keeps_its_connections() {
    let mut removed = after_removal(&[1, 2], &snapshot(&[(3, Status::Alive)]));
    assert_eq!(
        removed.take_endpoints_to_close(),
        [1, 2].map(endpoint).into()
    );
    removed.remove(&endpoint(1));
    assert_eq!(removed.take_endpoints_to_close(), [endpoint(2)].into());
    assert_eq!(removed.take_endpoints_to_close(), BTreeSet::new());
    assert_eq!(ports(&removed), (vec![], vec![2]));
}

#[test]
fn connections_to_a_host_without_an_agent_end_when_it_is_lost() {
    let mut orphaned = snapshot(&[(1, Status::Tombstone)]);
    orphaned.members.remove_mut("here");
    let mut removed = after_removal(&[1], &orphaned);
    assert_eq!(ports(&removed), (vec![1], vec![]));
    let hosts = removed.hosts_without_agent(&orphaned);
    assert_eq!(hosts, BTreeSet::from([endpoint(1).1.ip()]));
    removed.mark_dead_endpoints(&orphaned, &hosts, Instant::now());
    assert_eq!(ports(&removed), (vec![], vec![1]));
    assert!(removed.hosts_without_agent(&orphaned).is_empty());
}

#[test]
fn dead_endpoints_expire_and_are_limited() {
    let (mut removed, start) = (RemovedEndpoints::default(), Instant::now());
    let after = |seconds: u16| start + Duration::from_secs(seconds.into());
    for port in 1..=10_000 {
        removed.mark_dead(endpoint(port), after(port));
    }
    removed.prune_dead(after(10_000));
    assert_eq!(removed.dead_endpoint_count(), DEAD_ENDPOINTS_MAX);
    assert!(!ports(&removed).1.contains(&1));
    removed.prune_dead(after(9_999) + DEAD_ENDPOINT_TTL);
    assert_eq!(ports(&removed).1, [10_000]);
}

#[test]
fn local_endpoint_behind_nat_lingers_while_its_instance_drains() {
    let (mut removed, local) = (RemovedEndpoints::default(), IpAddr::from([10, 9, 0, 5]));
    removed.record_local_addresses(&LocalHost {
        address: Some(endpoint(1).1.ip()),
        nat_local_addresses: [((Protocol::Tcp, 1), local)].into(),
        ..LocalHost::default()
    });
    let current = snapshot(&[(1, Status::Draining)]);
    let endpoints = [1, 2].map(|port| (endpoint(port).0, (local, port).into()));
    removed.track_inherited(endpoints.into(), &current, Instant::now());
    removed.record_local_addresses(&LocalHost::default());
    removed.mark_dead_endpoints(&current, &BTreeSet::new(), Instant::now());
    assert_eq!(ports(&removed), (vec![1], vec![2]));
}

#[test]
fn adopted_endpoints_are_compared_with_the_current_snapshot() {
    let mut removed = RemovedEndpoints::default();
    let current = snapshot(&[(1, Status::Alive), (2, Status::Draining)]);
    removed.track_inherited([1, 2, 3].map(endpoint).into(), &current, Instant::now());
    assert_eq!(ports(&removed), (vec![1, 2], vec![3]));
}
