//! Tests that send encoded queries and decode the answers with hickory, as a client would.

mod foreign_bytes;

use std::{net::IpAddr, time::Instant};

use catalog::{
    CatalogState, InstanceRecord, LocalHost, Moment, Port, PortReachability, RecordAuthor, Status,
    Timestamp, TunnelHost, TunnelKey,
};
use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData,
        RecordType::{self, A, AAAA, SRV},
    },
};

use super::{
    Zone, ZoneSettings,
    answer::{QueryOutcome, QueryTransport, UDP_RESPONSE_BYTES_MAX, answer_query},
};
use routes::{Router, Routes};

/// An alive instance at `ip`, with ports as (kind, service port, real port).
fn instance(name: &str, id: &str, ip: &str, ports: &[(&str, u16, u16)]) -> InstanceRecord {
    let port = |&(kind, service_port, port): &(&str, u16, u16)| Port {
        kind: kind.into(),
        port,
        service_port,
        ip: ip.into(),
        reachability: PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    };
    InstanceRecord {
        id: id.into(),
        name: name.into(),
        image: "image:1".into(),
        created: Timestamp::from_unix_nanos(1),
        hostname: "here".into(),
        ports: Some(ports.iter().map(port).collect()),
        updated: Timestamp::from_unix_nanos(2),
        proxy_mode: "tcp".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status: Status::Alive,
    }
}

fn zone_settings() -> ZoneSettings {
    ZoneSettings {
        ttl: 1,
        services: Some([192, 168, 168, 168].into()),
        server: [10, 0, 0, 9].into(),
        is_private: false,
        one_machine: false,
    }
}

fn now() -> Moment {
    Moment {
        wall: Timestamp::from_unix_nanos(3),
        monotonic: Instant::now(),
    }
}

fn next(zone: &Zone, records: &[InstanceRecord]) -> Zone {
    let mut state = CatalogState::new("here", "test");

    for record in records {
        state
            .merge_record(record.clone(), RecordAuthor::Own, now())
            .unwrap();
    }
    zone.rebuild(&Routes::from_snapshot(state.snapshot()), state.snapshot())
}

fn zone(records: &[InstanceRecord]) -> Zone {
    next(&Zone::new(zone_settings()), records)
}

/// A zone with every kind of record.
fn sample_zone() -> Zone {
    let two_ports = [("tcp", 10080, 8001), ("tcp", 10081, 9001)];
    let udp = [("udp", 0, 514), ("udp", 10514, 1514)];
    let mut sick = instance("sick", "6", "10.0.0.5", &[("tcp", 10090, 80)]);
    sick.status = Status::Unhealthy;
    zone(&[
        instance("web", "1", "10.0.0.1", &two_ports),
        instance("web", "2", "10.0.0.2", &[("tcp", 10080, 8002)]),
        instance("web", "3", "2001:db8::1", &[("tcp", 10080, 8003)]),
        instance("Orders_DB:16", "4", "10.0.0.3", &[("tcp", 10432, 5432)]),
        instance("syslog", "5", "10.0.0.4", &udp),
        sick,
    ])
}

fn question(name: &str, kind: RecordType) -> Message {
    question_of(Name::from_ascii(name).unwrap(), kind)
}

fn question_of(name: Name, kind: RecordType) -> Message {
    let mut message = Message::new(7, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(name, kind));
    message
}

fn with_edns(mut message: Message, payload: u16) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(payload);
    message.set_edns(edns);
    message
}

fn ask_by(
    transport: QueryTransport,
    zone: &Zone,
    question: &Message,
    rotation: usize,
) -> (Message, usize) {
    let mut out = Vec::new();
    let bytes = question.to_vec().unwrap();
    answer_query(&bytes, transport, zone, rotation, &mut out).expect("an answer");
    (Message::from_vec(&out).unwrap(), out.len())
}

fn ask(zone: &Zone, name: &str, kind: RecordType) -> Message {
    let question = question(name, kind);
    let (answer, _) = ask_by(QueryTransport::Datagram, zone, &question, 0);
    assert_eq!(answer.metadata.id, 7);
    assert_eq!(answer.metadata.message_type, MessageType::Response);
    assert_eq!(answer.queries, question.queries);
    assert!(!answer.metadata.recursion_available);
    answer
}

