//! A project returns to plain Compose, and is spread again while another host has an old volume.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn remedies_keep_the_current_data_beside_an_old_volume() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    let file = shop() + "    ports: ['127.0.0.1:8080:80']\n";
    for project in [checkout, &one, &two] {
        project.write("compose.yaml", &file);
    }
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
    one.run("docker compose up -d");
    assert_says(
        &checkout.run("sidecar up --watch 0s"),
        &["127.0.0.1:8080->80/tcp"],
    );

    assert_says(
        &two.run(
            "exec 2>&1; cd ../sidecar-projects/shop; sidecar compose --off | grep ' down ' | sh",
        ),
        &["db runs on another host"],
    );
    assert_eq!(two.run("docker ps --all --quiet"), "");
    two.run("docker compose up -d db");
    store(&two, "old");
    two.run("docker compose down");
    one.run("sidecar compose --off | grep ' up ' | sh");
    store(&one, "current");
    wait("the home knows its container", || {
        contains(two.try_run("sidecar home")?, "plain Compose")
    });
    one.run("sidecar home shop/db --forget");

    assert_says(
        &one.try_run("sidecar compose web db").unwrap_err(),
        &[
            "db also has data on two",
            "if one has the current data, use --force",
        ],
    );
    for (hosts, flags) in [
        ("{one: [web], two: [db]}", "--move-data --force"),
        ("{one: [web, db], two: []}", ""),
    ] {
        checkout.write("sidecar.yaml", &format!("hosts: {hosts}"));
        assert_says(
            &checkout
                .try_run(&format!("sidecar up {flags}"))
                .unwrap_err(),
            &[
                "db has different data on one, two (not running)",
                "nothing was changed",
            ],
        );
    }
    checkout.run("sidecar up --force --watch 0s");
    let read = "sidecar exec web /bin/busybox wget -qO- http://db/ </dev/null";
    assert_eq!(checkout.run(read), "current");
    assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);

    checkout.write(
        "sidecar.yaml",
        "hosts: {one: [web], two: [db]}\nservices: {db: {data: false}}",
    );
    checkout.run("sidecar up --watch 0s");
    assert_eq!(checkout.run(read), "old");
    wait("the home has no use", || {
        contains(one.try_run("sidecar home")?, "unused")
    });
}
