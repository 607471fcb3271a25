//! Ownership of a port in a cluster of state machines.

use std::{collections::BTreeMap, time::Duration};

use catalog::{InstanceRecord, ProxyMode, Status, Timestamp};
use discovery::SourceName;
use health::LocalInstanceUpdate;
use memberlist::Event;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand_pcg::Pcg64Mcg;
use routes::Routes;

use crate::{
    drains::DrainOperation,
    state_machine::ClusterStateMachine,
    test_cluster::{TIME_STEP, TestCluster, health_checked_update, member, service},
};

const PORT: u16 = 5432;

/// A cluster, and the containers of its hosts.
struct PortCluster {
    lab: TestCluster,
    /// Containers by ID, each with its host. The status is the result of the health check.
    containers: BTreeMap<String, (usize, InstanceRecord)>,
    /// The service that no host may route the port to.
    forbidden: Option<&'static str>,
    /// Decides the order of messages.
    rng: Pcg64Mcg,
}

impl PortCluster {
    fn new(clock_errors: &[i64], seed: u64) -> Self {
        let mut lab = TestCluster::new(clock_errors);
        for host in 1..clock_errors.len() {
            lab.join(host, 0);
        }
        let mut world = Self {
            lab,
            containers: BTreeMap::new(),
            forbidden: None,
            rng: Pcg64Mcg::seed_from_u64(seed),
        };
        world.run(20);
        world
    }

    /// `shop` on the first host owns the port. `wiki` on the second is healthy and has the older
    /// container.
    fn contested(clock_errors: &[i64], seed: u64) -> Self {
        let mut world = Self::new(clock_errors, seed);
        world.start(0, "shop-1", 100, Status::Alive);
        world.run(1);
        world.forbidden = Some("wiki");
        world.start(1, "wiki-1", 1, Status::Alive);
        world.run(1);
        world
    }

    /// Returns a container whose service is the part of its ID before the hyphen.
    fn container(&self, host: usize, id: &str, created: u64, status: Status) -> InstanceRecord {
        let mut record = service(&self.lab.hosts[host].name, id, 0, status);
        record.name = id.split('-').next().unwrap().to_owned();
        record.created = Timestamp::EPOCH.plus(Duration::from_secs(created));
        record.ports.as_mut().unwrap()[0].service_port = PORT;
        record
    }

    fn start(&mut self, host: usize, id: &str, created: u64, status: Status) {
        self.start_container(host, self.container(host, id, created, status));
    }

    fn start_container(&mut self, host: usize, record: InstanceRecord) {
        self.lab.apply_local_update(host, unchecked(&record));
        self.run_steps(2);
        self.lab
            .apply_local_update(host, health_checked_update(record.clone()));
        self.containers.insert(record.id.clone(), (host, record));
    }

    fn check(&mut self, id: &str, status: Status) {
        let (host, record) = self.containers.get_mut(id).unwrap();
        record.status = status;
        self.lab
            .apply_local_update(*host, health_checked_update(record.clone()));
    }

    fn remove(&mut self, id: &str) {
        let (host, _) = self.containers.remove(id).unwrap();
        self.lab.stop_service(host, id);
    }

    fn drain(&mut self, id: &str) {
        let order = DrainOperation::Drain { timeout: None };
        let drain = |core: &mut ClusterStateMachine, now| core.apply_drain_command(id, order, now);
        self.lab.with_machine(self.containers[id].0, drain).unwrap();
        self.run(1);
    }