/// The answers, or else the response code and the zone of the SOA record in the authority section.
fn resolve(zone: &Zone, name: &str, kind: RecordType) -> Vec<String> {
    let response = ask(zone, name, kind);
    let code = response.metadata.response_code;
    assert_eq!(
        response.metadata.authoritative,
        code != ResponseCode::Refused
    );
    if response.answers.is_empty() {
        let zones = response.authorities.iter().map(|record| {
            assert_eq!(record.record_type(), RecordType::SOA);
            format!(" {}", record.name)
        });
        return vec![format!("{code:?}{}", String::from_iter(zones))];
    }
    assert!(code == ResponseCode::NoError && response.authorities.is_empty());
    let records = response.answers.iter();
    records.map(|record| record.data.to_string()).collect()
}

const NO_DATA: &str = "NoError sidecar.";
const NO_NAME: &str = "NXDomain sidecar.";

#[test]
fn service_name_resolves_while_the_service_owns_a_port() {
    let zone = sample_zone();
    for (name, kind, expected) in [
        ("web.service.sidecar.", A, "192.168.168.168"),
        ("WEB.Service.sidecar.", A, "192.168.168.168"),
        ("web.service.sidecar.", AAAA, NO_DATA),
        ("web.service.sidecar.", RecordType::TXT, NO_DATA),
        ("orders-db-16.service.sidecar.", A, "192.168.168.168"),
        ("orders_db_16.service.sidecar.", A, "192.168.168.168"),
        ("services.sidecar.", A, "192.168.168.168"),
        ("ns.sidecar.", A, "10.0.0.9"),
        // Unhealthy, only UDP, unknown.
        ("sick.service.sidecar.", A, "192.168.168.168"),
        ("sick.instances.service.sidecar.", A, NO_NAME),
        ("syslog.service.sidecar.", A, "192.168.168.168"),
        ("unknown.service.sidecar.", AAAA, NO_NAME),
        ("a.web.service.sidecar.", A, NO_NAME),
        ("a.b.c.d.e.service.sidecar.", A, NO_NAME),
        ("web.sidecar.", A, NO_NAME),
        // Names with others below them.
        ("service.sidecar.", A, NO_DATA),
        ("instances.service.sidecar.", A, NO_DATA),
        ("_tcp.service.sidecar.", SRV, NO_DATA),
        ("sidecar.", A, NO_DATA),
        // Other zones.
        (".", A, "Refused"),
        ("example.com.", A, "Refused"),
        ("web.service.consul.", A, "Refused"),
        ("local.", A, "Refused"),
        ("xsidecar.", A, "Refused"),
    ] {
        assert_eq!(resolve(&zone, name, kind), [expected], "{name} {kind}");
    }
}

#[test]
fn starting_service_has_a_name_unless_its_port_is_not_its_own() {
    for (kind, mode) in [("tcp", "http"), ("tcp", "tcp"), ("udp", "tcp")] {
        let starting = |name: &str, service_port| InstanceRecord {
            status: Status::Unknown,
            proxy_mode: mode.into(),
            ..instance(name, name, "10.0.0.1", &[(kind, service_port, 80)])
        };
        let zone = zone(&[
            starting("api", 9000),
            starting("rival", 9000),
            starting("waiting", 9001).with_claim_state(catalog::ServicePortOwnership::Waiting),
            starting("unrouted", 0),
        ]);
        let answers = ["api", "rival", "waiting", "unrouted"]
            .map(|name| resolve(&zone, &format!("{name}.service.sidecar."), A).concat());
        let expected = ["192.168.168.168", NO_NAME, NO_NAME, NO_NAME];
        assert_eq!(answers, expected, "{kind} {mode}");
    }
}

