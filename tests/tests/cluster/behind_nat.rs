//! Hosts that others cannot reach: behind address translation, or behind a firewall that passes one direction.

use std::{net::Ipv4Addr, time::Duration};

use blackbox::{Agent, AgentBuilder, GOSSIP_PORT, Lab, Responder, Timing, eventually};
use rustix::process::Signal;

use crate::{
    fixtures::{
        agent::{get_v2_json, stop, write_services},
        check::{Check, WAIT_TIMEOUT, ensure, equals, metric, serves, wait},
        cluster::{
            PORT, contains, expect_endpoints, go_sidecar, on_all, service, throughout_slowly,
        },
    },
    keys::{
        invitations::operate,
        join_token::{join_token, private},
    },
    upgrade::before,
};

const DETACHED: &str = "this host can use services, but cannot provide any";
/// Time for a change while a request is held. It is shorter than the hold, so that polling would fail.
const PROMPTLY: Duration = Duration::from_secs(3);
/// Time to notice a one-way path among members that cannot test it: two state exchanges and two rounds.
const NOTICED: Duration = Duration::from_secs(90);

/// Moves hosts to 192.168.1.0/24, behind the last host of the lab as their router.
fn move_behind_nat(lab: &Lab, hosts: &[u8]) {
    let router = lab.host(lab.hosts().len() - 1);
    router.output(&["ip", "address", "add", "192.168.1.1/24", "dev", "eth0"]);
    let settings = "cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects";
    router.output(&["sh", "-c", settings]);
    let rules = "table ip nat { chain out { type nat hook postrouting priority 100; ip saddr 192.168.1.0/24 masquerade; }; }";
    router.output(&["nft", rules]);
    for host in hosts {
        set_address(lab, usize::from(*host), 20 + host);
    }
}

fn set_address(lab: &Lab, host: usize, last: u8) {
    let host = lab.host(host);
    let address = Ipv4Addr::new(192, 168, 1, last);
    let script = format!(
        "ip -4 address flush dev eth0; ip address add {address}/24 dev eth0; ip route replace default via 192.168.1.1"
    );
    host.output(&["sh", "-ec", &script]);
}

/// An agent with the first host as its seed.
fn agent(lab: &Lab, host: usize) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, host)
        .env("SIDECAR_SEEDS", &lab.host(0).ip.to_string())
        .env_remove("SIDECAR_ADVERTISE_IP")
}

fn reports(agent: &Agent, text: &str) -> Check {
    contains(
        &get_v2_json(agent, "local")?["problems"].to_string(),
        &[text],
    )
}

fn await_detached(laptop: &Agent) {
    eventually("the laptop is detached and current", NOTICED, || {
        reports(laptop, DETACHED)?;
        laptop.expect_ready()
    });
}

/// Replaces the services of a server by one, and waits until the laptop has it.
fn replace_service(lab: &Lab, server: &Agent, laptop: &Agent, port: u16, within: Duration) {
    let (name, host) = (format!("web{port}"), [server.host.name.as_str()]);
    write_services(lab, &server.host, &[service(&name, port)]);
    wait("the server has it", || {
        expect_endpoints(server, &name, &host)
    });
    eventually("the laptop has it", within, || {
        expect_endpoints(laptop, &name, &host)?;
        expect_endpoints(laptop, &format!("web{}", port - 1), &[])
    });
}

fn bytes_of(agent: &Agent) -> u64 {
    let devices = agent.host.output(&["cat", "/proc/net/dev"]);
    let line = devices.lines().find_map(|line| line.split_once("eth0:"));
    let numbers = Vec::from_iter(line.unwrap().1.split_whitespace());
    numbers[0].parse::<u64>().unwrap() + numbers[8].parse::<u64>().unwrap()
}

