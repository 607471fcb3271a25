//! Laptops that use a cluster through `sidecar connect`. They have no privileges, and accept no connection.

mod replaced_proxies;

use std::{
    io::{ErrorKind, Read as _},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    time::Duration,
};

use blackbox::{Agent, Exit, Host, Lab, Process, echo, haproxy_target as target, sidecar};
use rustix::process::Signal;

use crate::{
    fixtures::{
        agent::{get_v2_json, stop},
        check::{Check, WAIT_TIMEOUT, ensure, equals, wait},
        cluster::{PORT, Run, contains, items, on_all, service},
        plane::{
            announce, any, describe, ping, receive, respond, respond_udp, udp_socket, udp_target,
        },
    },
    keys::{
        invitations::{invite, operate},
        join_token::{join_token, private},
    },
    upgrade::before,
};

const ECHO: u16 = 8400;
const DB: u16 = 9400;

/// The command line of an ordinary user.
pub(crate) fn as_user(line: &str, arguments: &str) -> Vec<String> {
    let user = "setpriv --reuid=65534 --regid=65534 --clear-groups --pdeathsig=KILL";
    // That user may be unable to enter the directories above the program.
    let program = sidecar();
    let directory = program.parent().unwrap().display();
    let name = program.file_name().unwrap().display();
    let command =
        format!("env -C {directory} HOME=/ SIDECAR_JOIN={line} {user} ./{name} {arguments}");
    command.split_whitespace().map(str::to_owned).collect()
}

fn laptop(lab: &Lab) -> &Host {
    lab.hosts().last().unwrap()
}

/// Starts a guest on the last host.
pub(crate) fn connect(lab: &Lab, line: &str, arguments: &str) -> Process {
    let command = as_user(line, &format!("connect {arguments}"));
    let command = Vec::from_iter(command.iter().map(String::as_str));
    lab.spawn(lab.hosts().len() - 1, "guest", &command)
}

/// Runs a command there.
fn run_as_user(lab: &Lab, line: &str, arguments: &str) -> Run {
    let command = as_user(line, arguments);
    Run::of(laptop(lab).run(&Vec::from_iter(command.iter().map(String::as_str))))
}

/// For a command that may print several lines of errors.
fn assert_exit(run: &Run, code: i32, words: &[&str]) {
    assert_eq!(
        (run.code, contains(&run.stderr, words)),
        (Some(code), Ok(())),
        "{run:?}"
    );
}

/// Lets the laptop open connections, except to these hosts, and accept none.
fn confine(lab: &Lab, unreachable: &[usize]) {
    let dropped = unreachable
        .iter()
        .map(|host| format!("ip daddr {} drop;", lab.host(*host).ip));
    let rules = format!(
        "table ip way; delete table ip way; table ip way {{
            chain in {{ type filter hook input priority 0; iifname eth0 ct state new drop; }}
            chain out {{ type filter hook postrouting priority 0; {} }}
        }}",
        String::from_iter(dropped)
    );
    laptop(lab).output(&["nft", &rules]);
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

pub(crate) fn check_response(lab: &Lab, port: u16, body: &str) -> Check {
    equals(
        laptop(lab).get(local(port), "/").map_err(describe)?.body,
        body,
    )
}

fn open_echo(lab: &Lab) -> Check<TcpStream> {
    let stream = laptop(lab).connect(local(DB)).map_err(describe)?;
    ping(&stream).map(|()| stream)
}

fn assert_is_reset(mut stream: TcpStream) {
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let end = stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset));
}

/// Waits until the guest's tunnels for a service lead to this host.
fn await_entrance(lab: &Lab, service: &str, host: usize) {
    let way = format!("through a tunnel to {}:", lab.host(host).ip);
    wait(&way, || {
        contains(
            &run_as_user(lab, "", &format!("explain {service}")).stdout,
            &[&way],
        )
    });
}

