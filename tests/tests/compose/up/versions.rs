//! Laptops and hosts upgrade at different times.

use super::*;
use crate::compose::homes::{shop, store};

/// Deploys, inspects and moves a project. The agents are those of the hosts' version.
fn deploy_and_move(
    on_laptop: &Path,
    on_hosts: &Path,
    then: fn(&ProjectDirectory<'_>, &[ProjectDirectory<'_>]),
) {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let agents = [0, 1].map(|host| {
        daemons[host]
            .agent(&lab, host)
            .env_remove("SIDECAR_SEEDS")
            .program(on_hosts)
            .start()
    });
    agents.iter().for_each(wait_ready);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    checkout.install(on_laptop);
    hosts.iter().for_each(|host| host.install(on_hosts));

    checkout.write("compose.yaml", &shop());
    checkout.write("sidecar.yaml", "hosts: {one: [web], two: [db]}");
    checkout.run("sidecar up --watch 0s; sidecar logs");
    assert_eq!(checkout.run("sidecar ps | grep -c ' Up '"), "2");
    store(&hosts[1], "orders");
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
    checkout.run("sidecar up --move-data --watch 0s");
    assert_eq!(page_of(checkout, "db"), "orders");
    then(checkout, &hosts);
}

#[test]
fn laptop_with_0_6_0_deploys_to_hosts_with_this_version() {
    deploy_and_move(
        &Release::up_to("0.6.0").program(),
        &sidecar(),
        |checkout, _| {
            assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);
        },
    );
}

#[test]
fn hosts_with_0_6_0_take_deploys_and_refuse_down_by_name() {
    deploy_and_move(
        &sidecar(),
        &Release::up_to("0.6.0").program(),
        |checkout, hosts| {
            assert_says(
                &checkout.try_run("sidecar down").unwrap_err(),
                &["one, two", "`sidecar down` needs sidecar 0.7.0"],
            );
            hosts.iter().for_each(|host| host.install(&sidecar()));
            assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);
            hosts[0].run("grep ^name: ../sidecar-projects/shop/compose.override.yaml");
        },
    );
}
