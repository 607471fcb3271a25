//! Preference for near instances, as the router applies it to a changing cluster.

use std::time::Duration;

use catalog::{Locality, LocalityPolicy, RecordExpiryPolicy};

use super::*;

/// A cluster as `a1` sees it. The letter of a host is its zone. Zones `a` and `b` are in the north,
/// `c` and `d` in the south.
struct Cluster {
    state: CatalogState,
    router: Router,
    start: Instant,
}

impl Cluster {
    fn of(hosts: &[&str]) -> Self {
        let mut cluster = Self {
            state: state("a1", []),
            router: Router::default(),
            start: Instant::now(),
        };
        for host in hosts {
            let region = if *host < "c" { "north" } else { "south" };
            cluster.place(host, &host[..1], region);
        }
        cluster
    }

    fn place(&mut self, host: &str, zone: &str, region: &str) {
        self.state
            .mark_member_up(host, RecordExpiryPolicy::Membership, now());
        let locality = Locality {
            zone: zone.to_owned(),
            region: region.to_owned(),
        };
        self.state.set_locality(host, Some(locality));
    }

    fn run(&mut self, services: impl IntoIterator<Item = InstanceRecord>) {
        for service in services {
            announce(&mut self.state, service);
        }
    }

    fn routes_at(&mut self, second: u64) -> Routes {
        let now = self.start + Duration::from_secs(second);
        self.router
            .apply_snapshot_at(self.state.snapshot(), now)
            .clone()
    }

    /// Returns the percentage of the requests that the hosts with this prefix get.
    fn percent_at(&mut self, second: u64, prefix: &str) -> u32 {
        percent(&self.routes_at(second).by_port[&80], prefix)
    }

    fn deadline_at(&self, second: u64) -> Option<u64> {
        let deadline = self
            .router
            .next_ramp_up_step_at(self.start + Duration::from_secs(second))?;
        Some((deadline - self.start).as_secs())
    }
}

fn percent(route: &Route, prefix: &str) -> u32 {
    let (mut part, mut total) = (0, 0);
    for endpoint in &route.endpoints {
        total += u32::from(endpoint.weight);
        if endpoint.hostname.starts_with(prefix) {
            part += u32::from(endpoint.weight);
        }
    }
    (part * 100 + total / 2) / total
}

#[track_caller]
fn assert_about(percent: u32, expected: u32) {
    assert!(
        percent.abs_diff(expected) <= 1,
        "{percent} %, not {expected} %"
    );
}

/// An instance that prefers its zone.
fn web(host: &str) -> InstanceRecord {
    InstanceRecord {
        locality: Some(LocalityPolicy::Zone),
        ..instance(host, "1", "web", 5, &[(80, 8080)])
    }
}

fn weighing(weight: u8, service: InstanceRecord) -> InstanceRecord {
    InstanceRecord {
        weight: Some(weight),
        ..service
    }
}

#[test]
fn requests_stay_in_the_region_when_the_zone_has_no_instance() {
    let mut cluster = Cluster::of(&["a1", "b1", "c1", "d1"]);
    cluster.run(["b1", "c1", "d1"].map(web));
    let routes = cluster.routes_at(0);
    assert_eq!(hostnames(&routes.by_port[&80].endpoints), ["b1"]);
    assert_eq!(hostnames(&routes.by_port[&80].reserve), ["c1", "d1"]);
}

#[test]
fn overflow_of_the_zone_goes_to_the_region_and_then_elsewhere() {
    let mut cluster = Cluster::of(&["a1", "a2", "a3", "b1", "c1"]);
    // The five hosts send 500 requests, so twice the even share of an instance is ten times its
    // weight.
    cluster.run([
        weighing(15, web("a1")),
        weighing(19, web("b1")),
        weighing(66, web("c1")),
    ]);
    // Of the 300 requests of zone a, its instance takes 150, and that of zone b the 90 that its own
    // zone leaves.
    for (zone, expected) in [("a", 50), ("b", 30), ("c", 20)] {
        assert_about(cluster.percent_at(0, zone), expected);
    }
}

