//! Core scenarios on two hosts with Docker daemons, set up with the README's commands.

use std::{collections::BTreeMap, net::Ipv4Addr, path::Path, sync::OnceLock, time::Duration};

use blackbox::{
    API_PORT, Block, DocRunner, DockerDaemon, Image, Lab, PROXY_IP, Page, Profile, Traffic,
    eventually, stripped,
};
use rustix::process::Signal;

use super::{HOSTS, addresses, expected_addresses};
use crate::fixtures::check::{Check, WAIT_TIMEOUT, ensure};

/// Service port of the README's service.
const HELLO: u16 = 9500;
/// Service port of a second service, which runs beside it.
const OTHER: u16 = 9501;
/// Service port of a third service, whose port is not published. Other hosts reach it through a tunnel.
const UNPUBLISHED: u16 = 9502;
/// The service ports, each with the response of its container on a host.
const SERVICES: [(u16, Response); 3] = [(HELLO, hello), (OTHER, other), (UNPUBLISHED, unpublished)];
/// Image in the README's commands.
const NGINX: &str = "nginx";
/// Requests per check of the balance.
const REQUESTS: usize = 12;
/// Request rate on each host. All profiles share the machine.
const PER_SECOND: u32 = 20;
/// Requests on each host before the restart of an agent: from then on clients reuse their connections.
const BEFORE_RESTART: usize = 60;

/// A probe takes at most two seconds, and the suspicion five.
const SUSPICION: Duration = Duration::from_secs(20);
/// Time until a host is reached at its new address.
const MOVED: Duration = Duration::from_secs(40);
/// Next addresses of a host with a lease.
const NEW_ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 0, 0, 22), Ipv4Addr::new(10, 0, 0, 33)];

/// Returns the response of a service on a host.
type Response = fn(&str) -> String;

/// Runs all scenarios on the hosts of one profile.
pub(crate) fn run(profile: Profile) {
    let lab = &Lab::with_profile(profile, &HOSTS);
    let mut cluster = Cluster::start(lab, profile);
    cluster.follow_readme();
    if profile == Profile::Vpn {
        let api_in_lan = (Ipv4Addr::new(192, 168, 1, 12), API_PORT).into();
        lab.host(0)
            .connect(api_in_lan)
            .expect_err("only the VPN connects the hosts");
    }
    if profile == Profile::Leased {
        lab.change_address(1, NEW_ADDRESSES[0], 24);
        eventually("the host is reached at its new address", MOVED, || {
            cluster.check_balance()
        });
    }
    cluster.restart_and_drain();
    cluster.cut_off_host();
    if profile == Profile::Leased {
        // A laptop that resumes in another network.
        lab.change_address(1, NEW_ADDRESSES[1], 24);
        lab.set_link_up(1, true);
        eventually("the host returns with another address", MOVED, || {
            cluster.check_balance()
        });
    }
}

struct Cluster<'lab> {
    lab: &'lab Lab,
    reader: DocRunner<'lab>,
    _daemons: Vec<DockerDaemon>,
}

impl<'lab> Cluster<'lab> {
    /// Starts a daemon on each host, and the containers that are there before those of the README.
    fn start(lab: &'lab Lab, profile: Profile) -> Self {
        let reader = DocRunner::new(lab);
        let hosts = lab.hosts().iter();
        let daemons: Vec<_> = hosts
            .map(|host| DockerDaemon::launch(lab, host, &[]))
            .collect();
        for (number, daemon) in daemons.iter().enumerate() {
            daemon.wait();
            reader.link_docker_socket(number, daemon);
            let command = format!(
                r#"CMD ["/lab-backend", "0.0.0.0:80", "{}"]"#,
                hello(HOSTS[number])
            );
            daemon.import(image(lab), NGINX, &["EXPOSE 80", &command]);
            run_beside(daemon, HOSTS[number], profile);
            assert_eq!(
                addresses(lab.host(number)),
                expected_addresses(profile, number + 1)
            );
        }
        Self {
            lab,
            reader,
            _daemons: daemons,
        }
    }

