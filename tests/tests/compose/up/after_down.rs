//! The data checks of a deploy that follows `sidecar down`.

use blackbox::{Image, require};

use super::*;
use crate::compose::homes::shop;

#[test]
fn changed_data_path_is_refused_and_a_warning_if_the_old_one_was_not_recorded() {
    on_hosts(|_, checkout, [one], _| {
        let with_path = |path: &str| {
            write_web(
                checkout,
                &format!("volumes: ['rows:/pg'], environment: [PGDATA={path}]"),
                "rows: {}",
            );
        };
        with_path("/pg/17");
        checkout.run(UP);
        in_web(checkout, "mkdir $PGDATA; echo orders >$PGDATA/rows");
        checkout.run("sidecar down");
        with_path("/pg/18");
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["the data is in /pg/17"],
        );
        write_web(checkout, "volumes: ['rows:/pg']", "rows: {}");
        one.run(&format!(
            "docker commit -c 'ENV PGDATA=/pg/18' $(docker create {IMAGE}) {IMAGE}"
        ));
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["its data is in /pg/17", "PGDATA=/pg/18"],
        );

        with_path("/pg/17");
        checkout.run(UP);
        let older = Release::of("0.7.0").program();
        [checkout, one]
            .iter()
            .for_each(|machine| machine.install(&older));
        checkout.run("sidecar down");
        [checkout, one]
            .iter()
            .for_each(|machine| machine.install(&sidecar()));
        with_path("/pg/18");
        assert_says(
            &checkout.run("sidecar up --dry-run"),
            &["may start without its data", "restore its previous value"],
        );
        with_path("/pg/17");
        assert_no_warning_about_data(&checkout.run(UP));
        assert_eq!(in_web(checkout, "cat $PGDATA/rows"), "orders");
    });
}

#[test]
fn written_file_moves_with_its_service() {
    on_hosts(|_, checkout, [_, _], _| {
        write_web(checkout, "volumes: ['./db.json:/db.json']", "");
        checkout.run(&format!("echo [] >db.json; git init -q; git add -A; {UP}"));
        in_web(checkout, "echo orders >/db.json");
        checkout.run("sidecar down");
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["without the content of db.json"],
        );
        checkout.run(MOVE);
        assert_eq!(in_web(checkout, "cat /db.json"), "orders");
    });
}

#[test]
fn kept_container_stays_down_until_up_restores_its_restart_policy() {
    on_hosts(|_, checkout, [one], [daemon]| {
        for restart in ["always", "on-failure:3"] {
            write_web(
                checkout,
                &format!("volumes: [/jobs], restart: '{restart}'"),
                "",
            );
            checkout.run(UP);
            let policy = || daemon.inspect("shop-web-1")["HostConfig"]["RestartPolicy"].clone();
            let original = policy();
            checkout.run("sidecar down");
            daemon.stop();
            daemon.start_again();
            assert_eq!(daemon.containers(false), [""; 0]);
            wait("the agent has reconnected", || {
                contains(one.try_run("sidecar status")?, "no problems found")
            });
            checkout.run(UP);
            assert_eq!(policy(), original);
        }
    });
}

#[test]
fn restart_policy_returns_after_down_but_a_manual_change_stays() {
    on_hosts(|_, checkout, [one], [daemon]| {
        let policy = || daemon.inspect("shop-web-1")["HostConfig"]["RestartPolicy"]["Name"].clone();
        write_web(checkout, "volumes: [/jobs], restart: always", "");
        let output = checkout.run(&format!("{UP}; sidecar down"));
        assert!(!output.contains("network"), "{output}");

        checkout.run(UP);
        assert_eq!(policy(), "always");

        checkout.run("sidecar down --volumes --yes");
        write_web(checkout, "restart: always", "");
        checkout.run(UP);
        one.run("docker update --restart unless-stopped shop-web-1");
        assert_says(&checkout.run(UP), &["up to date"]);
        assert_eq!(policy(), "unless-stopped");
    });
}

#[test]
fn anonymous_volume_outlasts_a_prune_of_its_container() {
    on_hosts(|lab, checkout, [one], [daemon]| {
        write_web(checkout, "volumes: [/jobs, /empty]", "");
        checkout.run(UP);
        in_web(checkout, "echo first >/jobs/list");
        checkout.run("sidecar down");
        one.run("docker system prune --force");
        let refusal = checkout.try_run(UP).unwrap_err();
        assert_says(&refusal, &["mount a named volume at /jobs"]);
        assert!(!refusal.contains("/empty"), "{refusal}");

        write_web(checkout, "volumes: ['jobs:/jobs', /empty]", "jobs: {}");
        let refusal = checkout.try_run(UP).unwrap_err();
        let (_, copy) = refusal
            .lines()
            .find_map(|line| line.split_once("run this on one: "))
            .expect(&refusal);
        daemon.import(
            &Image::from_files(lab, &[(&require("busybox"), "bin/cp")]),
            "busybox",
            &[],
        );
        one.run(copy);
        let output = checkout.run(UP);
        assert!(!output.contains("different volume"), "{output}");
        assert_eq!(in_web(checkout, "cat /jobs/list"), "first");
    });
}

#[test]
fn missing_data_is_mentioned_only_if_it_was_deleted() {
    on_hosts(|_, checkout, [one], _| {
        write_web(
            checkout,
            "volumes: ['./uploads:/uploads', 'rows:/rows', 'spare:/spare']",
            "rows: {}, spare: {}",
        );
        one.write("compose.yaml", "");
        assert_says(
            &checkout.run("sidecar up --dry-run"),
            &["starts without data", "has a Compose file too"],
        );
        one.run("rm compose.yaml");
        assert_no_warning_about_data(&checkout.run(UP));
        in_web(checkout, "echo orders >/rows/all");
        assert_no_warning_about_data(&checkout.run(&format!("sidecar down; {UP}")));
        checkout.run("sidecar down");
        one.run("docker volume rm shop_rows");
        assert_says(&checkout.run(UP), &["the volume rows has no data"]);
    });
}

#[test]
fn deleted_data_ties_no_service_to_its_host_after_a_partial_deploy() {
    on_hosts(|_, checkout, [_, _], _| {
        let file = shop()
            .replace("depends_on: [db]", "")
            .replace("'rows:/data'", "'rows:/data', './backups:/backups'");
        checkout.write("compose.yaml", &file);
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [db]}");
        checkout.run(&format!("{UP}; sidecar down --volumes --yes"));
        checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
        checkout.run(&format!("{UP} web"));
        assert_no_warning_about_data(&checkout.run(UP));
    });
}

#[test]
fn service_whose_volume_is_still_empty_can_move() {
    on_hosts(|_, checkout, [_, two], _| {
        write_web(checkout, "volumes: ['rows:/data']", "rows: {}");
        checkout.run(&format!("{UP}; sidecar down"));
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        checkout.run(MOVE);
        assert_eq!(two.run("docker ps --format {{.Mounts}}"), "shop_rows");
    });
}

#[track_caller]
fn assert_no_warning_about_data(output: &str) {
    assert!(
        !output
            .lines()
            .any(|line| line.starts_with('!') && line.contains("data")),
        "{output}"
    );
}
