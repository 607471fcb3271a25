//! Containers that publish the number of their service port: they can always start, and the proxies
//! of their hosts still balance.

use std::time::Duration;

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, Exit, Haproxy, IMAGE, Lab, Responder, eventually,
    haproxy_target, throughout, under_load,
};
use rustix::process::Signal;

use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    docker::PAGE,
    source::{eventually_by_command, served_by},
};

fn restart(agent: &mut Agent) {
    agent.signal(Signal::USR1);
    assert_eq!(agent.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    agent.restart();
    eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
}

/// Starts, stops and restarts containers on a host whose agent has the data plane that `configure` sets.
fn containers_can_always_start(
    configure: impl for<'lab> Fn(&Haproxy, AgentBuilder<'lab>) -> AgentBuilder<'lab>,
) {
    let lab = Lab::new(&["dock", "other"]);
    let (host, _services) = (lab.host(0), Responder::on_each(&lab, 8100));
    let daemon = DockerDaemon::start(&lab, host, PAGE);
    let haproxy = Haproxy::new(&lab, "haproxy");
    let mut agent = configure(&haproxy, daemon.agent(&lab, 0)).start();
    let web = haproxy_target("web", "http", 8100, 9500);
    let _other = AgentBuilder::new(&lab, 1).services(&[web]).start();
    let served = |port, pages: &[&str]| {
        let mut hosts = lab.hosts().iter();
        hosts.try_for_each(|host| served_by(host, port, pages))
    };
    let await_served = |port, pages: &[&str]| {
        eventually(&format!("{pages:?} serve {port}"), WAIT_TIMEOUT, || {
            served(port, pages)
        });
    };
    await_served(9500, &["other"]);

    // The proxy serves 9500 already, and 9501 not yet.
    for (name, port) in [("web", 9500), ("new", 9501)] {
        daemon.cli(&format!(
            "create --name {name} -p {port}:80 -l ServiceName={name} -l ServicePort_80={port} -l HealthCheck=Tcp {IMAGE}"
        ));
        // HAProxy gives up the port when the container is created. In classic mode that takes a hold-down and a reload.
        eventually("the container starts", WAIT_TIMEOUT, || {
            host.try_output(&["docker", "-H", &daemon.url(), "start", name])
        });
    }
    await_served(9500, &[PAGE, "other"]);
    await_served(9501, &[PAGE]);

    daemon.cli("stop -t 0 web");
    await_served(9500, &["other"]);
    // The next agent does not know the stopped container from the cluster.
    restart(&mut agent);
    throughout("the port is served", Duration::from_secs(1), || {
        host.count_responses(9500, 1).map(drop)
    });
    daemon.cli("start web");
    await_served(9500, &[PAGE, "other"]);

    // Another log level needs another proxy process.
    agent.set_env("SIDECAR_LOGGING_LEVEL", "debug");
    let workers = host.processes("proxy-worker");
    under_load(host, &[9500], || {
        restart(&mut agent);
        eventually_by_command("the old proxy process has ended", || {
            let running = host.processes("proxy-worker");
            let has_ended = workers.iter().all(|worker| !running.contains(worker));
            ensure(has_ended, format!("{running:?} run"))
        });
        throughout("requests go on", Duration::from_secs(1), || Ok(()));
    });

    agent.signal(Signal::TERM);
    assert_eq!(agent.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    let tables = host.output(&["nft", "list", "tables"]);
    assert!(!tables.contains("sidecar"), "{tables}");
}

#[test]
fn containers_can_always_start_with_the_built_in_proxy() {
    containers_can_always_start(|_, agent| agent);
}

#[test]
fn containers_can_always_start_with_haproxy_by_its_file() {
    containers_can_always_start(Haproxy::driven_by);
}

#[test]
fn containers_can_always_start_with_haproxy_over_its_socket() {
    containers_can_always_start(|haproxy, agent| haproxy.with_ports(agent, "9500-9509"));
}