#[test]
fn laptop_stays_current_through_sleep_and_changes_of_its_network() {
    let lab = Lab::new(&["server", "laptop", "router"]);
    move_behind_nat(&lab, &[1]);
    let _web = Responder::on_each(&lab, PORT);
    let server = agent(&lab, 0).services(&[service("kept", 9400)]).start();
    let mut laptop = agent(&lab, 1).start();
    await_detached(&laptop);
    let doctor = operate(&lab, 1, "doctor")
        .assert_prints(0, &[DETACHED])
        .stdout;
    assert!(
        !doctor.contains("other hosts reach this one at"),
        "{doctor}"
    );
    replace_service(&lab, &server, &laptop, 9500, PROMPTLY);
    wait("it is served", || serves(&laptop.host, 9500, "server"));

    let idle = Duration::from_secs(30);
    let (log, bytes) = (server.count_log_lines("laptop"), bytes_of(&laptop));
    throughout_slowly("nothing flaps", idle, || {
        laptop.expect_ready()?;
        server.expect_members(&["server"])
    });
    let rate = (bytes_of(&laptop) - bytes) / idle.as_secs();
    assert!(rate < 360, "an idle laptop costs {rate} B/s");

    laptop.signal(Signal::STOP);
    write_services(&lab, &server.host, &[service("missed", 9600)]);
    wait("the server has it", || {
        expect_endpoints(&server, "missed", &["server"])
    });
    laptop.signal(Signal::CONT);
    wait("it has caught up", || {
        expect_endpoints(&laptop, "missed", &["server"])
    });

    set_address(&lab, 1, 99);
    replace_service(&lab, &server, &laptop, 9501, WAIT_TIMEOUT);

    // The router passes no packet of a connection that it has forgotten.
    let forget = "table ip lost { chain passing { type filter hook forward priority 0; \
                  ct state new tcp flags syn ct mark set 1; ct mark != 1 drop; }; }";
    lab.host(2).output(&["nft", forget]);
    replace_service(&lab, &server, &laptop, 9502, Duration::from_secs(12));

    lab.partition(&[0]);
    wait("a stale laptop is not ready", || {
        let awaited = laptop.expect_ready().err().unwrap_or_default();
        contains(&awaited, &["changes from a member"])
    });
    lab.partition(&[]);
    wait("it is ready again", || laptop.expect_ready());
    assert_eq!(server.count_log_lines("laptop"), log, "{}", server.log());
    stop(&mut laptop, Signal::TERM);
}

#[test]
fn two_laptops_behind_one_address_outlast_the_members_that_they_follow() {
    let lab = Lab::new(&["a", "b", "one", "two", "router"]);
    move_behind_nat(&lab, &[2, 3]);
    let services = [service("kept", 9400)];
    let mut servers = [0, 1].map(|host| agent(&lab, host).services(&services).start());
    let laptops = [2, 3].map(|host| agent(&lab, host).start());
    laptops.iter().for_each(await_detached);
    on_all("only servers are members", &servers, |server| {
        server.expect_members(&["a", "b"])
    });
    for (dying, other, port) in [(0, 1, 9500), (1, 0, 9501)] {
        servers[dying].kill();
        for laptop in &laptops {
            replace_service(&lab, &servers[other], laptop, port, WAIT_TIMEOUT);
            let names = [servers[other].host.name.as_str(), &laptop.host.name];
            wait("it knows of the death", || laptop.expect_members(&names));
        }
        servers[dying].restart();
        on_all("it has returned", &laptops, |laptop| {
            laptop.expect_members(&["a", "b", &laptop.host.name])
        });
    }
    stop(&mut servers[1], Signal::TERM);
    on_all("a leave is no death", &laptops, |laptop| {
        contains(&laptop.log(), &["node=b state=Left"])
    });
}

#[test]
fn laptop_with_a_service_detaches_and_keeps_it_for_itself() {
    detaches_with_a_service("accept");
}

#[test]
fn laptop_with_a_service_detaches_without_udp() {
    detaches_with_a_service("drop");
}