/// Starts three members. Each has a service with its own name at 9500 and the following ports, and the last an echo service.
fn members(lab: &Lab, flags: &str) -> [Agent; 3] {
    let token = join_token(lab, lab.host(0), flags).token();
    echo(lab.host(2), any(ECHO));
    let agents = [0, 1, 2].map(|host| {
        let mut services = vec![service(&lab.host(host).name, 9500 + host as u16)];
        if host == 2 {
            services.extend([target("db", "tcp", ECHO, DB), udp_target("dns", ECHO, DB)]);
        }
        private(lab, host, &token).services(&services).start()
    });
    on_all("all are members", &agents, |agent| {
        agent.expect_members(&["gate", "near", "far"])?;
        agent.expect_ready()
    });
    agents
}

fn lab() -> Lab {
    Lab::new(&["gate", "near", "far", "laptop"])
}

fn respond_on_members(lab: &Lab) -> Vec<blackbox::Responder> {
    Vec::from_iter(
        lab.hosts()[..3]
            .iter()
            .map(|host| respond(host, PORT, &host.name)),
    )
}

#[test]
fn guest_follows_its_services_directly_and_through_its_member() {
    let lab = lab();
    let _servers = respond_on_members(&lab);
    respond_udp(lab.host(2), ECHO, |request, _| request.to_vec());
    let mut agents = members(&lab, "--private");
    confine(&lab, &[2]);
    let line = invite(&lab, 0, "--guest --name ana --only near,far,dns,new");
    let other_program = laptop(&lab).listen(local(9501));
    let guest = connect(&lab, &line, "");

    wait("a host out of reach answers", || {
        check_response(&lab, 9502, "far")
    });
    let taken = "port 9501 is taken by another program → sidecar connect 19501:near:9501";
    wait("the table is printed", || {
        contains(&guest.log(), &["127.0.0.1:9502", taken])
    });
    for (command, port) in [("connect near", 9501), ("connect -- true", DB)] {
        assert_exit(
            &run_as_user(&lab, &line, command),
            1,
            &[&format!("port {port} is taken")],
        );
    }
    let at_ipv6 = |port: u16| {
        let response = laptop(&lab).get((Ipv6Addr::LOCALHOST, port).into(), "/");
        response.map(|response| response.body).map_err(describe)
    };
    assert_eq!(at_ipv6(9502), Ok("far".to_owned()));
    at_ipv6(9501).expect_err("localhost stays with the other program");
    drop(other_program);
    wait("the free port is served", || {
        check_response(&lab, 9501, "near")
    });
    wait("at ::1 too", || equals(at_ipv6(9501)?, "near"));
    await_entrance(&lab, "near", 1);
    let socket = udp_socket(laptop(&lab), 0, Duration::from_secs(1));
    wait("datagrams pass the member", || {
        socket.send_to(b"query", local(DB)).map_err(describe)?;
        equals(receive(&socket)?.0, "query")
    });

    announce(
        &lab,
        &mut agents[1],
        &[service("new", 9600), service("secret", 9601)],
    );
    wait("a new service is served", || {
        check_response(&lab, 9600, "near")
    });
    let listed = run_as_user(&lab, "", "services")
        .assert_prints(0, &["new", "far"])
        .stdout;
    assert!(
        !listed.contains("secret") && !listed.contains("gate"),
        "{listed}"
    );
    run_as_user(&lab, "", "explain secret").assert_prints(1, &["its invitation allows only"]);
    assert_exit(
        &run_as_user(&lab, &line, "connect gate"),
        1,
        &["the invitation allows only"],
    );
    run_as_user(&lab, "", "drain --host").assert_fails(4, &["this is a guest"]);
    let _at_localhost = laptop(&lab).listen((Ipv6Addr::LOCALHOST, 7000).into());
    for (program, code) in [("false", 1), ("/misspelled", 127)] {
        let run = run_as_user(&lab, &line, &format!("connect 7000:far -- {program}"));
        let lines = [
            "127.0.0.1:7000  far:9502",
            "localhost:7000 is used by another program",
        ];
        assert_exit(&run, code, &lines);
    }

    operate(&lab, 2, "members").assert_prints(0, &["guest-ana", "near,far,dns,new"]);
    assert_eq!(agents[0].expect_members(&["gate", "near", "far"]), Ok(()));
    wait("the map names the guest", || {
        let traffic = get_v2_json(&agents[2], "traffic?service=far")?;
        let mut callers = items(&traffic["services"][0]["callers"]);
        ensure(
            callers.any(|caller| caller["name"] == "guest-ana"),
            &traffic,
        )
    });
    // The direct way fails while the member still answers.
    let member = followed_member(&lab);
    if member != "near" {
        confine(&lab, &[1, 2]);
        wait("the member is the detour", || {
            check_response(&lab, 9600, "near")
        });
    }
    assert_eq!(guest.count_log_lines(&line), 0);
}