    /// Restarts agents together. They report their containers in the given order of hosts, and
    /// check them a little later.
    fn restart(&mut self, hosts: &[usize], says_farewell: bool, keeps_files: bool) {
        for &host in hosts.iter().filter(|_| says_farewell) {
            self.lab
                .with_machine(host, ClusterStateMachine::deregister_all);
        }
        self.run_steps(2);
        for &host in hosts {
            self.lab.restart(host, keeps_files);
        }
        let all = 0..self.lab.hosts.len();
        let seed = all.clone().find(|host| !hosts.contains(host));
        for &host in hosts {
            let own = self.containers.values().filter(|(at, _)| *at == host);
            for (_, record) in own {
                self.lab.apply_local_update(host, unchecked(record));
            }
            self.lab
                .apply_local_update(host, LocalInstanceUpdate::Listed(SourceName::Static));
            let other = all.clone().find(|other| *other != host);
            if let Some(through) = seed.or(other) {
                self.lab.rejoin(host, through);
            }
            self.run_steps(1);
            self.lab
                .with_machine(host, ClusterStateMachine::mark_first_join_attempted);
        }
        for &host in hosts {
            self.run_steps(5);
            let own = self.containers.values().filter(|(at, _)| *at == host);
            for (_, record) in own {
                self.lab
                    .apply_local_update(host, health_checked_update(record.clone()));
            }
        }
        self.run(7);
    }

    fn add_host(&mut self) {
        let host = self.lab.add_unjoined_host(0);
        self.lab.join(host, 0);
        self.lab
            .with_machine(host, ClusterStateMachine::mark_first_join_attempted);
        self.run(2);
    }

    fn run(&mut self, seconds: u32) {
        self.run_steps(seconds * 10);
    }

    fn run_steps(&mut self, steps: u32) {
        for _ in 0..steps {
            let versions = self.versions();
            self.lab.shuffle_messages(&mut self.rng);
            self.lab.advance_time(TIME_STEP);
            if self.forbidden.is_some() && versions != self.versions() {
                let owners = self.owners();
                assert!(
                    !owners
                        .iter()
                        .any(|owner| owner.as_deref() == self.forbidden),
                    "{owners:?}"
                );
            }
        }
    }

    fn versions(&self) -> Vec<u64> {
        let hosts = self.lab.hosts.iter();
        hosts.map(|host| host.core.snapshot().version).collect()
    }

    fn routes(&self, host: usize) -> Routes {
        Routes::from_snapshot(self.lab.hosts[host].core.snapshot())
    }

    /// The owner of the port on each host; none on a host that does not route yet.
    fn owners(&self) -> Vec<Option<String>> {
        let owner = |host: usize| {
            let is_ready = self.lab.hosts[host]
                .core
                .replica()
                .pending_startup_steps()
                .is_empty();
            let routes = is_ready.then(|| self.routes(host))?;
            Some(routes.by_port.get(&PORT)?.service.clone())
        };
        (0..self.lab.hosts.len()).map(owner).collect()
    }

    #[track_caller]
    fn expect(&self, owner: Option<&str>) {
        let expected = vec![owner.map(str::to_owned); self.lab.hosts.len()];
        assert_eq!(self.owners(), expected);
    }
}

fn unchecked(record: &InstanceRecord) -> LocalInstanceUpdate {
    LocalInstanceUpdate::Present {
        record: InstanceRecord {
            status: Status::Unknown,
            ..record.clone()
        },
        checked: false,
        can_serve: false,
        container_names: Vec::new(),
    }
}

#[test]
fn port_passes_on_after_a_minute_without_an_instance() {
    let mut world = PortCluster::contested(&[0, 200, -200], 0);
    world.remove("shop-1");
    world.add_host();
    world.run(57);
    world.expect(None);
    world.forbidden = Some("shop");
    world.run(2);
    world.expect(Some("wiki"));
    world.start(0, "shop-2", 0, Status::Alive);
    world.run(90);
    world.expect(Some("wiki"));
}

#[test]
fn newcomer_waits_for_a_reserved_port() {
    let mut world = PortCluster::contested(&[0, 0], 0);
    world.remove("wiki-1");
    world.remove("shop-1");
    world.run(10);
    world.start(1, "wiki-2", 1, Status::Alive);
    world.run(45);
    world.start(1, "shop-2", 200, Status::Unhealthy);
    world.run(90);
    world.expect(Some("shop"));
}