#[test]
fn overflow_goes_to_the_instances_that_have_room() {
    let mut cluster = Cluster::of(&["a1", "c1", "c2", "c3", "d1"]);
    cluster.run(["c1", "d1"].map(web));
    // Each may take the requests of five hosts. Their own zones leave capacity for two and for
    // four.
    assert_about(cluster.percent_at(0, "c"), 33);
}

#[test]
fn near_instances_keep_their_own_weights() {
    let mut cluster = Cluster::of(&["a1", "a2", "b1"]);
    cluster.run([
        weighing(3, web("a1")),
        weighing(7, web("a2")),
        weighing(5, web("b1")),
    ]);
    let routes = cluster.routes_at(0);
    let endpoints = routes.by_port[&80].endpoints.iter();
    assert_eq!(
        Vec::from_iter(endpoints.map(|endpoint| endpoint.weight)),
        [3, 7]
    );
}

#[test]
fn zones_of_one_name_in_two_regions_are_not_near() {
    let mut cluster = Cluster::of(&["a1", "b1"]);
    cluster.place("a2", "a", "south");
    cluster.run(["a2", "b1"].map(web));
    assert_eq!(cluster.percent_at(0, "b1"), 100);
}

#[test]
fn hosts_without_a_region_share_only_their_zone() {
    let mut cluster = Cluster::of(&[]);
    for host in ["a1", "a2", "b1"] {
        cluster.place(host, &host[..1], "");
    }
    cluster.run(["a2", "b1"].map(web));
    assert_eq!(cluster.percent_at(0, "a2"), 100);
}

#[test]
fn oldest_instance_decides_the_preference() {
    let mut cluster = Cluster::of(&["a1", "a2", "b1"]);
    cluster.run(["a1", "a2"].map(web));
    for (locality, expected) in [
        (Some(LocalityPolicy::Zone), &["a1", "a2"][..]),
        (Some(LocalityPolicy::Host), &["a1"]),
        (None, &["a1", "a2", "b1"]),
    ] {
        cluster.run([InstanceRecord {
            locality,
            created: seconds(1),
            ..web("b1")
        }]);
        assert_eq!(
            hostnames(&cluster.routes_at(0).by_port[&80].endpoints),
            expected
        );
    }
}

#[test]
fn requests_leave_a_host_that_moves_to_another_zone() {
    let mut cluster = Cluster::of(&["a1", "a2", "a3"]);
    cluster.run(["a2", "a3"].map(web));
    assert_eq!(cluster.percent_at(0, "a2"), 50);
    cluster.place("a2", "b", "north");
    assert_eq!(cluster.percent_at(1, "a2"), 0);
}

/// Returns a cluster in which the only near instance, that of `a1`, has just returned.
fn returning(adapt: fn(InstanceRecord) -> InstanceRecord) -> Cluster {
    let mut cluster = Cluster::of(&["a1", "c1", "d1"]);
    cluster.run(["c1", "d1"].map(web).map(adapt));
    cluster.routes_at(0);
    cluster.run([adapt(web("a1"))]);
    cluster
}

#[test]
fn returning_instance_gains_a_sixth_every_two_seconds_without_new_records() {
    let mut cluster = returning(|service| service);
    for (second, expected, deadline) in [
        (0, 17, Some(2)),
        (1, 17, Some(2)),
        (2, 33, Some(4)),
        (5, 50, Some(6)),
        (6, 67, Some(8)),
        (9, 83, Some(10)),
        (10, 100, None),
    ] {
        assert_about(cluster.percent_at(second, "a1"), expected);
        assert_eq!(cluster.deadline_at(second), deadline, "at {second} s");
    }
}

#[test]
fn return_starts_from_the_part_that_near_instances_already_have() {
    let mut cluster = Cluster::of(&["a1", "c1"]);
    cluster.run([weighing(10, web("a1")), weighing(90, web("c1"))]);
    assert_about(cluster.percent_at(0, "a1"), 40);
    cluster.run([weighing(90, web("a1"))]);
    for (second, expected) in [(0, 50), (4, 70), (10, 100)] {
        assert_about(cluster.percent_at(second, "a1"), expected);
    }
}

