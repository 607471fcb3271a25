//! A daemon gives the address of a container to the next one, and the agent does not see it.

use std::os::unix::fs::symlink;

use blackbox::{Agent, Route, Status};
use rustix::process::Signal;

use super::*;

const SERVER: usize = 0;
const ADDRESS: &str = "172.17.0.2";

/// Two hosts, of which the first has the container `shop` with a web server and a UDP port.
struct Shop {
    agents: [Agent; 2],
    daemon: DockerDaemon,
    lab: Lab,
}

impl Shop {
    fn start() -> Self {
        let lab = Lab::new(&["server", "client"]);
        let [daemon] = start_daemons(&lab);
        let token = join_token(&lab, lab.host(SERVER), "").token();
        let agent = |host| crate::keys::join_token::private(&lab, host, &token);
        let agents = [
            with_docker(agent(SERVER), &daemon).start(),
            agent(1).start(),
        ];
        let udp = format!(
            "--expose {}/udp {}",
            Protocol::Udp.port(),
            label(SERVER, Protocol::Udp)
        );
        run(
            &daemon,
            "shop",
            &format!("-l ServiceName=shop -l ServicePort_80={HELLO} {udp}"),
        );
        wait("shop is served", || served_by(lab.hosts(), &["shop"]));
        Self {
            agents,
            daemon,
            lab,
        }
    }

    /// Replaces the container by one of no service, which answers at the same address and ports.
    fn reuse_address(&self) {
        self.daemon.cli("rm -f shop");
        run(&self.daemon, "admin", "-l SidecarDiscover=false");
        let address = self
            .daemon
            .cli("inspect -f {{.NetworkSettings.IPAddress}} admin");
        assert_eq!(address, ADDRESS);
        let server = self.lab.host(SERVER);
        let admin = format!("{ADDRESS}:{HTTP_PORT}").parse().unwrap();
        wait("admin answers", || {
            server.get(admin, "/").map_err(|error| error.to_string())
        });
    }

    fn assert_no_answer(&self) {
        for host in self.lab.hosts() {
            let route = host.route(HELLO);
            assert!(
                !matches!(route, Route::Answer(_)),
                "{}: {route:?}",
                host.name
            );
        }
    }
}

#[test]
fn proxy_without_an_agent_refuses_the_next_owner_of_an_address() {
    let mut shop = Shop::start();
    let hosts = shop.lab.hosts().iter();
    let sessions = Vec::from_iter(hosts.map(|host| wait_session(host, SERVER, Protocol::Udp)));
    shop.agents[SERVER].kill();
    shop.reuse_address();
    shop.assert_no_answer();
    thread::scope(|scope| {
        for mut session in sessions {
            scope.spawn(move || assert!(session.exchange().is_err()));
        }
    });
}

#[test]
fn route_that_covers_the_bridge_takes_no_request() {
    let mut shop = Shop::start();
    shop.agents[SERVER].kill();
    let server = shop.lab.host(SERVER);
    let gateway = shop.lab.host(1).ip.to_string();
    server.output(&["ip", "route", "add", ADDRESS, "via", &gateway]);
    // Replies from the container must not depend on that route.
    server.output(&[
        "sysctl",
        "-w",
        "net.ipv4.conf.all.rp_filter=0",
        "net.ipv4.conf.docker0.rp_filter=0",
    ]);
    assert_eq!(open(server, SERVER, Protocol::Udp).err(), None);
}

#[test]
fn agent_without_an_engine_serves_a_container_until_it_has_gone() {
    let mut shop = Shop::start();
    let socket = shop.lab.dir().join("absent.sock");
    let agent = &mut shop.agents[SERVER];
    stop(agent, Signal::USR1);
    agent.set_env("DOCKER_URL", &format!("unix://{}", socket.display()));
    agent.restart();
    wait("the new agent routes", || {
        ensure(
            agent.count_log_lines("with incomplete data") > 0,
            "it waits",
        )
    });
    wait("shop is served", || served_by(shop.lab.hosts(), &["shop"]));

    shop.reuse_address();
    shop.assert_no_answer();
    symlink(shop.daemon.socket(), socket).unwrap();
    wait("shop has ended", || {
        shop.agents[1].expect_instances("shop", &[("server", Status::Tombstone)])
    });
}

#[test]
fn container_that_ends_while_its_engine_hangs_is_withdrawn() {
    let shop = Shop::start();
    let server = shop.lab.host(SERVER);
    let ports = server.output(&["ip", "-brief", "link", "show", "master", "docker0"]);
    let (port, _) = ports.split_once('@').expect("a veth pair");
    shop.daemon.signal(Signal::STOP);
    server.output(&["ip", "link", "delete", port]);
    blackbox::eventually("shop has ended", 2 * WAIT_TIMEOUT, || {
        shop.agents[1].expect_instances("shop", &[("server", Status::Tombstone)])
    });
    shop.daemon.signal(Signal::CONT);
}
