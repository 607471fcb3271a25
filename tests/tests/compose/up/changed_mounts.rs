//! Mounts that look like configuration, and whatever else may write during a move.

use super::*;

const STOPS_FIRST: &str = "web stops before its new container starts";

/// A server that keeps running this script, and runs `on_term` when it is stopped.
fn server(script: &str, on_term: &str, settings: &str) -> String {
    format!(
        "{{image: {IMAGE}, expose: ['80'], {settings}, command: [/bin/busybox, sh, -c, \
         'trap \"{on_term}; exit\" TERM; /bin/busybox httpd; \
         while :; do {script}; /bin/busybox usleep 100000; done']}}"
    )
}

/// Runs a script with the `/etc/opt` of a host.
fn over_ssh(checkout: &ProjectDirectory<'_>, host: &str, script: &str) -> String {
    checkout.run(&format!("ssh {host} '{script}'"))
}

#[test]
fn service_stops_first_once_it_has_changed_a_mounted_file() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write("db.json", "[]");
        let mut releases = 0..;
        let mut release = |settings: &str| {
            let number = releases.next().unwrap();
            let mount = "expose: ['80'], volumes: ['./db.json:/db.json']";
            let settings = format!("{mount}, environment: [N={number}], {settings}");
            write_web(checkout, &settings, "");
            checkout.run(UP)
        };
        release("");
        assert!(!release("").contains(STOPS_FIRST));
        // A new version from the checkout is no change by the service.
        checkout.write("db.json", "[0]");
        assert!(!release("").contains(STOPS_FIRST));
        assert!(!release("").contains(STOPS_FIRST));

        in_web(checkout, "echo [0,1] >/db.json");
        assert_says(&release(""), &[STOPS_FIRST, "has changed while it ran"]);
        // The new container has not written yet.
        assert_says(&release(""), &[STOPS_FIRST]);
        assert_says(&checkout.run(UP), &["shop is up to date"]);
        // Nor has the one on a new host.
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        checkout.run(MOVE);
        assert_says(&release(""), &[STOPS_FIRST]);
        let explicit = "deploy: {update_config: {order: start-first}}";
        assert!(!release(explicit).contains(STOPS_FIRST));
        checkout.write(
            "sidecar.yaml",
            "{hosts: {one: [], two: [web]}, services: {web: {data: false}}}",
        );
        assert!(!release("").contains("has changed while it ran"));
        assert_eq!(in_web(checkout, "/bin/busybox cat /db.json"), "[0,1]");
    });
}

#[test]
fn directory_below_etc_moves_with_its_last_write_while_a_collector_runs_everywhere() {
    on_hosts(|_, checkout, [_, _], _| {
        let vpn = server(
            "echo >>/data/accounts",
            "echo last >>/data/accounts",
            "volumes: ['/etc/opt/vpn:/data']",
        );
        let collector = server(
            ":",
            ":",
            "volumes: ['/etc:/host/etc', '/var/log:/host/log']",
        );
        checkout.write(
            "compose.yaml",
            &format!("services: {{web: {vpn}, collector: {collector}}}"),
        );
        let place = |one: &str, two: &str| {
            let hosts = format!("hosts: {{one: [collector, {one}], two: [collector, {two}]}}");
            checkout.write("sidecar.yaml", &hosts);
        };
        place("web", "");
        checkout.run(UP);
        place("", "web");
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["--move-data", "nothing was changed"],
        );
        checkout.run(MOVE);
        let [old, new] =
            ["one", "two"].map(|host| over_ssh(checkout, host, "cat /etc/opt/vpn/accounts"));
        assert!(
            old.ends_with("last") && new.starts_with(&old),
            "{old:?} {new:?}"
        );
        assert_says(&checkout.run(UP), &["shop is up to date"]);
    });
}

#[test]
fn move_waits_for_a_task_and_for_a_slow_shutdown() {
    on_hosts(|_, checkout, [one, two], _| {
        // Docker's own grace period would end before the last write.
        let slow = "/bin/busybox sleep 12; echo saved >/data/dump";
        let db = server(":", slow, "init: true, volumes: ['rows:/data']");
        checkout.write(
            "compose.yaml",
            &format!("{{services: {{web: {db}}}, volumes: {{rows: }}}}"),
        );
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: []}");
        checkout.run(UP);
        one.run(
            "cd ../sidecar-projects/shop; docker compose run -d --name import web \
             /bin/busybox sh -c 'echo >/data/imported; exec /bin/busybox sleep 999'",
        );

        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        assert_says(
            &checkout.try_run(MOVE).unwrap_err(),
            &[
                "cannot move web while import runs on one",
                "nothing was changed",
            ],
        );
        one.run("docker kill import");
        let output = checkout.run(MOVE);
        assert!(!output.contains("stop_grace_period"), "{output}");
        assert_eq!(
            in_web(checkout, "echo $(/bin/busybox ls /data)"),
            "dump imported"
        );
        assert_eq!(
            two.run("docker inspect -f '{{.Config.StopTimeout}}' shop-web-1"),
            "<nil>"
        );
    });
}
