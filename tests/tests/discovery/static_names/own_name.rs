//! The host's own name, which resolves to a loopback address.

use std::net::{IpAddr, Ipv4Addr};

use blackbox::{API_PORT, AgentBuilder, Haproxy, Lab, MockResponse, Responder, Status, sidecar};
use serde_json::{Value, json};

use super::{announcer, with_name_server};
use crate::{
    fixtures::{
        check::{equals, wait},
        plane::*,
        source::record,
    },
    haproxy::api::{companion, runtime},
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// An entry whose port and service port have the same last digits.
fn entry(service: &str, name: &str, number: u16) -> Value {
    let mut entry = target(service, "http", 8000 + number, 10_000 + number);
    entry["Service"]["Ports"][0]["IP"] = json!(name);
    checked(entry, &format!("http://{name}:{}/", 8000 + number))
}

#[test]
fn port_is_announced_where_other_hosts_reach_it() {
    let lab = Lab::new(&["announcer", "other"]);
    let (own, advertised) = (lab.host(0), IpAddr::from(lab.host(0).ip));
    let everywhere = IpAddr::from(Ipv4Addr::UNSPECIFIED);
    let services = [
        ("everywhere", "own.lab", everywhere, advertised),
        ("outside", "own.lab", advertised, advertised),
        ("inside", "own.lab", LOOPBACK, LOOPBACK),
        ("local", "localhost", everywhere, Ipv4Addr::LOCALHOST.into()),
    ];
    let numbered = || (0_u16..).zip(services);
    let entries = Vec::from_iter(
        numbered().map(|(number, (service, name, ..))| entry(service, name, number)),
    );
    let agent = announcer(&lab, &entries).first_host().start();
    let _other = AgentBuilder::new(&lab, 1).start();
    wait_ready(&agent);

    // The servers start after the agent, as they may at a boot.
    for (number, (service, _, listens_on, announced)) in numbered() {
        let server = Responder::start(own, (listens_on, 8000 + number).into());
        server.set("/", MockResponse::ok(service));
        wait("the address is announced", || {
            equals(
                &record(&agent, service)["Ports"][0]["IP"],
                &json!(announced),
            )
        });
        wait_served(own, 10_000 + number, service);
        if announced == advertised {
            wait_served(lab.host(1), 10_000 + number, service);
        }
    }
}

#[test]
fn companion_keeps_its_clients_at_the_loopback_address_of_their_host() {
    let lab = Lab::new(&["front", "other"]);
    let haproxy = Haproxy::new(&lab, "run");
    // Like Redis in protected mode, the first server treats clients of its loopback address differently.
    let _servers = [
        (0, LOOPBACK, "local"),
        (0, lab.host(0).ip.into(), "refused"),
        (1, Ipv4Addr::UNSPECIFIED.into(), "other"),
    ]
    .map(|(host, ip, answer)| {
        let server = Responder::start(lab.host(host), (ip, 8000).into());
        server.set("/", MockResponse::ok(answer));
        server
    });
    let program = with_name_server(&lab, "current", &sidecar());
    let agents = [0, 1].map(|host| {
        AgentBuilder::new(&lab, host)
            .program(&program)
            .env("SIDECAR_PROXY", "none")
            .services(&[entry("cache", "own.lab", 0)])
            .start()
    });
    let alive = [("front", Status::Alive), ("other", Status::Alive)];
    wait("both are listed", || {
        agents[0].expect_instances("cache", &alive)
    });

    let _companion = companion(&lab, &runtime(&haproxy), &["--follow", "127.0.0.1"]);
    wait_served(lab.host(0), 10_000, "local");
    balances(lab.host(0), 10_000, &["local"]).unwrap();

    // A companion on another host needs the announced addresses.
    let api = (lab.host(0).ip, API_PORT).into();
    let state = lab.host(1).get(api, "/api/state.json").unwrap().body;
    assert!(!state.contains(&LOOPBACK.to_string()), "{state}");
}