#[test]
fn port_passes_on_at_once_after_the_last_instance_was_drained() {
    let mut world = PortCluster::contested(&[0, 0], 0);
    world.drain("shop-1");
    world.start(1, "shop-2", 200, Status::Unhealthy);
    world.remove("shop-1");
    world.run(90);
    world.drain("shop-2");
    world.expect(Some("shop"));
    world.forbidden = None;
    world.remove("shop-2");
    world.run(1);
    world.expect(Some("wiki"));
}

#[test]
fn container_that_was_never_healthy_takes_neither_port_nor_mode() {
    let mut world = PortCluster::new(&[0, 0, 0], 0);
    world.start(0, "shop-1", 1, Status::Alive);
    world.run(1);
    world.forbidden = Some("test");
    world.start(1, "test-1", 2, Status::Unhealthy);
    let mut namesake = world.container(1, "shop-copy", 2, Status::Unhealthy);
    namesake.proxy_mode = "tcp".into();
    namesake.ports.as_mut().unwrap()[0].service_port = 99;
    world.start_container(1, namesake);
    world.drain("shop-1");
    world.remove("shop-1");
    world.run(90);
    world.start(2, "shop-2", 3, Status::Alive);
    world.run(1);
    world.expect(Some("shop"));
    let routes = world.routes(0);
    assert_eq!(routes.by_port[&PORT].mode, ProxyMode::Http);
    let excluded = routes.excluded.iter().map(|exclusion| &*exclusion.id);
    assert_eq!(Vec::from_iter(excluded), ["shop-copy", "test-1"]);
}

#[test]
fn deploy_changes_the_mode_without_a_pause() {
    let mut world = PortCluster::new(&[0, 0], 0);
    world.start(0, "shop-1", 1, Status::Alive);
    world.run(1);
    let mut next = world.container(1, "shop-2", 2, Status::Alive);
    next.proxy_mode = "ws".into();
    world.start_container(1, next);
    world.remove("shop-1");
    world.run(1);
    assert_eq!(world.routes(0).by_port[&PORT].mode, ProxyMode::Ws);
}

#[test]
fn next_version_of_an_image_without_a_service_name_takes_the_port_at_once() {
    let mut world = PortCluster::new(&[0, 0], 0);
    let start = |world: &mut PortCluster, image: &str| {
        let mut record = world.container(0, image, 1, Status::Alive);
        record.image = image.to_owned();
        world.start_container(0, record);
        world.run(1);
    };
    start(&mut world, "lab:5000/shop:1");
    start(&mut world, "lab:5000/wiki");
    world.remove("lab:5000/shop:1");
    start(&mut world, "lab:5000/shop:2");
    world.expect(Some("lab:5000/shop:2"));
}

#[test]
fn crashed_owner_keeps_the_port_for_a_minute() {
    for (shown_for, owner) in [(10, None), (70, Some("wiki"))] {
        let mut world = PortCluster::new(&[0, 0], 0);
        world.start(0, "shop-1", 1, Status::Alive);
        let crashed = LocalInstanceUpdate::Crashed {
            record: world.container(0, "shop-1", 1, Status::Unhealthy),
            ended: Timestamp::EPOCH,
        };
        world.lab.apply_local_update(0, crashed);
        world.run(shown_for);
        world.start(1, "wiki-1", 2, Status::Alive);
        world.run(1);
        world.expect(owner);
        world.run(60);
        world.expect(Some("wiki"));
    }
}

#[test]
fn owner_in_a_restart_loop_keeps_the_port_from_an_earlier_claim() {
    let mut world = PortCluster::contested(&[0, 0], 0);
    let crashed = LocalInstanceUpdate::Crashed {
        record: world.container(0, "shop-1", 100, Status::Unhealthy),
        ended: Timestamp::EPOCH.plus(Duration::from_secs(200)),
    };
    world.lab.apply_local_update(0, crashed);
    world.run(150);
    world.check("shop-1", Status::Alive);
    world.run(1);
    world.expect(Some("shop"));
}