#[test]
fn change_that_leaves_the_near_part_as_it_is_starts_no_return() {
    let mut cluster = Cluster::of(&["a1", "c1", "d1"]);
    cluster.run(["a1", "c1"].map(web));
    cluster.routes_at(0);
    cluster.run([web("d1")]);
    assert!(cluster.routes_at(1).after_ramp_up.is_empty());
    assert_eq!(cluster.deadline_at(1), None);
}

#[test]
fn proxy_that_reloads_for_each_change_gets_the_end_of_a_return_at_once() {
    let mut cluster = returning(|service| service);
    let first = cluster.routes_at(0).with_ramp_up_completed();
    let last = cluster.routes_at(10);
    assert_eq!(first.by_port, last.by_port);
    assert!(last.after_ramp_up.is_empty());
}

#[test]
fn return_at_a_udp_port_leaves_the_tcp_port_of_its_number_alone() {
    let routes = returning(over_udp).routes_at(0);
    assert_about(percent(&routes.udp[&80], "a1"), 17);
    assert!(routes.with_ramp_up_completed().by_port.is_empty());
}

#[test]
fn end_of_a_return_has_the_instances_of_unreachable_hosts_in_reserve() {
    let mut cluster = returning(|service| service);
    cluster.router.set_host(&LocalHost {
        unreachable_members: ["d1".to_owned()].into(),
        ..LocalHost::default()
    });
    let routes = cluster.routes_at(0).with_ramp_up_completed();
    assert_eq!(hostnames(&routes.by_port[&80].reserve), ["c1", "d1"]);
}

#[test]
fn overflow_leaves_room_for_the_requests_of_the_far_region() {
    let mut cluster = Cluster::of(&["a1", "c1", "d1", "d2", "d3"]);
    cluster.place("e1", "e", "west");
    cluster.run(["c1", "e1"].map(web));
    // Each may take the requests of six hosts. Their own regions leave capacity for two and for
    // five.
    assert_about(cluster.percent_at(0, "c1"), 29);
}

#[test]
fn overflow_of_less_than_a_thousandth_stays_near() {
    let mut cluster = Cluster::of(&["a1", "c1"]);
    // The instances of a1 have capacity for 1,200 of 1,201 requests.
    let weights = [
        ("a1", 200),
        ("a1", 100),
        ("c1", 250),
        ("c1", 250),
        ("c1", 250),
        ("c1", 151),
    ];
    for (id, (host, weight)) in weights.into_iter().enumerate() {
        cluster.run([InstanceRecord {
            id: id.to_string(),
            ..weighing(weight, web(host))
        }]);
    }
    let routes = cluster.routes_at(0);
    let endpoints = routes.by_port[&80].endpoints.iter();
    assert!(endpoints.map(|endpoint| endpoint.weight).eq([200, 100]));
}

#[test]
fn full_instances_share_the_rest_of_a_return_by_weight() {
    let mut cluster = Cluster::of(&["a1", "c1", "c2", "c3", "c4"]);
    cluster.run([weighing(10, web("c1")), weighing(40, web("c2"))]);
    cluster.routes_at(0);
    // From now on, the requests of zone c alone exceed the limits of its instances.
    cluster.run([weighing(200, web("a1"))]);
    for (host, expected) in [("a1", 17), ("c1", 17), ("c2", 67)] {
        assert_about(cluster.percent_at(0, host), expected);
    }
}

#[test]
fn return_stays_gradual_when_the_instance_that_stood_in_ends() {
    let mut cluster = Cluster::of(&["a1", "b1", "c1"]);
    cluster.run(["b1", "c1"].map(web));
    assert_eq!(cluster.percent_at(0, "b1"), 100);
    cluster.run([web("a1"), with_status(Status::Tombstone, web("b1"))]);
    assert_about(cluster.percent_at(0, "a1"), 17);
}
