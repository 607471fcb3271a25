//! The pure parts of both sides together: a member's catalog, through the messages, to the ports of
//! a guest.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use catalog::{
    CatalogState, GuestScope, InstanceRecord, Moment, Port, PortReachability, RecordAuthor,
    RecordExpiryPolicy, ServicePortOwnership, Status, Tags, Timestamp,
};
use keys::guest_line::GuestJoinLine;
use routes::RoutingView;
use tokio::sync::watch;

use crate::{
    ForwardablePort, ForwardableService, GuestOutputChannels, GuestPublisher, GuestStatusReader,
    PortState,
    delta_encoder::DeltaEncoder,
    messages::{ClusterStateDelta, GuestInvitationInfo},
    mirror::ClusterMirror,
    serving::GuestNetworkPaths,
};

const MEMBER: &str = "203.0.113.1:7946";
const DIRECT: &str = "10.0.0.2:7946";

/// An instance with private ports, each a real port and its service port. The name is its ID.
fn instance(name: &str, host: &str, ports: &[(u16, u16)]) -> InstanceRecord {
    let port = |&(port, service_port): &(u16, u16)| Port {
        kind: "tcp".to_owned(),
        port,
        service_port,
        ip: "172.17.0.2".to_owned(),
        reachability: PortReachability::Tunnel,
        claim_state: ServicePortOwnership::Holding,
    };
    let mut traits = Tags::default();
    if name.contains('/') {
        traits.set_compose_services("db,payroll");
    }
    InstanceRecord {
        id: name.to_owned(),
        name: name.to_owned(),
        image: "x:1".to_owned(),
        created: Timestamp::EPOCH,
        hostname: host.to_owned(),
        ports: Some(ports.iter().map(port).collect()),
        updated: Timestamp::EPOCH,
        proxy_mode: "tcp".to_owned(),
        status: Status::Alive,
        weight: None,
        locality: None,
        tags: traits,
    }
}

/// A member and its guest, which reaches the host `near` directly.
struct Pair {
    state: CatalogState,
    stamp: Timestamp,
    encoder: DeltaEncoder,
    mirror: ClusterMirror,
    serving: GuestPublisher,
    status_reader: GuestStatusReader,
    plane_views_rx: watch::Receiver<Arc<RoutingView>>,
}

impl Pair {
    fn new(only: &[&str], forwards: &str) -> Self {
        let invitation = GuestInvitationInfo {
            name: "guest-a".to_owned(),
            until: Timestamp::EPOCH,
            only: GuestScope(only.iter().map(|name| (*name).to_owned()).collect()),
            cluster_name: "lab".to_owned(),
        };
        let outputs = GuestOutputChannels::new(1);
        let status_reader = outputs.status_reader(watch::channel(Arc::default()).1);
        let plane_views_rx = outputs.proxy_views_tx.subscribe();
        let forwards = forwards
            .split_whitespace()
            .map(|forward| forward.parse().unwrap());
        let line = GuestJoinLine::new(String::new(), Vec::new()).unwrap();
        let serving = GuestPublisher::new(&line, forwards.collect(), outputs);
        let mut pair = Self {
            state: CatalogState::new("member", "lab"),
            stamp: Timestamp::EPOCH,
            encoder: DeltaEncoder::new(invitation.clone()),
            mirror: ClusterMirror::new(invitation),
            status_reader,
            serving,
            plane_views_rx,
        };
        pair.put(instance("mail", "near", &[(25, 9025)]));
        pair.put(instance("web", "far", &[(80, 9080), (443, 9443)]));
        pair.put(instance("shop/db", "far", &[(5432, 0)]));
        pair.put(instance("shop/payroll", "far", &[(80, 0)]));
        pair
    }

    fn now(&self) -> Moment {
        Moment {
            wall: self.stamp,
            monotonic: Instant::now(),
        }
    }