#[test]
fn owner_that_announces_no_port_keeps_it_until_a_minute_after_its_end() {
    let mut world = PortCluster::contested(&[0, 0], 0);
    let portless = InstanceRecord {
        ports: Some(Vec::new()),
        ..world.container(0, "shop-1", 100, Status::Unhealthy)
    };
    world
        .lab
        .apply_local_update(0, health_checked_update(portless.clone()));
    world.run(150);
    world.check("shop-1", Status::Alive);
    world.run(1);
    world.expect(Some("shop"));

    world
        .lab
        .apply_local_update(0, health_checked_update(portless));
    world.run(100);
    world.remove("shop-1");
    world.run(58);
    world.forbidden = None;
    world.run(4);
    world.expect(Some("wiki"));
}

#[test]
fn workers_that_were_never_healthy_give_way_even_after_a_restart() {
    let mut world = PortCluster::new(&[0, 0, 0], 0);
    world.start(0, "worker-1", 1, Status::Unhealthy);
    world.start(1, "worker-2", 1, Status::Unhealthy);
    world.start(1, "worker-3", 1, Status::Unhealthy);
    world.restart(&[0], false, true);
    world.remove("worker-3");
    world.start(2, "shop-1", 2, Status::Alive);
    world.run(1);
    world.expect(Some("shop"));
}

#[test]
fn failed_owner_keeps_the_port_through_an_upgrade() {
    let mut world = PortCluster::contested(&[0, 0, 0], 0);
    world.check("shop-1", Status::Unhealthy);
    for host in 0..3 {
        world.restart(&[host], false, false);
    }
    world.run(90);
    world.expect(Some("shop"));
}

#[test]
fn age_decides_when_all_agents_start_without_any_memory() {
    for (rival_host, order) in [(1, [0, 1]), (1, [1, 0]), (0, [0, 1])] {
        let mut world = PortCluster::new(&[0, 0], 0);
        world.start(0, "shop-1", 1, Status::Alive);
        world.start(rival_host, "blog-1", 2, Status::Alive);
        world.start(0, "worker-1", 0, Status::Unhealthy);
        world.restart(&order, false, false);
        world.expect(Some("shop"));
    }
}

#[test]
fn age_decides_against_a_go_sidecar() {
    let mut world = PortCluster::new(&[0, 0, 0], 0);
    world.start(0, "shop-1", 1, Status::Alive);
    world.start(1, "wiki-1", 2, Status::Alive);
    // The record of `wiki` as Go Sidecar writes it.
    let wiki = world.containers["wiki-1"].1.clone();
    world.remove("wiki-1");
    world
        .lab
        .with_machine(0, ClusterStateMachine::deregister_all);
    world.lab.restart(0, false);
    let meta = r#"{"State":"Running"}"#;
    let joined = Event::Joined(member("old", 9, meta));
    world
        .lab
        .with_machine(0, |core, now| core.handle_gossip_event(joined, now));
    let record = InstanceRecord {
        hostname: "old".into(),
        ..wiki
    };
    world
        .lab
        .receive(0, catalog::json::encode_record(&record).into());
    world.lab.apply_local_update(
        0,
        health_checked_update(world.containers["shop-1"].1.clone()),
    );
    world
        .lab
        .with_machine(0, ClusterStateMachine::mark_first_join_attempted);
    world.run(7);
    assert_eq!(world.routes(0).by_port[&PORT].service, "shop");
}

#[test]
fn owner_on_a_dead_host_keeps_its_port() {
    for lost in [0, 1] {
        let mut world = PortCluster::contested(&[0, 0, 0], 0);
        world.lab.isolate(lost);
        world.run(200);
        world.start(1, "wiki-2", 1, Status::Alive);
        world.run(1);
        assert_eq!(world.owners()[..2], [Some("shop".to_owned()), None]);
        world.lab.reconnect(lost);
        world.run(90);
        world.expect(Some("shop"));
    }
}

