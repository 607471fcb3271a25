//! Upgrades and downgrades of the package.

use blackbox::{
    AgentBuilder, Lab, Release, Responder, eventually, project_root, stripped, under_load,
};

use super::{EARLIER_PACKAGE, PACKAGE, PORT, SERVICE_PORT, SETTINGS, System, WAIT_TIMEOUT, web};
use crate::fixtures::cluster::{assert_contains, contains};

/// Makes [`EARLIER_PACKAGE`], as the previous release has.
fn pack_earlier(lab: &Lab) {
    let release = Release::previous();
    let script = project_root()
        .join("tests/scripts/earlier-package")
        .display()
        .to_string();
    let file = lab.dir().join("earlier.deb").display().to_string();
    let program = stripped(lab, &release.program());
    lab.host(0)
        .output(&[&script, release.commit, &program, &file]);
}

#[test]
fn upgrade_and_downgrade_keep_traffic_and_settings() {
    let lab = Lab::new(&["packaged", "other"]);
    let _services = Responder::on_each(&lab, PORT);
    let system = System::start(&lab);
    pack_earlier(&lab);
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

    system.purge();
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

    pack_earlier(&lab);
    second.run(&format!("dpkg --install {EARLIER_PACKAGE}"));
    await_status("ready: joined the cluster");
    second.apt(&format!("install {PACKAGE}"));
    await_status("ready: joined the cluster");

    first.run("sidecar expel joining");
    await_status("not ready: expelled");
    second.run("systemctl restart sidecar");
    await_status("not ready: expelled");
    second.run(&format!("sidecar join {}", first.run("sidecar invite")));
    second.await_route(1);
}