/// Returns the SRV records, by TCP and by UDP, of one instance on this host and one on a peer.
fn contacts(
    facts: ZoneSettings,
    access: PortReachability,
    is_peer_private: bool,
) -> [Vec<String>; 2] {
    let mut state = CatalogState::new("here", "test");

    for (hostname, ip) in [("here", "10.0.0.1"), ("there", "10.0.0.2")] {
        let mut record = instance("web", "1", ip, &[("tcp", 9500, 80), ("udp", 9500, 80)]);
        record.hostname = hostname.into();
        let ports = record.ports.iter_mut().flatten();
        ports.for_each(|port| port.reachability = access);
        state
            .merge_record(record, RecordAuthor::Own, now())
            .unwrap();
    }
    let peer = TunnelHost {
        address: ([10, 0, 0, 2], 7946).into(),
        is_private: is_peer_private,
    };
    state.set_tunnel_endpoint("there", Some(peer));
    let mut router = Router::default();
    router.set_host(&LocalHost {
        tunnel_keys: vec![TunnelKey([1; 32])],
        is_private: facts.is_private,
        ..LocalHost::default()
    });
    let zone = Zone::new(facts).rebuild(router.apply_snapshot(state.snapshot()), state.snapshot());
    ["_tcp", "_udp"]
        .map(|protocol| resolve(&zone, &format!("_web.{protocol}.service.sidecar."), SRV))
}

#[test]
fn private_and_tunneled_instances_have_the_bind_address() {
    let own = "0 100 80 10-0-0-1.web.instances.service.sidecar.";
    let peer = "0 100 80 10-0-0-2.web.instances.service.sidecar.";
    let proxy = "0 100 9500 192-168-168-168.web.instances.service.sidecar.";
    let (mut private, mut no_plane) = (zone_settings(), zone_settings());
    (private.is_private, no_plane.services) = (true, None);
    for (facts, access, is_peer_private, expected) in [
        (
            zone_settings(),
            PortReachability::Public,
            false,
            &[own, peer][..],
        ),
        (
            zone_settings(),
            PortReachability::Public,
            true,
            &[own, proxy],
        ),
        (private, PortReachability::Public, false, &[proxy]),
        (zone_settings(), PortReachability::Tunnel, false, &[proxy]),
        (zone_settings(), PortReachability::Local, false, &[proxy]),
        (no_plane, PortReachability::Tunnel, false, &[NO_NAME]),
    ] {
        let case = format!("{facts:?} {access:?} {is_peer_private}");
        let records = contacts(facts, access, is_peer_private);
        assert_eq!(records, [expected; 2], "{case}");
    }
}

#[test]
fn names_have_no_address_without_a_data_plane() {
    let mut nowhere = zone_settings();
    nowhere.services = None;
    let web = instance("web", "1", "10.0.0.1", &[("tcp", 10080, 8001)]);
    let zone = next(&Zone::new(nowhere), &[web]);
    for name in ["web.service.sidecar.", "services.sidecar."] {
        assert_eq!(resolve(&zone, name, A), [NO_DATA], "{name}");
    }
    let records = resolve(&zone, "web.instances.service.sidecar.", A);
    assert_eq!(records, ["10.0.0.1"]);
}

#[test]
fn srv_records_have_ports_and_weights_of_instances() {
    let zone = sample_zone();
    let records = resolve(&zone, "web.instances.service.sidecar.", A);
    assert_eq!(records, ["10.0.0.1", "10.0.0.2"]);
    let records = resolve(&zone, "web.instances.service.sidecar.", AAAA);
    assert_eq!(records, ["2001:db8::1"]);
    let one = "0 100 8001 10-0-0-1.web.instances.service.sidecar.";
    let other = "0 100 9001 10-0-0-1.web.instances.service.sidecar.";
    let two = "0 100 8002 10-0-0-2.web.instances.service.sidecar.";
    let six = "0 100 8003 2001-db8-0-0-0-0-0-1.web.instances.service.sidecar.";
    for (name, expected) in [
        ("_web._tcp.service.sidecar.", vec![one, other, two, six]),
        ("_10080._web._tcp.service.sidecar.", vec![one, two, six]),
        ("_10081._WEB._tcp.service.sidecar.", vec![other]),
        // The name format of the original's sidecar-dns.
        ("_10081._web._tcp.sidecar.local.", vec![other]),
        (
            "_orders_db_16._tcp.service.sidecar.",
            vec!["0 100 5432 10-0-0-3.orders-db-16.instances.service.sidecar."],
        ),
        (
            "_10514._syslog._udp.service.sidecar.",
            vec!["0 100 1514 10-0-0-4.syslog.instances.service.sidecar."],
        ),
    ] {
        let answer = ask(&zone, name, SRV);
        assert_eq!(resolve(&zone, name, SRV), expected, "{name}");
        // The address of every SRV target appears once as an additional record, and also resolves
        // on its own.
        for record in &answer.answers {
            let RData::SRV(srv) = &record.data else {
                panic!("{record}");
            };
            let additionals = answer.additionals.iter();
            let beside = Vec::from_iter(additionals.filter(|record| record.name == srv.target));
            assert_eq!(beside.len(), 1, "{name}: {:?}", answer.additionals);
            let addresses = resolve(&zone, &srv.target.to_string(), beside[0].record_type());
            assert_eq!(addresses, [beside[0].data.to_string()]);
        }
    }
    let no_name = [
        "_web._udp.service.sidecar.",
        "_syslog._tcp.service.sidecar.",
        "_10432._web._tcp.service.sidecar.",
        "_0._web._tcp.service.sidecar.",
        "_sick._tcp.service.sidecar.",
        "10-0-0-9.web.instances.service.sidecar.",
        "_web._tcp.sidecar.",
    ];
    for name in no_name {
        assert_eq!(resolve(&zone, name, SRV), [NO_NAME], "{name}");
    }
    let local = resolve(&zone, "_1._web._tcp.sidecar.local.", SRV);
    assert_eq!(local, ["NXDomain sidecar.local."]);
}

