//! Every shipped set-up under load, from its start to its removal, with exactly the shipped capabilities and mounts.
//!
//! The host `subject` runs the set-up, and `peer` runs a plain agent. Both have an instance and a client of the service `web`.
//! No request of the peer may fail. Those of the subject may fail only during a restart for which the manual says so.
//! `status` names a service whose clients fail, and has no ✗ about reachability once all are served again.

mod compose_files;
mod daemon_set;
mod instances;
mod package;
mod strangers;

use std::{collections::BTreeSet, net::Ipv4Addr, path::Path};

use blackbox::{
    Agent, DockerDaemon, Host, Lab, MockResponse, PROXY_IP, Responder, Route, haproxy_target,
    under_load,
};
use rustix::process::{Pid, Signal, kill_process};

use self::instances::{Instances, Service};
use super::site::DockerHost;
use crate::{
    fixtures::{
        agent::get_v2_json,
        check::{ensure, equals, serves, wait},
        status::{await_reported_outage, status},
    },
    keys::join_token::{join_token, private},
};

const HOSTS: [&str; 3] = ["subject", "peer", "stranger"];
const WEB_PORT: u16 = 9600;
/// A service in `tcp` mode that only the peer has.
const REMOTE_PORT: u16 = 9610;
/// The services that start later. HAProxy needs a reload for each port outside its default range.
const ADDED: [Service; 3] = [
    Service::new("first", 9601, "http"),
    Service::new("second", 9602, "tcp"),
    Service::new("third", 10_080, "http"),
];
/// The real port of the peer's instance.
const PEER_PORT: u16 = 8300;
/// Enough requests to reach every instance, and every HAProxy worker that accepts connections.
const SAMPLE_REQUESTS: usize = 24;
/// The command of "Uninstalling" in the manual, which deletes the tables of an agent that has not left its cluster.
const DELETE_TABLES: &str =
    "nft list tables | sed -n 's/^table inet sidecar_/delete &/p' | nft -f -";

/// The effect of a restart on the subject's clients, according to the manual.
#[derive(Clone, Copy)]
enum Clients {
    Served,
    Interrupted,
}

/// A restart of a part of the set-up.
struct Restart<'a>(&'static str, Clients, &'a dyn Fn());

/// Both hosts, before the set-up has started.
struct Cluster<'lab> {
    site: DockerHost<'lab>,
    peer: Agent,
    /// A host that is no member.
    stranger: &'lab Host,
    /// The value of `SIDECAR_JOIN`.
    join: String,
    web: Service,
    _peer_instance: Responder,
}

impl<'lab> Cluster<'lab> {
    /// `mode` is the `ProxyMode` of `web`.
    fn start(
        lab: &'lab Lab,
        mode: &'static str,
        daemon: impl FnOnce(&Host) -> DockerDaemon,
    ) -> Self {
        let (host, peer_host) = (lab.host(0), lab.host(1));
        // The kernel balances only the clients in this group, so it has to exist before the first one.
        host.control_group();
        let daemon = daemon(host);
        let instance = Responder::start(peer_host, (Ipv4Addr::UNSPECIFIED, PEER_PORT).into());
        instance.set("/", MockResponse::ok("peer"));
        let join = join_token(lab, peer_host, "").token();
        let targets = [
            haproxy_target("web", mode, PEER_PORT, WEB_PORT),
            haproxy_target("remote", "tcp", PEER_PORT, REMOTE_PORT),
        ];
        Self {
            site: DockerHost { host, daemon },
            peer: private(lab, 1, &join).services(&targets).start(),
            stranger: lab.host(2),
            join,
            web: Service::new("web", WEB_PORT, mode),
            _peer_instance: instance,
        }
    }

    fn with_docker(lab: &'lab Lab, mode: &'static str) -> Self {
        Self::start(lab, mode, |host| DockerDaemon::start(lab, host, ""))
    }

