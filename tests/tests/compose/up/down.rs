//! `sidecar down`, and projects that share a host.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn staging_goes_down_alone_and_production_finds_its_data_again() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let engines = [0, 1].map(|host| Engine::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &engines);
    let (laptop, [one, two]) = with_logins(&lab, &engines);
    let checkout = &laptop.project;
    let queue = format!(
        "  queue: {{image: {IMAGE}, stop_signal: SIGKILL, volumes: [/jobs, './uploads:/uploads']}}"
    );
    checkout.write("compose.yaml", &format!("name: shop\n{}{queue}", shop()));
    checkout.write("sidecar.yaml", "hosts: {one: [web, queue], two: [db]}");
    checkout.write(
        "staging.yaml",
        "{name: staging, hosts: {two: [web, queue, db]}}",
    );
    checkout.types("sidecar up --watch 0s; sidecar up --watch 0s --config staging.yaml");
    store(&two, "orders");
    one.types("docker exec shop-queue-1 /bin/busybox touch /jobs/first /uploads/photo");

    for command in ["up", "down"] {
        let refusal = checkout.attempts(&format!("COMPOSE_PROJECT_NAME=pr7 sidecar {command}"));
        assert_says(&refusal.unwrap_err(), &["name: pr7", "nothing was changed"]);
    }
    let plain_name =
        || two.types("cd ../sidecar-projects/staging; docker compose config | grep ^name");
    assert_eq!(plain_name(), "name: staging");
    let unconfirmed = checkout.attempts("sidecar down --config staging.yaml --volumes </dev/null");
    assert_says(&unconfirmed.unwrap_err(), &["staging_rows", "--yes"]);
    checkout.types("sidecar down --config staging.yaml --volumes --yes");
    assert_eq!(plain_name(), "name: staging");
    assert_eq!(two.types("docker volume ls -qf name=rows"), "shop_rows");
    let left = two.types("docker ps -a; docker network ls; sidecar home");
    assert!(
        !left.contains("staging") && left.contains("shop/db"),
        "{left}"
    );

    let steps = checkout.types("sidecar down --dry-run | grep -o 'take down.*'");
    assert!(
        steps.ends_with("take down queue, web\ntake down db"),
        "{steps}"
    );
    assert_eq!(page_of(checkout, "db"), "orders");
    assert_says(
        &checkout.types("sidecar down"),
        &["shop-queue-1 is stopped, but not removed"],
    );
    assert_eq!(engines[0].containers(false), [""; 0]);
    assert_eq!(engines[1].containers(true), [""; 0]);
    checkout.types("sidecar up --watch 0s");
    assert_eq!(page_of(checkout, "db"), "orders");
    one.types("docker exec shop-queue-1 /bin/busybox ls /jobs/first");

    // Without its volume, the database may start on any host. The uploads still tie their service to its host.
    checkout.types("sidecar down --volumes --yes");
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: [queue]}");
    assert_says(
        &checkout.attempts("sidecar up").unwrap_err(),
        &["queue has its data on one"],
    );
    checkout.write("sidecar.yaml", "hosts: {one: [web, queue, db], two: []}");
    checkout.types("sidecar up --watch 0s");
    one.types("docker exec shop-queue-1 /bin/busybox ls /uploads/photo");
}

#[test]
fn other_projects_of_a_host_are_neither_overwritten_nor_taken_down() {
    let lab = Lab::new(&["one", "laptop"]);
    let engines = [Engine::start(&lab, lab.host(0), "page")];
    let _agents = lone_agents(&lab, &engines);
    let (laptop, [srv]) = with_logins(&lab, &engines);
    let checkout = &laptop.project;
    for directory in [checkout, &srv] {
        directory.types("mkdir api blog");
        directory.write("api/compose.yaml", &shop());
    }
    srv.types("cd api; docker compose up -d");
    checkout.write("blog/index.html", "of the repository");
    checkout.write(
        "sidecar.yaml",
        "{files: [api/compose.yaml], hosts: {one: [web, db]}}",
    );
    assert_says(
        &checkout.attempts("sidecar up --force").unwrap_err(),
        &["refusing to upload the repository into"],
    );
    assert_eq!(srv.types("find . -type f"), "./api/compose.yaml");
    srv.types("git init -q; git add api");
    assert_says(
        &checkout.types("sidecar up --dry-run"),
        &["send the project to"],
    );

    assert_says(
        &checkout.attempts("sidecar down").unwrap_err(),
        &["sidecar did not deploy it"],
    );
    checkout.write("api/compose.yaml", "services: {wiki: {}}");
    checkout.write(
        "sidecar.yaml",
        "{files: [api/compose.yaml], hosts: {one: [wiki]}}",
    );
    assert_says(
        &checkout.attempts("sidecar down").unwrap_err(),
        &["its services are db, web"],
    );
}

#[test]
fn volume_that_either_file_calls_external_is_kept() {
    const EXTERNAL: &str = "rows: {external: true, name: shop_rows}, cache: {}";
    const OWN: &str = "rows: {}, cache: {}";
    on_hosts(|_, checkout, [one], _| {
        let deletions = || {
            checkout.types("sidecar down --volumes --dry-run 2>&1 | grep -o 'delete the volume.*'")
        };
        write_web(checkout, "volumes: ['rows:/rows', 'cache:/cache']", OWN);
        checkout.types(UP);
        write_web(checkout, "volumes: ['cache:/cache']", EXTERNAL);
        assert_eq!(deletions(), "delete the volume shop_cache");

        one.install(&Release::up_to("0.7.0").program());
        assert_says(
            &checkout.attempts("sidecar down -v --yes").unwrap_err(),
            &["would delete the volume shop_rows", "nothing was changed"],
        );
        one.install(&sidecar());

        // Now only the deployed file calls it external, and no service mounts it.
        checkout.types(UP);
        write_web(checkout, "volumes: ['cache:/cache']", OWN);
        assert_eq!(deletions(), "delete the volume shop_cache");

        one.types("echo '{' >../sidecar-projects/shop/compose.yaml");
        write_web(checkout, "volumes: ['cache:/cache']", "cache: {}");
        assert_says(
            &checkout.types("sidecar down -v --yes"),
            &["web at /cache", "docker volume rm shop_rows"],
        );
        assert_eq!(one.types("docker volume ls -qf name=shop_"), "shop_rows");
        one.types("docker volume rm shop_rows");
    });
}

#[test]
fn anonymous_volume_is_shown_by_its_path_and_never_called_disposable() {
    on_hosts(|_, checkout, [one], _| {
        write_web(
            checkout,
            "volumes: ['rows:/data/db', /data/configdb]",
            "rows: {}",
        );
        let output = checkout.types(&format!("{UP}; sidecar down"));
        assert_says(&output, &["web has an anonymous volume at /data/configdb"]);
        assert!(!output.contains("data: false"), "{output}");
        one.types("docker container prune --force");
        assert_says(
            &checkout.types("sidecar down -v --yes"),
            &["web at /data/configdb", "deleted 2 volumes"],
        );
    });
}
