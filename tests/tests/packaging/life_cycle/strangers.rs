//! Every shipped set-up with no setting, as a host that is no member finds it. The DaemonSet always has a key, and is tried in
//! its life cycle.

use std::{collections::BTreeSet, net::SocketAddr};

use blackbox::{
    API_PORT, AgentBuilder, DockerDaemon, GOSSIP_PORT, Host, Lab, PROXY_IP, Route, ServiceManager,
};

use super::{WEB_PORT, instances::Instances, instances::Service};
use crate::{
    fixtures::{
        check::{serves, wait},
        source::has_parts,
    },
    keys::invitations::await_problem,
    packaging::{package::pack, site::DockerHost},
};

const HOSTS: [&str; 2] = ["subject", "stranger"];
const SERVICE: Service = Service::new("payroll", WEB_PORT, "http");
/// The paths at which a port of ours can list services.
const PATHS: [&str; 8] = [
    "/",
    "/;csv",
    "/state",
    "/metrics",
    "/servers",
    "/api/state.json",
    "/api/v2/services",
    "/v1/clusters",
];

/// The ports at which a host listens on all addresses or on its own, apart from those that Docker publishes.
fn open_ports(host: &Host) -> BTreeSet<u16> {
    let sockets = host.output(&["ss", "--no-header", "-lntup"]);
    let ours = sockets.lines().filter(|line| !line.contains("\"docker"));
    let addresses = ours.filter_map(|line| line.split_whitespace().nth(4)?.rsplit_once(':'));
    let own = host.ip.to_string();
    let reachable = addresses.filter(|(ip, _)| ["*", "0.0.0.0", "[::]", &own].contains(ip));
    reachable
        .filter_map(|(_, port)| port.parse().ok())
        .collect()
}

/// Tries each open port of `subject` for the name of a service that its own programs can read.
pub(super) fn assert_no_port_lists(subject: &Host, stranger: &Host, service: &str) {
    let read = |client: &Host, address: SocketAddr, path| {
        let response = client.get(address, path);
        response.map_or_else(|error| error.to_string(), |response| response.body)
    };
    let own = (subject.ip, API_PORT).into();
    wait("the host reads", || {
        has_parts(read(subject, own, "/api/state.json"), service)
    });
    let ports = open_ports(subject);
    assert!(
        ports.is_superset(&[API_PORT, GOSSIP_PORT].into()),
        "{ports:?}"
    );
    for port in ports {
        for path in PATHS {
            let body = read(stranger, (subject.ip, port).into(), path);
            assert!(!body.contains(service), "{port}{path}: {body}");
        }
    }
}

/// Starts a service beside the running set-up, and tries to list it, to call it and to join its host.
fn assert_closed(lab: &Lab, daemon: &DockerDaemon, has_built_in_proxy: bool) {
    let (subject, stranger) = (lab.host(0), lab.host(1));
    Instances::start(daemon, "payroll", SERVICE);
    wait("the host is served", || {
        serves(subject, WEB_PORT, "payroll")
    });
    assert_no_port_lists(subject, stranger, "payroll");
    if has_built_in_proxy {
        let (bind, gateway) = (PROXY_IP.to_string(), subject.ip.to_string());
        stranger.output(&["ip", "route", "replace", &bind, "via", &gateway]);
        let route = stranger.route(WEB_PORT);
        assert!(!matches!(route, Route::Answer(_)), "{route:?}");
    }
    let agent = AgentBuilder::new(lab, 1)
        .env_remove("SIDECAR_CLUSTER_NAME")
        .env("SIDECAR_PROXY", "none")
        .start();
    await_problem(
        &agent,
        &["admits no other host", "SIDECAR_SEEDS", "sidecar invite"],
    );
    agent.expect_members(&["stranger"]).unwrap();
    daemon.remove("payroll");
}

#[test]
fn containers_with_no_setting_are_closed() {
    let lab = Lab::new(&HOSTS);
    let host = lab.host(0);
    host.control_group();
    let options = ["--host", "unix:///run/docker.sock"];
    let daemon = DockerDaemon::start_with(&lab, host, "", &options);
    daemon.shell("mount --make-shared /run; mount -t bpf bpf /sys/fs/bpf");
    let site = DockerHost { host, daemon };
    site.build_with_haproxy(&lab);
    for (files, has_built_in_proxy) in [
        (&["compose.yaml"][..], true),
        (&["compose.yaml", "compose.filter.yaml"], true),
        (&["compose.yaml", "compose.live-restore.yaml"], true),
        (&["compose.yaml", "compose.kernel.yaml"], true),
        (&["compose.haproxy.yaml"], false),
    ] {
        site.compose(files, "up --detach", "");
        assert_closed(&lab, &site.daemon, has_built_in_proxy);
        site.compose(files, "down --volumes", "");
    }
    site.daemon.cli(
        "run -d --name sidecar --network host --cap-add NET_ADMIN -v /var/run/docker.sock:/var/run/docker.sock sidecar:haproxy",
    );
    assert_closed(&lab, &site.daemon, false);
    let statistics = host.output(&["curl", "-sf", "http://127.0.0.1:3212/;csv"]);
    assert!(statistics.contains("svname"), "{statistics}");
}

#[test]
fn package_with_no_setting_is_closed() {
    let lab = Lab::new(&HOSTS);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "");
    pack(&lab);
    let system = ServiceManager::copy_of_this_machine(&lab, 0);
    let install = format!(
        "rm -f /usr/sbin/policy-rc.d; ln -s {} /run/docker.sock; dpkg --no-triggers --install /mnt/current.deb",
        daemon.socket().display()
    );
    system.run(&["sh", "-ec", &install]).unwrap();
    assert_closed(&lab, &daemon, true);
}