    /// Runs the commands of "A second host" as printed, and the last ones of "One host" on both hosts.
    fn follow_readme(&mut self) {
        let page = Page::read("README.md");
        let parts = ["## One host", "## A second host"].map(|part| page.section(part));
        let scripts: Vec<String> = parts.iter().flatten().filter_map(Block::script).collect();
        let [.., container, invite, join, name] = &scripts[..] else {
            panic!("expected the blocks container, invite, join and name, got {scripts:?}");
        };
        for host in 0..HOSTS.len() {
            self.reader.spawn(host, "sidecar");
            eventually("the agent answers", WAIT_TIMEOUT, || {
                self.reader.try_run(host, "sidecar members", 0)
            });
        }
        let output = self.run(0, &format!("exec 2>&1\n{invite}"));
        // On a host with several networks, the command says how to select another one.
        if let Some(other) = output.split('`').find(|part| part.contains("--via")) {
            self.run(0, other);
        }
        let joined = self.run(1, &format!("exec 2>&1\n{join}"));
        assert!(!joined.contains("warning"), "{joined}");
        for host in 0..HOSTS.len() {
            for script in [container, name] {
                let output = self.run(host, script);
                assert!(
                    HOSTS.iter().any(|name| output.contains(&hello(name))),
                    "{output}"
                );
            }
        }
        eventually(
            "all services are balanced on both hosts",
            WAIT_TIMEOUT,
            || self.check_balance(),
        );
    }

    fn run(&self, host: usize, script: &str) -> String {
        let output = self.reader.try_run(host, script, 0);
        output.unwrap_or_else(|error| panic!("{script:?} on {}: {error}", HOSTS[host]))
    }

    /// Checks on both hosts that the requests to each service are balanced over its containers, and that none reaches
    /// another service.
    ///
    /// # Errors
    /// With the answers that differ.
    fn check_balance(&self) -> Check {
        for host in self.lab.hosts() {
            for (port, response) in SERVICES {
                check_shares(&host.count_responses(port, REQUESTS)?, &HOSTS, response)
                    .map_err(|error| format!("on {}: {error}", host.name))?;
            }
        }
        Ok(())
    }

    /// Restarts the second host's agent, then drains and undrains its instance. Clients on both hosts send requests
    /// all the time, and none may fail.
    fn restart_and_drain(&mut self) {
        let hosts = self.lab.hosts().iter();
        let traffic: Vec<_> = hosts
            .map(|host| Traffic::start(host, (PROXY_IP, HELLO).into(), PER_SECOND))
            .collect();
        eventually("clients reuse their connections", WAIT_TIMEOUT, || {
            let sent = traffic.iter().map(Traffic::sent).min();
            ensure(sent >= Some(BEFORE_RESTART), sent)
        });
        self.reader.restart(1, Signal::USR1);
        eventually("the agent is ready again", WAIT_TIMEOUT, || {
            let api = (Ipv4Addr::LOCALHOST, API_PORT).into();
            let response = self.lab.host(1).get(api, "/ready");
            let response = response.map_err(|error| error.to_string())?;
            (response.status == 200).then_some(()).ok_or(response.body)
        });
        eventually("it routes as before", WAIT_TIMEOUT, || self.check_balance());

        // `--wait` returns after all hosts have applied the change, so no polling here.
        self.run(1, "sidecar drain hello --wait");
        for host in self.lab.hosts() {
            let answers = host.count_responses(HELLO, REQUESTS);
            let drained = answers.and_then(|counts| check_shares(&counts, &HOSTS[..1], hello));
            assert_eq!(drained, Ok(()), "drained, on {}", host.name);
        }
        self.run(1, "sidecar undrain hello --wait");
        // The proxy prefers the faster instance: on a busy machine, equal shares may take a moment.
        eventually("undrained, all containers serve", WAIT_TIMEOUT, || {
            self.check_balance()
        });

        for (name, traffic) in HOSTS.iter().zip(traffic) {
            let report = traffic.stop();
            assert_eq!(report.failed, 0, "on {name}: {:#?}", report.failures);
            let expected = HOSTS.map(hello);
            assert!(report.answers.keys().eq(&expected), "{:?}", report.answers);
        }
    }