#[test]
fn zone_has_the_records_that_resolvers_expect() {
    let zone = sample_zone();
    for (name, kind, expected) in [
        ("sidecar.", RecordType::NS, "ns.sidecar."),
        ("sidecar.local.", RecordType::NS, "ns.sidecar."),
        // A minimal answer instead of all records.
        ("web.service.sidecar.", RecordType::ANY, "RFC8482 "),
        ("sidecar.", RecordType::AXFR, "Refused"),
        ("sidecar.", RecordType::IXFR, "Refused"),
    ] {
        let records = resolve(&zone, name, kind);
        assert_eq!(records.concat().replace('"', ""), expected, "{name} {kind}");
    }
    let answer = ask(&zone, "sidecar.", RecordType::SOA);
    let RData::SOA(soa) = &answer.answers[0].data else {
        panic!("{answer}");
    };
    assert_eq!((soa.minimum, answer.answers[0].ttl), (1, 1));
}

#[test]
fn case_of_the_query_name_is_preserved() {
    let answer = ask(&sample_zone(), "wEb.SERVICE.sideCar.", A);
    assert!(answer.queries[0].name.eq_case(&answer.answers[0].name));
    let answer = ask(&sample_zone(), "unKnown.SERVICE.sideCar.", A);
    let zone = Name::from_ascii("sideCar.").unwrap();
    assert!(answer.authorities[0].name.eq_case(&zone));
}

#[test]
fn long_answers_are_truncated_by_udp_and_rotated() {
    let many: Vec<InstanceRecord> = (0..600)
        .map(|number| {
            let ip = IpAddr::from([10, 0, (number / 250) as u8, (number % 250) as u8 + 1]);
            let port = [("tcp", 10080, 8000)];
            instance("web", &number.to_string(), &ip.to_string(), &port)
        })
        .collect();
    let zone = zone(&many);
    let srv = question("_web._tcp.service.sidecar.", SRV);
    for (question, longest) in [
        (srv.clone(), 512),
        (with_edns(srv.clone(), 100), 512),
        (with_edns(srv.clone(), 900), 900),
        (with_edns(srv.clone(), 4096), UDP_RESPONSE_BYTES_MAX.into()),
    ] {
        let (answer, length) = ask_by(QueryTransport::Datagram, &zone, &question, 0);
        assert!(answer.metadata.truncation);
        assert!(length <= longest && length > longest - 100, "{length}");
        assert_eq!(answer.edns.is_some(), question.edns.is_some());
        let (answer, _) = ask_by(QueryTransport::Stream, &zone, &question, 0);
        assert!(!answer.metadata.truncation);
        assert_eq!(answer.answers.len(), 256);
    }
    // A client over the rate limit gets no answer longer than its question.
    let (answer, length) = ask_by(QueryTransport::RateLimited, &zone, &srv, 0);
    assert!(answer.metadata.truncation && answer.answers.is_empty());
    assert_eq!(length, srv.to_vec().unwrap().len());

    let question = question("web.instances.service.sidecar.", A);
    let first = |rotation| {
        let (answer, _) = ask_by(QueryTransport::Stream, &zone, &question, rotation);
        answer.answers[0].data.to_string()
    };
    assert_eq!(first(0), "10.0.0.1");
    assert_eq!(first(599), "10.0.2.100");
    assert_eq!(first(600 * 7 + 1), "10.0.0.2");
}

