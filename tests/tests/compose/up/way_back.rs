//! A project returns to plain Compose, and is spread again while another host has an old volume.

use super::*;
use crate::compose::homes::{shop, store, wait_reads};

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

    two.types("cd ../sidecar-projects/shop && sidecar compose --off | grep ' down ' | sh");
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
        &checkout.attempts("sidecar up").unwrap_err(),
        &[
            "db also has data on two",
            "if this host has the right data, insist",
            "if another host has the right data, insist",
        ],
    );
    checkout.types("sidecar up --force --watch 0s");
    wait_reads(&one, "current");
    assert_says(&checkout.types("sidecar up"), &["shop is up to date"]);
    let old =
        format!("docker run --rm -v shop_rows:/data {IMAGE} /bin/busybox cat /data/index.html");
    assert_eq!(two.types(&old), "old");
}