/// Returns the response of the guest's API, which answers only to local names.
fn ask(lab: &Lab, path: &str) -> String {
    laptop(lab).output(&["curl", "--silent", &format!("localhost:7777{path}")])
}

/// Name of the member that the guest follows.
fn followed_member(lab: &Lab) -> String {
    wait("the guest has a member", || {
        let overview = ask(lab, "/api/v2/overview");
        let overview: serde_json::Value = serde_json::from_str(&overview).map_err(describe)?;
        let member = overview["guest"]["member"].as_str();
        member
            .map(str::to_owned)
            .ok_or_else(|| overview.to_string())
    })
}

#[test]
fn guest_goes_on_after_sleep_another_network_and_the_death_of_its_member() {
    let lab = lab();
    let _servers = respond_on_members(&lab);
    let mut agents = members(&lab, "");
    confine(&lab, &[1, 2]);
    let mut guest = connect(&lab, &invite(&lab, 0, "--guest"), "");
    let open = wait("the database answers", || open_echo(&lab));

    // Its member has a new service meanwhile, and the way has forgotten its connections.
    guest.signal(Signal::STOP);
    lab.set_link_up(3, false);
    announce(&lab, &mut agents[0], &[service("new", 9600)]);
    let [first, second, third, _] = laptop(&lab)
        .ip
        .to_string()
        .parse::<Ipv4Addr>()
        .unwrap()
        .octets();
    lab.change_address(3, Ipv4Addr::new(first, second, third, 99), 24);
    guest.signal(Signal::CONT);
    wait("it does not claim to be current", || {
        contains(&ask(&lab, "/ready"), &["member"])
    });
    run_as_user(&lab, "", "explain db").assert_prints(0, &["may be out of date"]);
    for command in ["services", "services db", "members"] {
        assert_exit(&run_as_user(&lab, "", command), 0, &["may be out of date"]);
    }
    lab.set_link_up(3, true);
    wait("it has the new service", || {
        check_response(&lab, 9600, "gate")
    });
    assert_is_reset(open);

    let open = open_echo(&lab).unwrap();
    stop(&mut agents[0], Signal::USR1);
    ping(&open).expect("a connection outlasts the agent of its member");
    agents[0].restart();
    assert_eq!(followed_member(&lab), "gate");

    confine(&lab, &[2]);
    lab.cut_power(0);
    await_entrance(&lab, "db", 1);
    let open = open_echo(&lab).unwrap();
    guest.signal(Signal::INT);
    assert_is_reset(open);
    assert_eq!(guest.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
}

#[test]
fn every_member_refuses_a_guest_after_its_end() {
    let lab = lab();
    let _servers = respond_on_members(&lab);
    let mut agents = members(&lab, "");
    confine(&lab, &[]);
    let line = invite(&lab, 0, "--guest --name ana");
    // With a program, the guest keeps its ports and routes after its end. Only the members stop its requests.
    let mut guest = connect(&lab, &line, "-- sleep 300");
    await_entrance(&lab, "db", 2);
    let open = open_echo(&lab).unwrap();
    join_token(&lab, lab.host(1), "--rotate").token();
    join_token(&lab, lab.host(1), "--finish").token();
    ping(&open).expect("a guest does not depend on the gossip key");

    operate(&lab, 1, "expel guest-ana").assert_prints(0, &["confirmed by far, gate, near"]);
    assert_is_reset(open);
    for (port, host) in (9500..).zip(&lab.hosts()[..3]) {
        wait("the member refuses", || {
            ensure(check_response(&lab, port, &host.name).is_err(), port)
        });
    }
    guest.signal(Signal::HUP);
    assert_eq!(guest.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(128 + 1));
    stop(&mut agents[0], Signal::TERM);
    agents[0].restart();
    run_as_user(&lab, &line, "connect")
        .assert_fails(4, &["near revoked the invitation", "invite --guest"]);
    run_as_user(&lab, &invite(&lab, 1, "--guest --ttl 1ms"), "connect")
        .assert_fails(4, &["expired at"]);

    let mut guest = connect(&lab, &invite(&lab, 1, "--guest --name bo"), "");
    wait("the next guest is served", || open_echo(&lab));
    operate(&lab, 2, "expel near")
        .assert_prints(0, &["because the expelled host invited them: guest-bo"]);
    assert_eq!(guest.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(4));
}

#[test]
fn lines_of_hosts_and_guests_are_not_interchangeable() {
    let lab = Lab::new(&["gate", "laptop"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let _agent = private(&lab, 0, &token).start();
    let line = invite(&lab, 0, "--guest");
    run_as_user(&lab, &token, "connect")
        .assert_fails(2, &["a join line for a host", "invite --guest"]);
    assert_exit(
        &run_as_user(&lab, &line, "config"),
        1,
        &["a guest invitation, for `sidecar connect`"],
    );
    assert_exit(
        &operate(&lab, 0, "invite --guest --only="),
        2,
        &["expected the name of a service"],
    );
}

#[test]
fn any_user_of_a_member_gets_its_service_ports_without_a_line() {
    let lab = Lab::new(&["member"]);
    let _server = respond(lab.host(0), PORT, "member");
    respond_udp(lab.host(0), ECHO, |request, _| request.to_vec());
    run_as_user(&lab, "", "connect web").assert_fails(2, &["no agent runs on this host"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let services = [service("web", 9500), udp_target("dns", ECHO, DB)];
    let _agent = private(&lab, 0, &token).services(&services).start();
    // The container of an agent has the line of its host.
    let _connect = connect(&lab, &token, "7000:web 7001:dns");
    wait("the service answers", || {
        check_response(&lab, 7000, "member")
    });
    let socket = lab.host(0).bind_udp((Ipv6Addr::LOCALHOST, 0).into());
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    wait("datagrams pass at ::1", || {
        socket
            .send_to(b"query", (Ipv6Addr::LOCALHOST, 7001))
            .map_err(describe)?;
        equals(receive(&socket)?.0, "query")
    });
    assert_exit(
        &run_as_user(&lab, "", "connect wbe -- true"),
        1,
        &["no host runs this service"],
    );
}

/// A release before 0.4.0 knows no guests, and is reached through the member. The laptop has no IPv6.
#[test]
fn earlier_build_serves_a_guest() {
    let lab = Lab::new(&["gate", "earlier", "laptop"]);
    let _server = respond(lab.host(1), PORT, "earlier");
    let token = join_token(&lab, lab.host(0), "").token();
    let gate = private(&lab, 0, &token).start();
    let earlier = private(&lab, 1, &token).program(&before());
    let _earlier = earlier.services(&[service("web", 9500)]).start();
    wait("both are members", || {
        gate.expect_members(&["gate", "earlier"])
    });
    laptop(&lab).output(&["ip", "address", "flush", "dev", "lo", "to", "::1"]);
    let mut guest = connect(&lab, &invite(&lab, 0, "--guest --name ana"), "");
    wait("the guest is served", || {
        check_response(&lab, 9500, "earlier")
    });
    operate(&lab, 0, "expel guest-ana").assert_prints(0, &["is expelled"]);
    assert_eq!(guest.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(4));
}