    fn put(&mut self, record: InstanceRecord) {
        self.stamp = self.stamp.next_nanosecond();
        let (updated, now) = (self.stamp, self.now());
        self.state
            .mark_member_up(&record.hostname, RecordExpiryPolicy::Membership, now);
        self.state
            .merge_record(InstanceRecord { updated, ..record }, RecordAuthor::Own, now)
            .unwrap();
    }

    /// Sends the next update to the guest, and returns its JSON.
    fn send(&mut self) -> String {
        let catalog = Arc::new(self.state.snapshot().clone());
        let news = self
            .encoder
            .next_update(&catalog, &Arc::default(), &Default::default());
        let text = serde_json::to_string(&news).unwrap();
        self.mirror
            .apply(serde_json::from_str::<ClusterStateDelta>(&text).unwrap());
        let link = GuestNetworkPaths {
            member: "member",
            address: MEMBER.parse().unwrap(),
            source: [192, 168, 1, 20].into(),
            direct: &|host| (host == "near").then(|| DIRECT.parse().unwrap()),
        };
        self.serving.publish_views_and_status(&self.mirror, &link);
        text
    }

    /// Returns a line for each port.
    fn ports(&mut self) -> Vec<String> {
        self.send();
        let ports = self.status_reader.status().unwrap().ports.into_iter();
        let lines = ports.map(|port| match port.problem() {
            None => format!("{} {port}", port.local_port.unwrap()),
            Some(problem) => format!("{port}: {} {}", problem.cause, problem.command)
                .trim()
                .to_owned(),
        });
        lines.collect()
    }

    /// Returns the service of a local port, and the addresses that the proxy tries for it.
    fn route(&self, local_port: u16) -> Option<(String, Vec<SocketAddr>)> {
        let view = self.plane_views_rx.borrow();
        let route = view.routes.by_port.get(&local_port)?;
        assert!(route.instances().all(|endpoint| endpoint.tunnel.is_some()));
        let addresses = route.instances().map(|endpoint| endpoint.address);
        Some((route.service.clone(), addresses.collect()))
    }
}

