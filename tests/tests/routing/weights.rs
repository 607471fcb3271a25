//! The shares and the order of round robin. `planes_agree` has the exact shares of the other data planes.

use std::collections::BTreeSet;

use blackbox::{AgentBuilder, Lab, Route};

use crate::fixtures::{agent::cli_ok, check::*, plane::*};

const PORT: u16 = 10_000;

#[test]
fn built_in_proxy_follows_weights() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _servers = [respond(host, 8300, "first"), respond(host, 8301, "second")];
    let mut agent = AgentBuilder::new(&lab, 0).start();
    let instance = |port, weight| with(target("web", "http", port, PORT), "Weight", weight);
    for percent in [25, 75] {
        let services = [instance(8300, percent), instance(8301, 100 - percent)];
        announce(&lab, &mut agent, &services);
        // The proxy also prefers the faster instance, so shares vary while the machine is busy.
        wait("shares follow the weights", || {
            let counts = host.count_responses(PORT, 100)?;
            let first = counts.get("first").copied().unwrap_or_default();
            ensure(first.abs_diff(percent) <= 3, counts)
        });
    }
}

/// The service grows one instance at a time, and no host has made a call before.
fn hosts_begin_at_different_instances(plane: Plane) {
    const HOSTS: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
    let lab = Lab::new(&HOSTS);
    let _servers = [8300, 8301, 8302].map(|port| respond(lab.host(0), port, &port.to_string()));
    let proxies = Vec::from_iter((0..HOSTS.len()).map(|host| plane.on(&lab, host)));
    let mut agents = Vec::from_iter(proxies.iter().map(|proxy| proxy.agent(&[]).start()));
    let services = [8300, 8301, 8302].map(|port| target("jobs", "tcp", port, PORT));
    for count in 1..=services.len() {
        announce(&lab, &mut agents[0], &services[..count]);
        for host in lab.hosts() {
            cli_ok(host, &format!("wait jobs --count {count} --timeout 60s"));
        }
    }
    let first = |host: &std::sync::Arc<blackbox::Host>| match host.route(PORT) {
        Route::Answer(instance) => instance,
        other => panic!("{other:?}"),
    };
    let firsts = BTreeSet::from_iter(lab.hosts().iter().map(first));
    assert!(firsts.len() > 1, "{plane:?}: {firsts:?}");
}

#[test]
fn hosts_are_out_of_step() {
    // Envoy begins at a random instance.
    for plane in [
        Plane::Builtin,
        Plane::Kernel,
        Plane::Runtime,
        Plane::Classic,
    ] {
        hosts_begin_at_different_instances(plane);
    }
}
