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
        checkout.types(UP);
        in_web(checkout, "mkdir $PGDATA; echo orders >$PGDATA/rows");
        checkout.types("sidecar down");
        with_path("/pg/18");
        assert_says(
            &checkout.attempts(UP).unwrap_err(),
            &["the data is in /pg/17"],
        );
        write_web(checkout, "volumes: ['rows:/pg']", "rows: {}");
        one.types(&format!(
            "docker commit -c 'ENV PGDATA=/pg/18' $(docker create {IMAGE}) {IMAGE}"
        ));
        assert_says(
            &checkout.attempts(UP).unwrap_err(),
            &["its data is in /pg/17", "PGDATA=/pg/18"],
        );

        with_path("/pg/17");
        checkout.types(UP);
        one.install(&Release::up_to("0.7.0").program());
        checkout.types("sidecar down");
        one.install(&sidecar());
        with_path("/pg/18");
        assert_says(
            &checkout.types("sidecar up --dry-run"),
            &["may start without its data", "restore its previous value"],
        );
        with_path("/pg/17");
        assert_no_warning_about_data(&checkout.types(UP));
        assert_eq!(in_web(checkout, "cat $PGDATA/rows"), "orders");
    });
}

#[test]
fn written_file_moves_with_its_service() {
    on_hosts(|_, checkout, [_, _], _| {
        write_web(checkout, "volumes: ['./db.json:/db.json']", "");
        checkout.types(&format!("echo [] >db.json; git init -q; git add -A; {UP}"));
        in_web(checkout, "echo orders >/db.json");
        checkout.types("sidecar down");
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        assert_says(
            &checkout.attempts(UP).unwrap_err(),
            &["without the content of db.json"],
        );
        checkout.types(MOVE);
        assert_eq!(in_web(checkout, "cat /db.json"), "orders");
    });
}

#[test]
fn kept_container_stays_down_until_up_restores_its_restart_policy() {
    on_hosts(|_, checkout, [one], [engine]| {
        for restart in ["always", "on-failure:3"] {
            write_web(
                checkout,
                &format!("volumes: [/jobs], restart: '{restart}'"),
                "",
            );
            checkout.types(UP);
            let policy = || engine.inspect("shop-web-1")["HostConfig"]["RestartPolicy"].clone();
            let original = policy();
            checkout.types("sidecar down");
            engine.stop();
            engine.start_again();
            assert_eq!(engine.containers(false), [""; 0]);
            wait("the agent has reconnected", || {
                contains(one.attempts("sidecar status")?, "no problems found")
            });
            checkout.types(UP);
            assert_eq!(policy(), original);
        }
    });
}

#[test]
fn restart_policy_returns_after_a_downgrade_but_a_manual_change_stays() {
    on_hosts(|_, checkout, [one], [engine]| {
        let policy = || engine.inspect("shop-web-1")["HostConfig"]["RestartPolicy"]["Name"].clone();
        write_web(checkout, "volumes: [/jobs], restart: always", "");
        let output = checkout.types(&format!("{UP}; sidecar down"));
        assert!(!output.contains("network"), "{output}");
        one.install(&Release::up_to("0.7.0").program());
        checkout.types(UP);
        assert_eq!(policy(), "unless-stopped");
        let listed = checkout.attempts("sidecar down --volumes").unwrap_err();
        assert_says(&listed, &["USED BY", "unknown"]);
        one.install(&sidecar());
        checkout.types(UP);
        assert_eq!(policy(), "always");

        checkout.types("sidecar down --volumes --yes");
        write_web(checkout, "restart: always", "");
        checkout.types(UP);
        one.types("docker update --restart unless-stopped shop-web-1");
        assert_says(&checkout.types(UP), &["up to date"]);
        assert_eq!(policy(), "unless-stopped");
    });
}

#[test]
fn anonymous_volume_outlasts_a_prune_of_its_container() {
    on_hosts(|lab, checkout, [one], [engine]| {
        write_web(checkout, "volumes: [/jobs, /empty]", "");
        checkout.types(UP);
        in_web(checkout, "echo first >/jobs/list");
        checkout.types("sidecar down");
        one.types("docker system prune --force");
        let refusal = checkout.attempts(UP).unwrap_err();
        assert_says(&refusal, &["mount a named volume at /jobs"]);
        assert!(!refusal.contains("/empty"), "{refusal}");

        write_web(checkout, "volumes: ['jobs:/jobs', /empty]", "jobs: {}");
        let refusal = checkout.attempts(UP).unwrap_err();
        let (_, copy) = refusal
            .lines()
            .find_map(|line| line.split_once("run this on one: "))
            .expect(&refusal);
        engine.import(
            &Image::of_files(lab, &[(&require("busybox"), "bin/cp")]),
            "busybox",
            &[],
        );
        one.types(copy);
        let output = checkout.types(UP);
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
            &checkout.types("sidecar up --dry-run"),
            &["starts without data", "has a Compose file too"],
        );
        one.types("rm compose.yaml");
        assert_no_warning_about_data(&checkout.types(UP));
        in_web(checkout, "echo orders >/rows/all");
        assert_no_warning_about_data(&checkout.types(&format!("sidecar down; {UP}")));
        checkout.types("sidecar down");
        one.types("docker volume rm shop_rows");
        assert_says(&checkout.types(UP), &["the volume rows has no data"]);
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
        checkout.types(&format!("{UP}; sidecar down --volumes --yes"));
        checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
        checkout.types(&format!("{UP} web"));
        assert_no_warning_about_data(&checkout.types(UP));
    });
}

#[test]
fn service_whose_volume_is_still_empty_can_move() {
    on_hosts(|_, checkout, [_, two], _| {
        write_web(checkout, "volumes: ['rows:/data']", "rows: {}");
        checkout.types(&format!("{UP}; sidecar down"));
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        checkout.types(MOVE);
        assert_eq!(two.types("docker ps --format {{.Mounts}}"), "shop_rows");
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
