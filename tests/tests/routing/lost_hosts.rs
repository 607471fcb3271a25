//! How the built-in proxy tells a lost host from lost packets, against the real kernel.

use std::thread;

use blackbox::{AgentBuilder, Lab, WAIT_TIMEOUT, protocols::HTTP_PORT};

use crate::fixtures::{agent::cli_ok, check::*, plane::*};

const HOSTS: [&str; 3] = ["first", "second", "client"];
const CLIENT: usize = 2;
const PORTS: [u16; 2] = [10_000, 10_001];

/// Runs `test` with two servers, each of which is an instance of two services.
fn with_servers<T>(test: impl FnOnce(&Lab, &[blackbox::Process]) -> T) -> T {
    let lab = Lab::new(&HOSTS);
    let program = env!("CARGO_BIN_EXE_lab-protocols");
    let servers = [0, 1].map(|host| lab.spawn(host, HOSTS[host], &[program, HOSTS[host]]));
    let services = PORTS.map(|port| target(&format!("web-{port}"), "http", HTTP_PORT, port));
    let _agents = [(0, &services[..]), (1, &services), (CLIENT, &[])]
        .map(|(host, services)| AgentBuilder::new(&lab, host).services(services).start());
    for port in PORTS {
        cli_ok(
            lab.host(CLIENT),
            &format!("wait web-{port} --count 2 --timeout 60s"),
        );
        wait("both servers respond", || {
            balances(lab.host(CLIENT), port, &HOSTS[..2])
        });
    }
    test(&lab, &servers)
}

/// Requests a slow report, while each server loses its bare acknowledgements with these numbers.
/// Number 0 is that of the request. Returns how often the report is computed.
fn computations(lost: &str) -> usize {
    with_servers(|lab, servers| {
        let rule = format!("tcp sport {HTTP_PORT} ip length 52 numgen inc mod 1000 {lost}");
        let filters = [0, 1].map(|host| lab.drop_packets(host, &rule));
        let client = lab.host(CLIENT);
        let response =
            client.get_with_timeout(proxied(PORTS[0]), "/report/7000/slow", WAIT_TIMEOUT);
        assert_eq!(response.unwrap().status, 200);
        assert!(filters.iter().any(|filter| filter.dropped() >= 3));
        servers
            .iter()
            .map(|server| server.count_log_lines("slow"))
            .sum()
    })
}

#[test]
fn three_lost_acknowledgements_repeat_no_request() {
    let counts = thread::scope(|scope| {
        let runs = ["2-4", "2-999"].map(|lost| scope.spawn(move || computations(lost)));
        runs.map(|run| run.join().unwrap())
    });
    assert_eq!(counts, [1, 2]);
}

/// The proxy has idle connections to the host, on which a write would be lost.
#[test]
fn host_that_one_service_finds_silent_loses_no_write_of_another() {
    with_servers(|lab, _| {
        let client = lab.host(CLIENT);
        // Gossip still passes, so only the proxy can find out.
        let _filter = lab.drop_packets(0, &format!("tcp dport {HTTP_PORT}"));
        for _ in 0..2 {
            let response = client.get_with_timeout(proxied(PORTS[0]), "/", WAIT_TIMEOUT);
            assert_eq!(response.unwrap().status, 200);
        }
        for _ in 0..4 {
            let write = blackbox::Request::post("/");
            assert_eq!(
                client.request(proxied(PORTS[1]), &write).unwrap().status,
                200
            );
        }
    });
}
