//! The images and Compose files of `docker/`, built and run by a real daemon as their header
//! comments describe.
//! [`life_cycle`](super::life_cycle) takes them through changes.

use std::{fs, time::Instant};

use blackbox::Lab;

use super::site::DockerHost;
use crate::fixtures::source::assert_parts;

/// The agent runs in the host's network with the minimum of capabilities, and does not announce itself.
fn agent_has_minimal_privileges(docker_host: &DockerHost<'_>) {
    let services = docker_host.browse("/api/v2/services");
    assert!(
        services.contains("\"hello\"") && !services.contains("\"sidecar"),
        "{services}"
    );
    let agent = docker_host.host.processes("/usr/local/bin/sidecar")[0];
    let status = fs::read_to_string(format!("/proc/{agent}/status")).expect("it runs");
    // NET_ADMIN and NET_BIND_SERVICE, by their bits in linux/capability.h.
    assert_parts(status, &format!("CapEff:\t{:016x}", 1 << 12 | 1 << 10));
}

/// The same command on each of two new hosts, and one request. `COLD_RUNS=5` repeats it five times and prints the
/// times.
#[test]
fn two_commands_start_a_cluster_of_two_hosts() {
    let runs = std::env::var("COLD_RUNS").map_or(1, |runs| runs.parse().expect("a number"));
    for run in 1..=runs {
        let lab = Lab::new(&["one", "two"]);
        let sites = [0, 1].map(|host| DockerHost::start(&lab, host));
        sites.iter().for_each(|docker_host| docker_host.build(&lab));
        let started = Instant::now();
        // The name of the cluster is part of the line.
        let create = "run --rm --network=host --env=SIDECAR_CLUSTER_NAME=shop sidecar join-token";
        let line = sites[0].daemon.cli(create);
        let join = line.trim_start_matches("SIDECAR_JOIN=");
        for docker_host in &sites {
            docker_host.compose(&["compose.yaml", "compose.hello.yaml"], "up --detach", join);
        }
        let commands = started.elapsed();
        sites
            .iter()
            .for_each(|docker_host| docker_host.await_hello(2));
        let total = started.elapsed();
        println!(
            "run {run}: balanced over both hosts after {total:?}, {commands:?} of it in the commands"
        );
        let config = sites[1].daemon.cli("exec sidecar sidecar config");
        assert_parts(config, "SIDECAR_CLUSTER_NAME: shop");
        agent_has_minimal_privileges(&sites[0]);
    }
}

#[test]
fn invite_and_join_connect_two_containers_for_good() {
    let lab = Lab::new(&["one", "two"]);
    let sites = [0, 1].map(|host| DockerHost::start(&lab, host));
    let files = ["compose.yaml", "compose.hello.yaml"];
    for docker_host in &sites {
        docker_host.build(&lab);
        docker_host.compose(&files, "up --detach", "");
        docker_host.await_hello(1);
    }
    let line = sites[0].daemon.cli("exec sidecar sidecar invite");
    let hosts = sites[1]
        .daemon
        .cli(&format!("exec sidecar sidecar join {line}"));
    assert_parts(hosts, "one … two");
    sites[1].await_hello(2);

    sites[1].compose(&files, "up --detach --force-recreate sidecar", "");
    sites[1].await_hello(2);
}
