//! `sidecar down`, and projects that share a host.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn staging_goes_down_alone_and_production_finds_its_data_again() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two]) = with_logins(&lab, &daemons);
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
    checkout.run("sidecar up --watch 0s; sidecar up --watch 0s --config staging.yaml");
    store(&two, "orders");
    one.run("docker exec shop-queue-1 /bin/busybox touch /jobs/first /uploads/photo");

    for command in ["up", "down"] {
        let refusal = checkout.try_run(&format!("COMPOSE_PROJECT_NAME=pr7 sidecar {command}"));
        assert_says(&refusal.unwrap_err(), &["name: pr7", "nothing was changed"]);
    }
    let plain_name =
        || two.run("cd ../sidecar-projects/staging; docker compose config | grep ^name");
    assert_eq!(plain_name(), "name: staging");
    let unconfirmed = checkout.try_run("sidecar down --config staging.yaml --volumes </dev/null");
    assert_says(&unconfirmed.unwrap_err(), &["staging_rows", "--yes"]);
    checkout.run("sidecar down --config staging.yaml --volumes --yes");
    assert_eq!(plain_name(), "name: staging");
    assert_eq!(two.run("docker volume ls -qf name=rows"), "shop_rows");
    let left = two.run("docker ps -a; docker network ls; sidecar home");
    assert!(
        !left.contains("staging") && left.contains("shop/db"),
        "{left}"
    );

    let steps = checkout.run("sidecar down --dry-run | grep -o 'take down.*'");
    assert!(
        steps.ends_with("take down queue, web\ntake down db"),
        "{steps}"
    );
    assert_eq!(page_of(checkout, "db"), "orders");
    assert_says(
        &checkout.run("sidecar down"),
        &["shop-queue-1 is stopped, but not removed"],
    );
    assert_eq!(daemons[0].containers(false), [""; 0]);
    assert_eq!(daemons[1].containers(true), [""; 0]);
    checkout.run("sidecar up --watch 0s");
    assert_eq!(page_of(checkout, "db"), "orders");
    one.run("docker exec shop-queue-1 /bin/busybox ls /jobs/first");

    // Without its volume, the database may start on any host. The uploads still tie their service to its host.
    checkout.run("sidecar down --volumes --yes");
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: [queue]}");
    assert_says(
        &checkout.try_run("sidecar up").unwrap_err(),
        &["queue has its data on one"],
    );
    checkout.write("sidecar.yaml", "hosts: {one: [web, queue, db], two: []}");
    checkout.run("sidecar up --watch 0s");
    one.run("docker exec shop-queue-1 /bin/busybox ls /uploads/photo");
}

#[test]
fn other_projects_of_a_host_are_neither_overwritten_nor_taken_down() {
    let lab = Lab::new(&["one", "laptop"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "page")];
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [srv]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    for directory in [checkout, &srv] {
        directory.run("mkdir api blog");
        directory.write("api/compose.yaml", &shop());
    }
    srv.run("cd api; docker compose up -d");
    checkout.write("blog/index.html", "of the repository");
    checkout.write(
        "sidecar.yaml",
        "{files: [api/compose.yaml], hosts: {one: [web, db]}}",
    );
    assert_says(
        &checkout.try_run("sidecar up --force").unwrap_err(),
        &["refusing to upload the repository into"],
    );
    assert_eq!(srv.run("find . -type f"), "./api/compose.yaml");
    srv.run("git init -q; git add api");
    assert_says(
        &checkout.run("sidecar up --dry-run"),
        &["send the project to"],
    );

    assert_says(
        &checkout.try_run("sidecar down").unwrap_err(),
        &["sidecar did not deploy it"],
    );
    checkout.write("api/compose.yaml", "services: {wiki: {}}");
    checkout.write(
        "sidecar.yaml",
        "{files: [api/compose.yaml], hosts: {one: [wiki]}}",
    );
    assert_says(
        &checkout.try_run("sidecar down").unwrap_err(),
        &["its services are db, web"],
    );
}

#[test]
fn volume_that_either_file_calls_external_is_kept() {
    const EXTERNAL: &str = "rows: {external: true, name: shop_rows}, cache: {}";
    const OWN: &str = "rows: {}, cache: {}";
    on_hosts(|_, checkout, [one], _| {
        let deletions = || {
            checkout.run("sidecar down --volumes --dry-run 2>&1 | grep -o 'delete the volume.*'")
        };
        write_web(checkout, "volumes: ['rows:/rows', 'cache:/cache']", OWN);
        checkout.run(UP);
        write_web(checkout, "volumes: ['cache:/cache']", EXTERNAL);
        assert_eq!(deletions(), "delete the volume shop_cache");

        // Now only the deployed file calls it external, and no service mounts it.
        checkout.run(UP);
        write_web(checkout, "volumes: ['cache:/cache']", OWN);
        assert_eq!(deletions(), "delete the volume shop_cache");

        one.run("echo '{' >../sidecar-projects/shop/compose.yaml");
        write_web(checkout, "volumes: ['cache:/cache']", "cache: {}");
        assert_says(
            &checkout.run("sidecar down -v --yes"),
            &["web at /cache", "docker volume rm shop_rows"],
        );
        assert_eq!(one.run("docker volume ls -qf name=shop_"), "shop_rows");
        one.run("docker volume rm shop_rows");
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
        let output = checkout.run(&format!("{UP}; sidecar down"));
        assert_says(&output, &["web has an anonymous volume at /data/configdb"]);
        assert!(!output.contains("data: false"), "{output}");
        one.run("docker container prune --force");
        assert_says(
            &checkout.run("sidecar down -v --yes"),
            &["web at /data/configdb", "deleted 2 volumes"],
        );
    });
}