fn detaches_with_a_service(udp_verdict: &str) {
    let lab = Lab::new(&["server", "laptop", "router"]);
    move_behind_nat(&lab, &[1]);
    let rules = format!(
        "table ip way {{ chain passing {{ type filter hook forward priority 0; meta l4proto udp {udp_verdict}; }}; }}"
    );
    lab.host(2).output(&["nft", &rules]);
    let _web = Responder::on_each(&lab, PORT);
    let server = agent(&lab, 0).services(&[]).start();
    let laptop = agent(&lab, 1).services(&[service("own", 9400)]).start();
    replace_service(&lab, &server, &laptop, 9500, WAIT_TIMEOUT);
    await_detached(&laptop);
    operate(&lab, 1, "doctor").assert_prints(1, &[DETACHED]);
    operate(&lab, 1, "explain own").assert_prints(0, &[DETACHED]);
    for (command, code) in [
        ("wait web9500", 0),
        ("wait own --timeout 2s", 7),
        ("drain own --wait", 0),
        ("undrain own --wait=2s", 5),
    ] {
        let run = operate(&lab, 1, command);
        assert_eq!(run.code, Some(code), "{run:?}");
    }

    write_services(&lab, &laptop.host, &[service("next", 9401)]);
    wait("it is served", || serves(&laptop.host, 9401, "laptop"));
    replace_service(&lab, &server, &laptop, 9501, PROMPTLY);
    // The leave message is a datagram. Without it, the next probe ends the membership.
    wait("it is no member", || server.expect_members(&["server"]));
    throughout_slowly("nothing flaps", Duration::from_secs(15), || {
        laptop.expect_ready()?;
        server.expect_members(&["server"])?;
        expect_endpoints(&server, "next", &[])
    });
}

#[test]
fn hosts_behind_one_address_stay_current_and_serve_each_other() {
    let lab = Lab::new(&["server", "one", "two", "router"]);
    move_behind_nat(&lab, &[1, 2]);
    let server = agent(&lab, 0).services(&[]).start();
    let pair = [1, 2].map(|host| agent(&lab, host).services(&[service("own", 9400)]).start());
    for (port, within) in [(9500, NOTICED), (9501, WAIT_TIMEOUT), (9502, WAIT_TIMEOUT)] {
        for host in &pair {
            replace_service(&lab, &server, host, port, within);
        }
    }
    on_all("they serve each other", &pair, |host| {
        host.expect_ready()?;
        expect_endpoints(host, "own", &["one", "two"])
    });
}

/// The first host cannot tell a NAT from a fault of its only peer.
#[test]
fn detached_host_offers_its_service_to_a_new_host_that_reaches_it() {
    let lab = Lab::new(&["server", "one", "two", "router"]);
    move_behind_nat(&lab, &[1, 2]);
    let _server = agent(&lab, 0).start();
    let first = agent(&lab, 1).services(&[service("own", 9400)]).start();
    await_detached(&first);
    let second = agent(&lab, 2).services(&[service("own", 9400)]).start();
    eventually("the new host has both", NOTICED, || {
        expect_endpoints(&second, "own", &["one", "two"])
    });
}

#[test]
fn laptop_leaves_a_member_that_is_cut_off() {
    let lab = Lab::new(&["a", "b", "c", "laptop", "router"]);
    move_behind_nat(&lab, &[3]);
    let first = agent(&lab, 0).start();
    let laptop = agent(&lab, 3).start();
    await_detached(&laptop);
    let others = [1, 2].map(|host| agent(&lab, host).services(&[]).start());
    wait("it knows all", || {
        laptop.expect_members(&["a", "b", "c", "laptop"])
    });
    for other in &others {
        let route = format!("{}/32", other.host.ip);
        first
            .host
            .output(&["ip", "route", "add", "blackhole", &route]);
    }
    replace_service(&lab, &others[0], &laptop, 9500, WAIT_TIMEOUT);
}

#[test]
fn host_with_services_is_a_member_although_its_tcp_port_is_closed() {
    let lab = Lab::new(&["a", "b", "walled"]);
    let rules = format!(
        "table inet wall {{ chain incoming {{ type filter hook input priority 0; ct direction reply accept; \
         iifname eth0 tcp dport {GOSSIP_PORT} drop; }}; }}"
    );
    let firewall = |command: &str| lab.host(2).output(&["nft", command]);
    firewall(&rules);
    let servers = [0, 1].map(|host| agent(&lab, host).start());
    let walled = agent(&lab, 2).services(&[]).start();
    await_detached(&walled);
    write_services(&lab, &walled.host, &[service("new", 9401)]);
    let is_routed = |server: &Agent| expect_endpoints(server, "new", &["walled"]);
    on_all("all route to it", &servers, is_routed);
    wait("a peer names the path", || {
        reports(&servers[0], "a cannot connect to walled")
    });
    wait("it is ready", || walled.expect_ready());
    throughout_slowly(
        "failed tests withdraw nothing",
        Duration::from_secs(20),
        || {
            walled.expect_ready()?;
            servers.iter().try_for_each(is_routed)
        },
    );

    write_services(&lab, &walled.host, &[]);
    await_detached(&walled);
    firewall("delete table inet wall");
    on_all("it is a member again", &servers, |server| {
        server.expect_members(&["a", "b", "walled"])
    });
    wait("the problem is over", || {
        ensure(reports(&walled, DETACHED).is_err(), DETACHED)
    });
}