    /// Cuts the second host off. Each host then routes to its own containers only.
    fn cut_off_host(&self) {
        self.lab.set_link_up(1, false);
        eventually("each host routes to itself alone", SUSPICION, || {
            for (host, name) in self.lab.hosts().iter().zip(HOSTS) {
                for (port, response) in SERVICES {
                    check_shares(&host.count_responses(port, REQUESTS)?, &[name], response)
                        .map_err(|error| format!("on {name}: {error}"))?;
                }
            }
            Ok(())
        });
    }
}

/// Response of the README's service on a host.
fn hello(host: &str) -> String {
    format!("Hostname: {host}")
}

/// Response of the second service on a host.
fn other(host: &str) -> String {
    format!("other of {host}")
}

/// Response of the third service on a host.
fn unpublished(host: &str) -> String {
    format!("unpublished of {host}")
}

/// Checks that each of these hosts gave at least half of its equal share of the answers, and no other host any.
///
/// # Errors
/// With the answers that were counted.
///
/// # Panics
/// When a request reached another service, which is wrong at any time.
fn check_shares(counts: &BTreeMap<String, usize>, hosts: &[&str], response: Response) -> Check {
    let service = HOSTS.map(response);
    let is_of_service = counts.keys().all(|body| service.contains(body));
    assert!(is_of_service, "wrong service: {counts:?}, not {service:?}");
    let expected: Vec<_> = hosts.iter().map(|host| response(host)).collect();
    let least = REQUESTS / hosts.len() / 2;
    let are_fair = counts.keys().eq(&expected) && counts.values().all(|&count| count >= least);
    ensure(are_fair, (counts, "instead of equal shares of", expected))
}

/// Image of all containers, packed once for all profiles.
fn image(lab: &Lab) -> &'static Image {
    static IMAGE: OnceLock<Image> = OnceLock::new();
    let program = Path::new(env!("CARGO_BIN_EXE_lab-backend"));
    IMAGE.get_or_init(|| {
        Image::from_files(lab, &[(Path::new(&stripped(lab, program)), "lab-backend")])
    })
}

/// Runs the second and the third service.
///
/// On hosts with IPv6, the port of the second is published under different numbers for IPv4 and
/// IPv6. Daemons before 27 do the same to the README's container: they have a port counter for each
/// family, and a container with an IPv4 port only has shifted one of them.
fn run_beside(daemon: &DockerDaemon, host: &str, profile: Profile) {
    let run = |options: &[&str], response: &str| {
        let command = ["/lab-backend", "0.0.0.0:80", response];
        daemon.docker(&[&["run", "-d"], options, &[NGINX], &command].concat());
    };
    let mut options = vec!["--name", "other"];
    let labels = [
        "ServiceName=other",
        "ServicePort_80=9501",
        "HealthCheck=Tcp",
    ];
    options.extend(labels.iter().flat_map(|label| ["-l", label]));
    if matches!(profile, Profile::Ipv6Only | Profile::DualStack) {
        run(&["-p", "0.0.0.0::80"], "a container without labels");
        options.extend(["-p", "0.0.0.0:8081:80", "-p", "[::]:8082:80"]);
    } else {
        options.push("-P");
    }
    run(&options, &other(host));
    let labels = [
        "ServiceName=unpublished",
        "ServicePort_80=9502",
        "HealthCheck=Tcp",
    ];
    let options = Vec::from_iter(labels.iter().flat_map(|label| ["-l", label]));
    run(&options, &unpublished(host));
}