#[test]
fn port_of_a_forgotten_host_passes_on_and_returns_with_that_host() {
    for lost in [0, 1] {
        let mut world = PortCluster::contested(&[0, 0, 0], 0);
        world.lab.isolate(lost);
        world.run(90);
        world.forbidden = None;
        let owner = world.lab.hosts[0].name.clone();
        world.lab.with_machine(1, |core, now| {
            let dead = core.snapshot().departed.get(&*owner).unwrap();
            core.merge_departed_hosts(vec![dead.forgotten(now.wall)], now);
        });
        world.run(1);
        assert_eq!(world.owners()[1].as_deref(), Some("wiki"));
        assert_eq!(world.owners()[0].as_deref(), Some("shop"));
        world.lab.reconnect(lost);
        world.run(1);
        world.forbidden = Some("wiki");
        world.run(45);
        world.expect(Some("shop"));
    }
}

/// An event that must not move the port.
#[derive(Debug, Clone)]
enum HarmlessEvent {
    /// The owner's container is replaced on a host, after a gap in which something else happens.
    Replace(usize, u32, Box<Self>),
    /// The owner's next container starts on a host, and the previous one is drained and removed.
    Deploy(usize),
    Check(bool),
    ReplaceRival(bool),
    RestartAgent(usize, bool),
    RestartAll(Vec<usize>, bool),
    Join,
    Wait(u32),
}

fn any_harmless() -> impl Strategy<Value = HarmlessEvent> {
    let anytime = || {
        let order = Just(vec![0, 1, 2]).prop_shuffle();
        prop_oneof![
            any::<bool>().prop_map(HarmlessEvent::ReplaceRival),
            (0..3_usize, any::<bool>())
                .prop_map(|(host, farewell)| HarmlessEvent::RestartAgent(host, farewell)),
            (order, any::<bool>())
                .prop_map(|(order, farewell)| HarmlessEvent::RestartAll(order, farewell)),
            Just(HarmlessEvent::Join),
        ]
    };
    prop_oneof![
        3 => (0..3_usize, 0..40_u32, anytime())
            .prop_map(|(host, gap, event)| HarmlessEvent::Replace(host, gap, Box::new(event))),
        1 => (0..3_usize).prop_map(HarmlessEvent::Deploy),
        2 => any::<bool>().prop_map(HarmlessEvent::Check),
        1 => (0..100_u32).prop_map(HarmlessEvent::Wait),
        4 => anytime(),
    ]
}

fn status(is_healthy: bool) -> Status {
    match is_healthy {
        true => Status::Alive,
        false => Status::Unhealthy,
    }
}

impl PortCluster {
    fn id_of(&self, service: &str) -> String {
        let mut ids = self.containers.keys();
        ids.find(|id| id.starts_with(service)).unwrap().clone()
    }

    fn apply_event(&mut self, event: &HarmlessEvent, number: u64) {
        let next = format!("shop-{number}");
        match event {
            HarmlessEvent::Replace(host, gap, meanwhile) => {
                self.remove(&self.id_of("shop"));
                self.apply_event(meanwhile, number);
                self.run(*gap);
                self.start(*host, &next, 100 + number, Status::Alive);
            }
            HarmlessEvent::Deploy(host) => {
                let previous = self.id_of("shop");
                self.start(*host, &next, 100 + number, Status::Alive);
                self.drain(&previous);
                self.remove(&previous);
            }
            HarmlessEvent::Check(is_healthy) => {
                self.check(&self.id_of("shop"), status(*is_healthy));
            }
            HarmlessEvent::ReplaceRival(is_healthy) => {
                self.remove(&self.id_of("wiki"));
                self.start(1, &format!("wiki-{number}"), 1, status(*is_healthy));
            }
            HarmlessEvent::RestartAgent(host, farewell) => self.restart(&[*host], *farewell, true),
            HarmlessEvent::RestartAll(order, farewell) => {
                let later = 3..self.lab.hosts.len();
                let hosts = Vec::from_iter(order.iter().copied().chain(later));
                self.restart(&hosts, *farewell, true);
            }
            HarmlessEvent::Join => self.add_host(),
            HarmlessEvent::Wait(seconds) => self.run(*seconds),
        }
        self.run_steps(3);
    }
}