/// Rejects the packets to the gossip port that a host sends (`output`) or receives (`input`).
fn close_gossip_port(lab: &Lab, host: usize, hook: &str) {
    let rules = format!(
        "table inet wall {{ chain rules {{ type filter hook {hook} priority 0; th dport {GOSSIP_PORT} reject; }}; }}"
    );
    lab.host(host).output(&["nft", &rules]);
}

#[test]
fn hosts_use_each_other_although_their_seed_cannot_connect_out() {
    let lab = Lab::new(&["seed", "server", "client"]);
    let seed = agent(&lab, 0).start();
    let _server = agent(&lab, 1).services(&[service("db", 9400)]).start();
    wait("the seed has it", || {
        expect_endpoints(&seed, "db", &["server"])
    });
    close_gossip_port(&lab, 0, "output");
    let client = agent(&lab, 2).start();
    let path = "seed cannot connect to client";
    eventually("the client names the path", NOTICED, || {
        reports(&client, path)?;
        expect_endpoints(&client, "db", &["server"])
    });
    operate(&lab, 2, "doctor").assert_prints(0, &[path]);
    throughout_slowly("it keeps the service", Duration::from_secs(20), || {
        client.expect_ready()?;
        expect_endpoints(&client, "db", &["server"])
    });
    lab.host(0).output(&["nft", "delete table inet wall"]);
    eventually("the problem is over", NOTICED, || {
        ensure(reports(&client, path).is_err(), path)
    });
}

#[test]
fn detached_hosts_find_each_other_without_their_member() {
    let lab = Lab::new(&["seed", "one", "two"]);
    let mut seed = agent(&lab, 0).start();
    let pair = [1, 2].map(|host| {
        close_gossip_port(&lab, host, "input");
        let walled = agent(&lab, host).services(&[]).start();
        await_detached(&walled);
        walled
    });
    seed.kill();
    for host in [1, 2] {
        lab.host(host).output(&["nft", "delete table inet wall"]);
    }
    replace_service(&lab, &pair[0], &pair[1], 9500, WAIT_TIMEOUT);
    on_all("they are ready", &pair, Agent::expect_ready);
}

#[test]
fn partition_and_pause_detach_no_host() {
    let lab = Lab::new(&["a", "b", "c"]);
    let mut agents = [0, 1, 2].map(|host| agent(&lab, host).start());
    let all = |agent: &Agent| agent.expect_members(&["a", "b", "c"]);
    let without_c = |agent: &Agent| agent.expect_members(&["a", "b"]);
    on_all("all are members", &agents, all);
    lab.partition(&[2]);
    on_all("it is dead", &agents[..2], without_c);
    lab.partition(&[]);
    on_all("it is back", &agents, all);
    agents[2].signal(Signal::STOP);
    on_all("it is dead", &agents[..2], without_c);
    agents[2].signal(Signal::CONT);
    on_all("it is back", &agents, all);
    throughout_slowly("no host has detached", Duration::from_secs(15), || {
        let mut logs = agents
            .iter()
            .map(|agent| agent.count_log_lines("leaving gossip"));
        logs.try_for_each(|count| equals(count, 0))
    });
}