#[test]
fn guest_gets_no_name_outside_its_invitation() {
    let mut pair = Pair::new(&["shop/db", "mail"], "");
    let text = pair.send();
    assert!(text.contains("shop/db") && text.contains("mail"), "{text}");
    assert!(!text.contains("payroll") && !text.contains("web"), "{text}");

    pair.put(instance("web", "far", &[(80, 9080)]));
    pair.put(instance("mail", "near", &[(25, 9025)]));
    assert_eq!(pair.send(), "{}", "a hidden change and a refresh");
    pair.put(InstanceRecord {
        name: "secret".to_owned(),
        ..instance("mail", "near", &[(25, 9025)])
    });
    assert_eq!(pair.send(), r#"{"deleted":[["near","mail"]]}"#);
    assert_eq!(pair.route(9025), None);
}

#[test]
fn name_of_a_project_does_not_allow_the_images_of_a_vendor() {
    let mut pair = Pair::new(&["shop"], "shop/db shop/loki");
    pair.put(InstanceRecord {
        tags: Tags::default(),
        ..instance("shop/loki", "far", &[(3100, 9100)])
    });
    assert!(!pair.send().contains("loki"));
    let missing = "shop/loki: no project that the invitation allows runs this service";
    assert_eq!(pair.ports(), ["5432 shop/db:5432", missing]);
}

#[test]
fn service_ports_get_their_numbers_and_the_member_is_the_last_way() {
    let mut pair = Pair::new(&[], "");
    let unasked = "shop/db:5432: it was not requested sidecar connect shop/db:5432";
    assert_eq!(pair.ports()[..2], ["9025 mail:9025", unasked]);
    let [member, direct] = [MEMBER, DIRECT].map(|address| address.parse().unwrap());
    assert_eq!(
        pair.route(9025),
        Some(("mail".to_owned(), vec![direct, member]))
    );
    assert_eq!(pair.route(9443), Some(("web".to_owned(), vec![member])));
    assert_eq!(pair.route(5432), None);
}

#[test]
fn each_forward_is_served_or_explained() {
    let forwards =
        "shop/db:5432 15432:mail 8443:web:9443 8080:web web:80 db mial hr/db 15432:shop/db";
    assert_eq!(
        Pair::new(&["shop", "mail", "web", "db", "mial"], forwards).ports(),
        [
            "5432 shop/db:5432",
            "15432 mail:9025",
            "8443 web:9443",
            "web: it has several ports: 9080, 9443",
            "web:80: it has only port 9080, 9443",
            "db: no host runs this service; did you mean shop/db?",
            "mial: no host runs this service; did you mean mail?",
            "hr/db: the invitation allows only shop, mail, web, db, mial",
            "shop/db:5432: port 15432 is taken by mail sidecar connect 25432:shop/db:5432",
        ]
    );
    for wrong in [
        "",
        "5432",
        "0:mail",
        "mail:70000",
        "mail:smtp",
        "1:2",
        "1:a:2:3",
    ] {
        assert!(wrong.parse::<crate::PortForward>().is_err(), "{wrong}");
    }
}

#[test]
fn port_of_a_service_that_is_down_leads_to_no_other() {
    let mut pair = Pair::new(&[], "7000:mail 7000:shop/db");
    pair.send();
    assert_eq!(pair.route(7000).unwrap().0, "mail");
    pair.state.mark_member_down("near", pair.now());
    pair.send();
    assert_eq!(pair.route(7000), None);
}

#[test]
fn next_member_replaces_the_whole_state() {
    let mut pair = Pair::new(&[], "");
    pair.send();
    pair.state = CatalogState::new("next", "lab");
    pair.encoder = DeltaEncoder::new(pair.mirror.invitation.clone());
    pair.put(instance("mail", "far", &[(25, 9025)]));
    assert_eq!(pair.ports(), ["9025 mail:9025"]);
}

#[test]
fn guest_waits_for_a_silent_primary_as_long_as_its_member() {
    let mut pair = Pair::new(&["web"], "");
    let mut backup = instance("web", "near", &[(80, 9080)]);
    backup.tags.mark_as_backup_instance();
    pair.put(backup);
    let host_in_use = |pair: &mut Pair| {
        assert!(!pair.send().contains("payroll"));
        let view = pair.plane_views_rx.borrow();
        view.routes.by_port[&9080].endpoints[0].hostname.clone()
    };
    assert_eq!(host_in_use(&mut pair), "far");
    let now = pair.now();
    pair.state
        .start_grace_period("far", DIRECT.parse().unwrap(), now);
    pair.state.mark_member_down("far", now);
    assert_eq!(host_in_use(&mut pair), "far");
    pair.state.end_grace_period("far");
    assert_eq!(host_in_use(&mut pair), "near");
}

#[test]
fn ports_on_a_member_lead_to_its_proxy_and_never_to_themselves() {
    let service = |name: &str, number, address: &str, is_routed| ForwardableService {
        name: name.to_owned(),
        ports: vec![ForwardablePort {
            key: (catalog::Protocol::Tcp, number),
            is_named: name.contains('/'),
            is_routed,
            address: address.parse().ok(),
        }],
    };
    let services = [
        service("mail", 9025, "127.0.0.1:9025", true),
        service("shop/db", 5432, "127.0.0.1:40000", false),
        service("web", 9080, "", false),
    ];
    let outputs = GuestOutputChannels::new(1);
    let forwards = ["mail", "25:mail", "shop/db", "web"].map(|forward| forward.parse().unwrap());
    outputs.publish_forwards("member", &forwards, &services);
    let status = outputs
        .status_reader(watch::channel(Arc::default()).1)
        .status();
    let states = Vec::from_iter(status.unwrap().ports.iter().map(|port| port.state));
    let (served, down) = (PortState::Served, PortState::Down);
    assert_eq!(states, [served, served, down, down]);
    let view = outputs.proxy_views_tx.borrow();
    let routes = view.routes.by_port.iter();
    let ways = routes.map(|(port, route)| (*port, route.endpoints[0].address.port()));
    assert_eq!(Vec::from_iter(ways), [(25, 9025), (5432, 40000)]);
}
