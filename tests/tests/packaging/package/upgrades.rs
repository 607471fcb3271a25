//! Upgrades and downgrades of the package. The earlier one has the program of a release, in its own packaging or in the first.

use blackbox::{
    AgentBuilder, Lab, PROXY_IP, Release, Responder, eventually, project_root, stripped, under_load,
};

use super::{EARLIER_PACKAGE, PACKAGE, PORT, SERVICE_PORT, SETTINGS, System, WAIT_TIMEOUT, web};
use crate::fixtures::{
    agent::cli_ok,
    cluster::{assert_contains, contains},
};

/// Makes [`EARLIER_PACKAGE`] with the packaging of this commit, around the program of a release.
fn pack_earlier(lab: &Lab, commit: &str, release: Release) {
    let script = project_root()
        .join("tests/scripts/earlier-package")
        .display()
        .to_string();
    let file = lab.dir().join("earlier.deb").display().to_string();
    let program = stripped(lab, &release.program());
    lab.host(0).output(&[&script, commit, &program, &file]);
}

/// Upgrades from the package of this commit, returns to it, upgrades again, and purges the result.
fn upgrade_from(commit: &str) {
    let lab = Lab::new(&["packaged", "other"]);
    let _services = Responder::on_each(&lab, PORT);
    let system = System::start(&lab);
    pack_earlier(&lab, commit, Release::selected());
    system.apt(&format!("install {EARLIER_PACKAGE}"));
    let settings = system.configure("SIDECAR_CLUSTER_NAME=lab", &[web()]);
    let _other = AgentBuilder::new(&lab, 1).start();
    system.await_route(0);
    system.await_route(1);

    let agent = system.property("MainPID");
    under_load(lab.host(0), &[SERVICE_PORT], || {
        under_load(lab.host(1), &[SERVICE_PORT], || {
            let output = system.apt(&format!("install {PACKAGE}"));
            assert!(output.contains("1 upgraded"), "{output}");
            system.run(&format!("dpkg --install {EARLIER_PACKAGE}"));
            system.run("systemctl is-active sidecar");
            system.apt(&format!("install {PACKAGE}"));
        });
    });
    system.run("systemctl is-active sidecar");
    assert_eq!(system.property("UnitFileState"), "enabled");
    assert_ne!(system.property("MainPID"), agent);
    assert_eq!(system.run(&format!("cat {SETTINGS}")), settings);
    assert_eq!(system.mode_of_settings(), "600 root");

    // The first releases do not record that they have added the address, so the package has to leave it.
    if Release::selected().is_before("0.3.0") {
        system.run(&format!("touch /run/sidecar/added-{PROXY_IP}"));
    }
    system.purge();
}

#[test]
fn upgrade_from_a_release_keeps_traffic_and_settings() {
    upgrade_from(Release::selected().commit);
}

#[test]
fn upgrade_from_the_first_packaging_keeps_traffic_and_settings() {
    upgrade_from("first");
}

/// The system has never had the conffile of the first package, and its proxy holds the gossip port.
#[test]
fn downgrade_of_a_host_with_tunnels_asks_nothing_and_keeps_it_in_the_cluster() {
    let lab = Lab::new(&["packaged", "other"]);
    let _services = Responder::on_each(&lab, PORT);
    let system = System::start(&lab);
    pack_earlier(&lab, "first", Release::selected());
    system.apt(&format!("install {PACKAGE}"));
    let key = cli_ok(lab.host(0), "keygen");
    let variables = format!(
        "SIDECAR_CLUSTER_NAME=lab\nSIDECAR_SEEDS={}\nSIDECAR_PRIVATE=true\nSIDECAR_GOSSIP_KEY={key}",
        lab.host(1).ip
    );
    let settings = system.configure(&variables, &[web()]);
    let other = AgentBuilder::new(&lab, 1).env("SIDECAR_GOSSIP_KEY", key.trim());
    let _other = other.start();
    system.await_route(1);

    system.run(&format!("dpkg --install {EARLIER_PACKAGE}"));
    system.run("systemctl is-active sidecar");
    assert_eq!(system.property("NRestarts"), "0");
    assert_eq!(system.run(&format!("cat {SETTINGS}")), settings);
    assert_eq!(system.mode_of_settings(), "600 root");
    system.await_route(0);
    system.await_route(1);
}

#[test]
fn two_commands_join_two_packages_and_a_downgrade_keeps_the_cluster() {
    let lab = Lab::new(&["packaged", "joining"]);
    let _services = Responder::on_each(&lab, PORT);
    let [first, second] = [0, 1].map(|host| System::on(&lab, host));
    for system in [&first, &second] {
        system.apt(&format!("install {PACKAGE}"));
    }
    first.configure("", &[web()]);
    let await_status = |text| {
        eventually("systemd has the status", WAIT_TIMEOUT, || {
            contains(&second.property("StatusText"), &[text])
        });
    };
    await_status("no other host has joined");

    let (agent, line) = (second.property("MainPID"), first.run("sidecar invite"));
    assert_contains(
        &second.run(&format!("sidecar join {line}")),
        &["packaged", "joining"],
    );
    second.await_route(1);
    await_status("ready: joined the cluster");
    assert_eq!(second.property("MainPID"), agent);
    assert_contains(
        &second.run("sidecar config"),
        &["(/var/lib/sidecar/join-line.json)"],
    );

    // Older releases need the steps in `CHANGELOG.md` first.
    let release = Release::up_to("0.4.0");
    if !release.is_before("0.4.0") {
        pack_earlier(&lab, release.commit, release);
        let output = second.run(&format!("dpkg --install {EARLIER_PACKAGE} 2>&1"));
        assert_contains(&output, &["the join line is now in /etc/default/sidecar"]);
        eventually("the earlier agent is a member", WAIT_TIMEOUT, || {
            contains(
                &second.run("sidecar services web || true"),
                &["packaged", "Alive"],
            )
        });
        second.apt(&format!("install {PACKAGE}"));
        second.run(&format!("! grep '^SIDECAR_JOIN' {SETTINGS}"));
        await_status("ready: joined the cluster");
    }

    first.run("sidecar expel joining");
    await_status("not ready: expelled");
    second.run("systemctl restart sidecar");
    await_status("not ready: expelled");
    second.run(&format!("sidecar join {}", first.run("sidecar invite")));
    second.await_route(1);
}