#[test]
fn laptop_follows_changes_of_keys_until_it_is_expelled() {
    let lab = Lab::new(&["a", "b", "laptop", "router"]);
    move_behind_nat(&lab, &[2]);
    let _web = Responder::on_each(&lab, PORT);
    let token = join_token(&lab, lab.host(0), "--private").token();
    let servers = [0, 1].map(|host| private(&lab, host, &token).services(&[]).start());
    let mut laptop = private(&lab, 2, &token)
        .env_remove("SIDECAR_ADVERTISE_IP")
        .start();
    await_detached(&laptop);
    let is_served = |laptop: &Agent, port| {
        replace_service(&lab, &servers[0], laptop, port, WAIT_TIMEOUT);
        wait("it is served", || serves(&laptop.host, port, "a"));
    };

    join_token(&lab, lab.host(1), "--rotate").token();
    eventually("the laptop does not hold up the end", PROMPTLY * 3, || {
        let run = operate(&lab, 1, "join-token --finish");
        ensure(run.code == Some(0), &run)
    });
    is_served(&laptop, 9500);

    laptop.signal(Signal::STOP);
    operate(&lab, 0, "expel b").assert_prints(0, &[]);
    laptop.signal(Signal::CONT);
    is_served(&laptop, 9501);
    assert_eq!(laptop.expect_members(&["a", "laptop"]), Ok(()));

    operate(&lab, 0, "expel laptop").assert_prints(0, &[]);
    write_services(&lab, lab.host(0), &[service("secret", 9502)]);
    wait("it knows why it is stale", || {
        reports(&laptop, "a expelled this host")?;
        ensure(laptop.expect_ready().is_err(), "ready")
    });
    assert_eq!(expect_endpoints(&laptop, "secret", &[]), Ok(()));
}

#[test]
fn hosts_that_only_reach_each_other_do_not_hold_up_a_change_of_keys() {
    let lab = Lab::new(&["server", "one", "two", "router"]);
    move_behind_nat(&lab, &[1, 2]);
    let token = join_token(&lab, lab.host(0), "--private").token();
    let _server = private(&lab, 0, &token).start();
    let pair = [1, 2].map(|host| {
        let agent = private(&lab, host, &token).env_remove("SIDECAR_ADVERTISE_IP");
        agent.services(&[service("own", 9400)]).start()
    });
    on_all("they know the path", &pair, |host| {
        reports(host, "server cannot connect")
    });
    for command in ["join-token --rotate", "join-token --finish"] {
        eventually(command, NOTICED, || {
            let run = operate(&lab, 0, command);
            ensure(run.code == Some(0), &run)
        });
    }
}

#[test]
fn laptop_follows_an_earlier_build() {
    let lab = Lab::new(&["server", "laptop", "router"]);
    move_behind_nat(&lab, &[1]);
    let server = AgentBuilder::new(&lab, 0).first_host();
    let server = server.services(&[]).program(&before()).start();
    let laptop = agent(&lab, 1).start();
    await_detached(&laptop);
    for (name, port) in [("first", 9500), ("second", 9501)] {
        write_services(&lab, &server.host, &[service(name, port)]);
        wait("the laptop has it", || {
            expect_endpoints(&laptop, name, &["server"])
        });
    }
    assert_eq!(expect_endpoints(&laptop, "first", &[]), Ok(()));
    assert_eq!(server.expect_members(&["server"]), Ok(()));
    assert_eq!(metric(&server, "sidecar_gossip_malformed_total"), Ok(0.0));
}

#[test]
fn laptop_follows_go_sidecars() {
    let lab = Lab::new(&["first", "legacy", "laptop", "router"]);
    move_behind_nat(&lab, &[2]);
    let mut first = agent(&lab, 0).start();
    let mut legacy = go_sidecar(&lab, 1, 0, Timing::FAST);
    stop(&mut first, Signal::TERM);
    let seed = lab.host(1).ip.to_string();
    let laptop = agent(&lab, 2).env("SIDECAR_SEEDS", &seed).start();
    await_detached(&laptop);
    legacy.offer_routed("3f2a9c0d77e1", "web", PORT, 9500);
    wait("the laptop has it", || {
        expect_endpoints(&laptop, "web", &["legacy"])
    });
    let deaths = legacy.deaths();
    legacy.withdraw("3f2a9c0d77e1");
    wait("it has gone", || expect_endpoints(&laptop, "web", &[]));
    assert_eq!(legacy.deaths(), deaths);
}
