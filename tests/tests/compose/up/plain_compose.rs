//! A project returns to plain Compose, and is spread again while another host has an old volume.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn remedies_keep_the_current_data_beside_an_old_volume() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let engines = [0, 1].map(|host| Engine::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &engines);
    let (laptop, [one, two]) = with_logins(&lab, &engines);
    let checkout = &laptop.project;
    let file = shop() + "    ports: ['127.0.0.1:8080:80']\n";
    for project in [checkout, &one, &two] {
        project.write("compose.yaml", &file);
    }
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
    one.types("docker compose up -d");
    assert_says(
        &checkout.types("sidecar up --watch 0s"),
        &["127.0.0.1:8080->80/tcp"],
    );

    assert_says(
        &two.types(
            "exec 2>&1; cd ../sidecar-projects/shop; sidecar compose --off | grep ' down ' | sh",
        ),
        &["db runs on another host"],
    );
    assert_eq!(two.types("docker ps --all --quiet"), "");
    two.types("docker compose up -d db");
    store(&two, "old");
    two.types("docker compose down");
    one.types("sidecar compose --off | grep ' up ' | sh");
    store(&one, "current");
    wait("the home knows its container", || {
        contains(two.attempts("sidecar home")?, "plain Compose")
    });
    one.types("sidecar home shop/db --forget");

    assert_says(
        &one.attempts("sidecar compose web db").unwrap_err(),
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
                .attempts(&format!("sidecar up {flags}"))
                .unwrap_err(),
            &[
                "db has different data on one, two (not running)",
                "nothing was changed",
            ],
        );
    }
    checkout.types("sidecar up --force --watch 0s");
    let read = "sidecar exec web /bin/busybox wget -qO- http://db/ </dev/null";
    assert_eq!(checkout.types(read), "current");
    assert_says(&checkout.types("sidecar up"), &["shop is up to date"]);

    checkout.write(
        "sidecar.yaml",
        "hosts: {one: [web], two: [db]}\nservices: {db: {data: false}}",
    );
    checkout.types("sidecar up --watch 0s");
    assert_eq!(checkout.types(read), "old");
    wait("the home has no use", || {
        contains(one.attempts("sidecar home")?, "unused")
    });
}