fn any_clock_errors() -> impl Strategy<Value = [i64; 3]> {
    prop::array::uniform3(-120..120_i64)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sys::test_effort::quick_or_full_suite(16, 256)))]

    #[test]
    fn owner_keeps_its_port_in_every_order_of_events(
        events in prop::collection::vec(any_harmless(), 1..8),
        clock_errors in any_clock_errors(),
        seed: u64,
    ) {
        let mut world = PortCluster::contested(&clock_errors, seed);
        for (number, event) in (2..).zip(&events) {
            world.apply_event(event, number);
        }
        world.run(70);
        world.add_host();
        world.expect(Some("shop"));
    }

    /// Three services come and go without regard to each other, also on hosts that are cut off.
    #[test]
    fn all_hosts_reach_the_same_owner_in_every_order_of_events(
        events in prop::collection::vec((0..8_u8, 0..3_usize, 0..3_usize, any::<bool>(), 0..4_usize), 1..16),
        clock_errors in any_clock_errors(),
        seed: u64,
    ) {
        let mut world = PortCluster::new(&clock_errors, seed);
        for (number, (kind, host, service, flag, pause)) in (0..).zip(events) {
            let id = format!("{}-{host}", ["shop", "wiki", "blog"][service]);
            let is_isolated = world.lab.hosts.iter().any(|host| host.cut_off);
            match (kind, world.containers.contains_key(&id)) {
                (0, _) if !is_isolated => world.restart(&[host], flag, service > 0),
                (1, _) if world.lab.hosts[host].cut_off => world.lab.reconnect(host),
                (1, _) if !is_isolated => world.lab.isolate(host),
                (_, false) => world.start(host, &id, (number * 7) % 5, status(flag || kind > 4)),
                (2 | 3, true) => world.check(&id, status(flag)),
                (4, true) => world.drain(&id),
                (_, true) => world.remove(&id),
            }
            world.run_steps([0, 1, 30, 650][pause]);
        }
        if let Some(host) = world.lab.hosts.iter().position(|host| host.cut_off) {
            world.lab.reconnect(host);
        }
        world.run(130);
        world.add_host();
        let owner = world.owners().swap_remove(0);
        world.expect(owner.as_deref());
        let mut containers = world.containers.values();
        prop_assert!(owner.is_some() || containers.all(|(_, record)| !record.is_alive()));
        // The decision is final: only the owner's claims hold, and no record changes any more.
        let snapshot = world.lab.hosts[0].core.snapshot().clone();
        for record in snapshot.instances().filter(|record| !record.is_tombstone()) {
            let port = &record.port_list()[0];
            let holds = port.service_port == PORT && port.claim_state != catalog::ServicePortOwnership::Waiting;
            prop_assert!(!holds || Some(&record.name) == owner.as_ref(), "{record:?}");
        }
        world.run(70);
        prop_assert_eq!(world.lab.hosts[0].core.snapshot().changes, snapshot.changes);
    }
}

#[test]
fn claims_of_removed_services_are_forgotten() {
    let mut world = PortCluster::new(&[0], 1);
    let mut stored = BTreeMap::new();
    for second in 0..600 {
        let id = format!("preview{second}-1");
        let mut record = world.container(0, &id, 1, Status::Alive);
        record.ports.as_mut().unwrap()[0].service_port = 10_000 + second;
        world.start_container(0, record);
        world.remove(&id);
        world.run_steps(8);
        stored.extend(world.lab.hosts[0].core.take_changed_port_claims());
    }
    // A claim survives one sweep, and sweeps are a minute apart.
    let kept = stored.values().flatten().count();
    assert!((60..=125).contains(&kept), "{kept}");
}
