//! Hosts that advertise a public address which only their router has.

use std::time::Duration;

use blackbox::{GOSSIP_PORT, Host, Lab, MockResponse, Responder, echo, under_load_from};
use rustix::process::Signal;

use crate::{
    fixtures::{
        agent::{get_v2_json, stop},
        check::*,
        plane::*,
    },
    guests,
    keys::{
        invitations::invite,
        join_token::{join_token, private},
    },
};

const WEB: u16 = 10_000;
const ECHO: u16 = 10_001;
const PUBLIC: &str = "203.0.113.1";

/// Lets `router` pass these ports of [`PUBLIC`] to these hosts, and drop all others.
fn forward(lab: &Lab, router: usize, ports: &[(u16, usize)]) {
    let router = lab.host(router);
    let rules = String::from_iter(ports.iter().map(|(port, host)| {
        let to = lab.host(*host).ip;
        format!("ip daddr {PUBLIC} meta l4proto {{ tcp, udp }} th dport {port} dnat to {to};")
    }));
    let table = format!(
        "table ip cloud; delete table ip cloud; table ip cloud {{
            chain in {{ type nat hook prerouting priority -100; {rules} ip daddr {PUBLIC} drop; }}
            chain out {{ type nat hook postrouting priority 100; masquerade; }}
        }}"
    );
    router.output(&["nft", &table]);
    let settings = "cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects";
    router.output(&["sh", "-c", settings]);
    for host in lab.hosts().iter().filter(|host| host.ip != router.ip) {
        execute(
            host,
            &format!("ip route replace {PUBLIC} via {}", router.ip),
        )
        .unwrap();
    }
}

fn await_datagram(host: &Host) {
    wait("a datagram returns", || {
        let socket = udp_socket(host, 0, Duration::from_millis(500));
        socket.send_to(b"hi", proxied(ECHO)).map_err(describe)?;
        equals(receive(&socket)?.0, "hi")
    });
}

#[test]
fn every_data_plane_reaches_own_instances_whose_public_ports_are_closed() {
    let lab = Lab::new(&[&Plane::HOSTS[..], &["router"]].concat());
    forward(&lab, Plane::ALL.len(), &[]);
    let services = [
        checked(target("web", "http", 8000, WEB), "http://{{ host }}:8001/"),
        target("echo", "tcp", 8002, ECHO),
        udp_target("datagrams", 8002, ECHO),
    ];
    for (number, plane) in Plane::ALL.into_iter().enumerate() {
        let (host, proxy) = (lab.host(number), plane.on(&lab, number));
        let web = Responder::start(host, (host.ip, 8000).into());
        web.set("/", MockResponse::ok("web"));
        let _status = respond(host, 8001, "well");
        echo(host, any(8002));
        respond_udp(host, 8002, |request, _| request.to_vec());
        let agent = proxy.agent(&services).env_remove("SIDECAR_SEEDS");
        let agent = agent.env("SIDECAR_ADVERTISE_IP", PUBLIC).start();
        wait_served(host, WEB, "web");
        await_datagram(host);
        let open = wait("a client connects", || connect_echo(host, ECHO));
        drain(&agent, "echo");
        wait("new clients are refused", || {
            ensure(connect_echo(host, ECHO).is_err(), "it is served")
        });
        assert_eq!(ping(&open), Ok(()), "{plane:?}");
    }
}

#[test]
fn tunnels_of_an_invited_host_and_a_guest_end_locally_through_a_restart() {
    let lab = Lab::new(&["cloud", "invited", "router", "laptop"]);
    forward(&lab, 2, &[]);
    let token = join_token(&lab, lab.host(0), "--private").token();
    let web = checked(target("web", "http", 8000, WEB), "http://{{ host }}:8000/");
    let cloud = private(&lab, 0, &token).services(&[web, udp_target("datagrams", 8002, ECHO)]);
    let mut cloud = cloud.env("SIDECAR_ADVERTISE_IP", PUBLIC).start();
    wait_ready(&cloud);
    let _web = respond(lab.host(0), 8000, "web");
    respond_udp(lab.host(0), 8002, |request, _| request.to_vec());

    // The advertised address is still closed.
    let line = invite(&lab, 0, &format!("--via {}", lab.host(0).ip));
    let invited = private(&lab, 1, &line).start();
    wait("the host is admitted", || {
        equals(invited.count_log_lines("the invitation has admitted"), 1)
    });
    forward(&lab, 2, &[(GOSSIP_PORT, 0)]);
    let _guest = guests::connect(&lab, &invite(&lab, 0, "--guest"), "");
    wait("the guest is served", || {
        guests::check_response(&lab, WEB, "web")
    });
    wait_served(lab.host(1), WEB, "web");
    await_datagram(lab.host(1));
    under_load_from(&lab.hosts()[..1], &[WEB], || {
        stop(&mut cloud, Signal::USR1);
        start_again(&mut cloud);
    });
}

#[test]
fn closed_port_becomes_local_unless_it_has_led_to_another_machine() {
    let lab = Lab::new(&["agent", "other", "router"]);
    forward(&lab, 2, &[(8000, 0), (8001, 1)]);
    let _servers = [8000, 8001].map(|port| Responder::on_each(&lab, port));
    let services = [
        target("own", "http", 8000, WEB),
        target("far", "http", 8001, ECHO),
    ];
    let agent = Plane::Builtin
        .on(&lab, 0)
        .agent(&services)
        .env_remove("SIDECAR_SEEDS");
    let agent = agent.env("SIDECAR_ADVERTISE_IP", PUBLIC).start();
    let routes_to = |address: String| contains(get_v2_json(&agent, "routes")?, &address);
    wait_served(lab.host(0), WEB, "agent");
    wait_served(lab.host(0), ECHO, "other");
    assert_eq!(routes_to(format!("{PUBLIC}:8000")), Ok(()));

    forward(&lab, 2, &[]);
    wait("the own port is local", || {
        routes_to(format!("{}:8000", lab.host(0).ip))
    });
    wait_served(lab.host(0), WEB, "agent");
    forward(&lab, 2, &[(8000, 0)]);
    wait("it is public again", || routes_to(format!("{PUBLIC}:8000")));
    assert_eq!(routes_to(format!("{PUBLIC}:8001")), Ok(()));
}
