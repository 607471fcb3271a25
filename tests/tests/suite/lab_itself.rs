//! Tests of the lab itself, so that other tests can rely on it.

use std::{io::ErrorKind, net::Ipv4Addr};

use blackbox::{Exit, GOSSIP_PORT, Lab, LegacyPeer, Responder, Timing, eventually};

use crate::fixtures::{check::WAIT_TIMEOUT, cluster::PORT};

#[test]
fn hosts_have_own_loopback_and_cable() {
    let lab = Lab::new(&["alpha", "beta"]);
    let (alpha, beta) = (lab.host(0), lab.host(1));
    let service = Responder::start(alpha, (Ipv4Addr::UNSPECIFIED, PORT).into());
    let get = |ip: Ipv4Addr| beta.get((ip, PORT).into(), "/");
    assert_eq!(get(alpha.ip).expect("beta reaches alpha").status, 200);
    let error = get(Ipv4Addr::LOCALHOST).expect_err("another loopback");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    assert_eq!(service.request_times("/").len(), 1);

    lab.set_link_up(1, false);
    get(alpha.ip).expect_err("the cable is cut");
    lab.set_link_up(1, true);
    eventually("the cable is mended", WAIT_TIMEOUT, || {
        get(alpha.ip).map_err(|error| error.to_string())
    });
}

#[test]
fn programs_have_host_name_and_exit_status() {
    let lab = Lab::new(&["alpha"]);
    let mut hostname = lab.spawn(0, "hostname", &["busybox", "hostname"]);
    let (exit, _) = hostname.wait_for_exit(WAIT_TIMEOUT);
    assert_eq!((exit, hostname.log().as_str()), (Exit::Code(0), "alpha\n"));
    let mut endless = lab.spawn(0, "endless", &["sleep", "infinity"]);
    endless.kill();
    assert_eq!(endless.exit_status(), Some(Exit::Signal(9)));
}

#[test]
#[should_panic(expected = "could not process")]
fn legacy_peer_panics_on_malformed_datagram() {
    let lab = Lab::new(&["go"]);
    let host = lab.host(0);
    let peer = LegacyPeer::start(host.clone(), "lab", Timing::GO);
    let socket = host.bind_udp((host.ip, 0).into());
    socket.send_to(&[99], (host.ip, GOSSIP_PORT)).unwrap();
    eventually("the peer fails", WAIT_TIMEOUT, || peer.expect_members(&[]));
}

#[test]
#[should_panic(expected = "a program of the lab has panicked")]
fn panic_in_a_log_fails_the_test() {
    let lab = Lab::new(&["alpha"]);
    let mut program = lab.spawn(0, "echo", &["busybox", "echo", "a task has panicked"]);
    program.wait_for_exit(WAIT_TIMEOUT);
}