#[test]
fn invalid_queries_get_their_response_codes() {
    let zone = sample_zone();
    let good = question("web.service.sidecar.", A);
    let code = |message: &Message| {
        let (answer, _) = ask_by(QueryTransport::Datagram, &zone, message, 0);
        answer.metadata.response_code
    };
    let mut other_class = good.clone();
    other_class.queries[0].query_class = DNSClass::CH;
    assert_eq!(code(&other_class), ResponseCode::Refused);
    let mut update = good.clone();
    update.metadata.op_code = OpCode::Update;
    assert_eq!(code(&update), ResponseCode::NotImp);
    let mut two = good.clone();
    two.add_query(two.queries[0].clone());
    assert_eq!(code(&two), ResponseCode::FormErr);
    let mut newer = with_edns(good.clone(), 1232);
    newer.edns.as_mut().unwrap().set_version(1);
    // Compared as numbers, since BADVERS has the same code as BADSIG.
    assert_eq!(u16::from(code(&newer)), u16::from(ResponseCode::BADVERS));
    assert_eq!(code(&with_edns(good.clone(), 1232)), ResponseCode::NoError);

    let mut out = Vec::new();
    let response = good.clone().into_response().to_vec().unwrap();
    for silent in [&response[..], &response[..11], b""] {
        let answered = answer_query(silent, QueryTransport::Datagram, &zone, 0, &mut out);
        assert_eq!(answered, None);
    }
    // Cut in the middle of the question.
    let bytes = good.to_vec().unwrap();
    let cut = answer_query(&bytes[..20], QueryTransport::Datagram, &zone, 0, &mut out).unwrap();
    assert_eq!((cut.outcome, cut.kind), (QueryOutcome::Malformed, None));
    let cut = Message::from_vec(&out).unwrap();
    assert_eq!(cut.metadata.response_code, ResponseCode::FormErr);
}

#[test]
fn zone_follows_changed_and_removed_services() {
    let web = instance("web", "1", "10.0.0.1", &[("tcp", 10080, 8001)]);
    let db = instance("db", "2", "10.0.0.2", &[("tcp", 10432, 5432)]);
    let zone = zone(&[web.clone(), db]);
    assert_eq!(zone.service_count(), 2);
    let moved = instance("web", "1", "10.0.0.3", &[("tcp", 10080, 8001)]);
    let zone = next(&zone, &[moved]);
    let records = resolve(&zone, "web.instances.service.sidecar.", A);
    assert_eq!(records, ["10.0.0.3"]);
    assert_eq!(resolve(&zone, "db.service.sidecar.", A), [NO_NAME]);
    // Two services with the same label are ranked by age, then by name.
    let twins = ["my.db", "my_db"].map(|name| instance(name, name, "10.0.0.1", &[("tcp", 1, 1)]));
    let mut twins = twins.to_vec();
    twins[1].ports.as_mut().unwrap()[0].service_port = 2;
    twins[1].ports.as_mut().unwrap()[0].port = 2;
    let zone = next(&zone, &twins);
    assert_eq!((zone.service_count(), zone.nameless.len()), (1, 1));
    let records = resolve(&zone, "_my-db._tcp.service.sidecar.", SRV);
    assert_eq!(
        records,
        ["0 100 1 10-0-0-1.my-db.instances.service.sidecar."]
    );
    // An unhealthy service keeps its name.
    twins[0].status = Status::Unhealthy;
    let zone = next(&zone, &twins);
    assert_eq!((zone.service_count(), zone.nameless.len()), (1, 1));
    let records = resolve(&zone, "_my-db._tcp.service.sidecar.", SRV);
    assert_eq!(records, [NO_NAME]);
    twins[0].status = Status::Tombstone;
    let zone = next(&zone, &twins);
    let records = resolve(&zone, "_my-db._tcp.service.sidecar.", SRV);
    assert_eq!(
        records,
        ["0 100 2 10-0-0-1.my-db.instances.service.sidecar."]
    );
}