    /// Takes a started set-up through its life. `remove` follows the manual.
    fn live(&self, instances: &dyn Instances, restarts: &[Restart<'_>], remove: impl FnOnce()) {
        let mut generation = 0;
        let name = |generation| format!("web-{generation}");
        instances.start(&name(0), self.web);
        self.await_web(&["peer", &name(0)]);
        strangers::assert_no_port_lists(self.site.host, self.stranger, "remote");

        under_load(&self.peer.host, &[WEB_PORT], || {
            self.under_load(|| {
                for service in ADDED {
                    instances.start(service.name, service);
                    self.await_instances("an added service", service.port, &[service.name]);
                }
                self.replace(instances, &name(0), &name(1));
                generation += 1;
                self.fail_checks(instances, &name(1));
            });
            for Restart(what, clients, restart) in restarts {
                let restart = || {
                    restart();
                    self.await_instances(what, WEB_PORT, &["peer", &name(generation)]);
                };
                match clients {
                    Clients::Served => self.under_load(restart),
                    Clients::Interrupted => restart(),
                }
                self.under_load(|| {
                    self.replace(instances, &name(generation), &name(generation + 1));
                });
                generation += 1;
            }
            for service in ADDED {
                self.await_instances("an added service", service.port, &[service.name]);
            }
            self.await_no_failure();
            remove();
            self.await_departure();
        });
        self.assert_nothing_catches_traffic();
    }

    fn under_load(&self, act: impl FnOnce()) {
        let requests = under_load(self.site.host, &[WEB_PORT], act);
        assert!(requests > 0, "the client has sent nothing");
    }

    /// The old instance still responds when it leaves the routes, so an outdated route shows.
    fn replace(&self, instances: &dyn Instances, old: &str, new: &str) {
        instances.start(new, self.web);
        for host in self.hosts() {
            wait("the new instance is reached", || {
                serves(host, WEB_PORT, new)
            });
        }
        instances.stop(old);
        self.await_web(&["peer", new]);
        instances.remove(old);
    }

    /// Fails the check of one of two instances, and of a service's only instance.
    fn fail_checks(&self, instances: &dyn Instances, web: &str) {
        let sole = ADDED[0];
        for name in [web, sole.name] {
            instances.set_healthy(name, false);
        }
        self.await_web(&["peer"]);
        for host in self.hosts() {
            wait("no request reaches the unhealthy instance", || {
                let mut routes = (0..SAMPLE_REQUESTS).map(|_| host.route(sole.port));
                equals(routes.find(|route| matches!(route, Route::Answer(_))), None)
            });
            await_reported_outage(host, sole.name, sole.port);
        }
        for name in [web, sole.name] {
            instances.set_healthy(name, true);
        }
        self.await_web(&["peer", web]);
    }

    fn await_no_failure(&self) {
        wait("no ✗ about reachability remains", || {
            for host in self.hosts() {
                for service in ADDED.iter().chain([&self.web]) {
                    host.count_responses(service.port, 1)?;
                }
            }
            let mut hosts = self.hosts().into_iter();
            hosts.try_for_each(|host| status(host)?.check_served())
        });
    }

    fn hosts(&self) -> [&Host; 2] {
        [self.site.host, &self.peer.host]
    }

    fn await_web(&self, names: &[&str]) {
        self.await_instances("a changed instance", WEB_PORT, names);
    }

    /// Waits until exactly these instances answer the requests of both hosts.
    fn await_instances(&self, step: &str, port: u16, names: &[&str]) {
        let expected = BTreeSet::from_iter(names.iter().copied());
        for host in self.hosts() {
            wait(&format!("{step}: {} reaches {names:?}", host.name), || {
                let answers = host.count_responses(port, SAMPLE_REQUESTS)?;
                let actual = BTreeSet::from_iter(answers.keys().map(String::as_str));
                equals(&actual, &expected)
            });
        }
    }

    /// Kills the subject's processes that have this argument, and waits until they are reaped.
    fn kill(&self, argument: &str) {
        let pids = self.site.host.processes(argument);
        assert!(!pids.is_empty(), "no process has the argument {argument}");
        for pid in &pids {
            // A worker may have exited with its master.
            let _ = kill_process(Pid::from_raw(*pid).expect("a PID"), Signal::KILL);
        }
        wait("no zombie is left", || {
            let exists = |pid: &&i32| Path::new(&format!("/proc/{pid}")).exists();
            equals(pids.iter().find(exists), None)
        });
    }

    /// A host that only stops responding becomes `dead` instead, and stays a problem of the cluster.
    fn await_departure(&self) {
        wait("the subject has left", || {
            let hosts = get_v2_json(&self.peer, "hosts")?;
            let mut listed = hosts["hosts"].as_array().into_iter().flatten();
            let subject = listed.find(|host| host["name"] == "subject");
            ensure(subject.is_none_or(|host| host["state"] == "left"), subject)
        });
    }

    /// Another program can have the service ports, and gets their clients.
    fn assert_nothing_catches_traffic(&self) {
        let host = self.site.host;
        wait("no proxy runs", || {
            let proxies = ["proxy-worker", "haproxy"].map(|name| host.processes(name));
            ensure(proxies.iter().all(Vec::is_empty), proxies)
        });
        let tables = host.output(&["nft", "list", "tables"]);
        assert!(!tables.contains("sidecar"), "{tables}");
        let address = format!("{PROXY_IP}/32");
        host.output(&["ip", "address", "replace", &address, "dev", "lo"]);
        for port in ADDED
            .map(|service| service.port)
            .into_iter()
            .chain([WEB_PORT, REMOTE_PORT])
        {
            let listener = host.listen((PROXY_IP, port).into());
            let client = host.connect((PROXY_IP, port).into()).expect("it listens");
            listener.set_nonblocking(true).expect("it is a socket");
            let (_, source) = wait("the program gets the client", || {
                listener.accept().map_err(|error| error.to_string())
            });
            assert_eq!(client.local_addr().ok(), Some(source));
        }
    }
}
