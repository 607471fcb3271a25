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
fn laptop_with_the_previous_release_deploys_to_hosts_with_this_version() {
    deploy_and_move(&before(), &sidecar(), |checkout, _| {
        assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);
    });
}

#[test]
fn hosts_with_the_previous_release_take_deploys_and_change_nothing_after_their_upgrade() {
    deploy_and_move(&sidecar(), &before(), |checkout, hosts| {
        hosts.iter().for_each(|host| host.install(&sidecar()));
        assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);
        checkout.run("sidecar down");
    });
}

#[test]
fn host_whose_older_agent_still_runs_is_refused() {
    let lab = Lab::new(&["one", "laptop"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "page")];
    let agent = daemons[0].agent(&lab, 0).env_remove("SIDECAR_SEEDS");
    let mut agent = agent.program(&Release::of("0.7.0").program()).start();
    wait_ready(&agent);
    let (laptop, _hosts) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    write_web(checkout, "", "");
    checkout.write("sidecar.yaml", "hosts: {one: [web]}");
    assert_says(
        &checkout.try_run(UP).unwrap_err(),
        &[
            "the running agent is older than 0.9.0",
            "nothing was changed",
        ],
    );
    replace(&mut agent, &before());
    checkout.run(UP);
}

#[test]
fn older_laptop_or_host_is_refused_before_any_change() {
    on_hosts(|_, checkout, [one, two], daemons| {
        let older = Release::of("0.7.0").program();
        write_web(checkout, "", "");
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [web]}");
        for (machine, expected) in [
            (two, ["✗ two", "older than 0.9.0 → upgrade it to 0.9.0"]),
            (
                checkout,
                [
                    "sidecar on your machine is too old",
                    "upgrade it to 0.9.0 or later",
                ],
            ),
        ] {
            machine.install(&older);
            for command in [UP, "sidecar down"] {
                assert_says(&checkout.try_run(command).unwrap_err(), &expected);
            }
            one.run("test ! -e ../sidecar-projects/shop/compose.yaml");
            assert!(
                daemons
                    .iter()
                    .all(|daemon| daemon.containers(true).is_empty())
            );
            machine.install(&before());
        }
        checkout.run(UP);
    });
}
