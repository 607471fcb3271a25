//! `up` does only the necessary work, and a move does it before the service stops.

use super::{
    desired_state::{IDLE, SERVER, compose_file},
    *,
};

/// Has each run of Compose on a host add a line to `../runs`.
fn count_compose_runs(host: &ProjectDirectory<'_>) {
    host.run(r#"cd ..; real=$(readlink -f cli-plugins/docker-compose); rm cli-plugins; mkdir cli-plugins
        printf '#!/bin/sh\n[ "$1" = docker-cli-plugin-metadata ] || echo "$*" >>%s/runs\nexec %s "$@"\n' "$PWD" "$real" >cli-plugins/docker-compose
        chmod +x cli-plugins/docker-compose"#);
}

#[test]
fn compose_answers_each_question_once_and_a_skipped_stage_misses_nothing() {
    on_hosts(|_, checkout, [one, two], _| {
        [one, two].into_iter().for_each(count_compose_runs);
        let api = format!("{SERVER} -p $PORT");
        let file = compose_file(&[
            ["web", SERVER, "expose: [80], depends_on: [api]"],
            ["api", &api, "expose: [$PORT], environment: [V]"],
        ]);
        checkout.write("compose.yaml", &file);
        let deploy = |variables: &str| {
            checkout.write(".env", variables);

            checkout.run(UP);
            [one, two].map(|host| host.run("cat ../runs; rm ../runs"))
        };
        let counts = |runs: &[String; 2]| runs.each_ref().map(|runs| runs.lines().count());
        checkout.write("sidecar.yaml", "hosts: {one: [api], two: [web]}");
        deploy("V=1\nPORT=80");

        let unchanged = deploy("V=1\nPORT=80");
        assert_eq!(counts(&unchanged), [3, 3], "{unchanged:#?}");
        let changed = deploy("V=2\nPORT=80");
        assert!(matches!(counts(&changed), [..=8, 3]), "{changed:#?}");

        // The host of `web` has no work but its stand-in.
        deploy("V=2\nPORT=81");
        assert_eq!(page_of(checkout, "api:81"), "page");
    });
}

#[test]
fn new_host_starts_its_stand_ins_before_the_database_stops() {
    on_hosts(|_, checkout, [_, two], _| {
        let store = format!("echo row >/data/rows; {SERVER}");
        let services = [
            ["db", &store, "expose: [80], volumes: ['rows:/data']"],
            ["api", SERVER, "expose: [80], depends_on: [db]"],
            ["web", SERVER, "expose: [80], depends_on: [api]"],
            ["worker", IDLE, "depends_on: [db]"],
        ];
        checkout.write(
            "compose.yaml",
            &(compose_file(&services) + "volumes: {rows: {}}"),
        );
        checkout.write("sidecar.yaml", "hosts: {one: [db, api, web, worker]}");
        checkout.run(UP);
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [api, web, worker], two: [db]}",
        );
        let output = checkout.run(MOVE);
        let (before, after) = output.split_once("stop for the move").unwrap();
        assert_says(before, &["stand-ins: start"]);
        assert_eq!(output.matches(" home").count(), 1, "{output}");
        let starts = after
            .lines()
            .filter(|line| line.starts_with("two") && line.ends_with(": start"));
        assert!(
            starts.clone().count() > 0 && !starts.clone().any(|line| line.contains("stand-ins")),
            "{output}"
        );
        assert_eq!(
            two.run("docker exec shop-db-1 /bin/busybox cat /data/rows"),
            "row"
        );
        assert_eq!(page_of(checkout, "db"), "page");
    });
}
