//! `up` and `status` compare what runs with what should run.

use super::*;
use crate::fixtures::cluster::run_until;

pub(super) const SERVER: &str = "exec /bin/busybox httpd -f -h /www";
pub(super) const IDLE: &str = "exec /bin/busybox sleep 9999";

/// Each service has its name, its script, and further keys.
pub(super) fn compose_file(services: &[[&str; 3]]) -> String {
    let lines = services.iter().map(|[name, script, keys]| {
        format!("  {name}: {{ image: {IMAGE}, stop_signal: SIGKILL, command: [/bin/sh, -c, '{script}'], {keys} }}\n")
    });
    format!("services:\n{}", String::from_iter(lines))
}

/// Starts `up`, and runs a command once it has printed a text. Returns its output and its exit code.
pub(super) fn up_while(
    shop: &ProjectDirectory<'_>,
    flags: &str,
    text: &str,
    act: impl FnOnce(),
) -> String {
    shop.run(&format!(": > ../output; (sidecar up {flags} & echo $! > ../pid; wait $! || echo code $?; echo over) >> ../output 2>&1 &"));
    let output_with = |text| {
        shop.run(&format!("timeout 120 sh -c 'until grep -q \"{text}\" ../output; do sleep 0.1; done' || true; cat ../output"))
    };
    let output = output_with(text);
    assert!(
        shop.try_run(&format!("grep -q \"{text}\" ../output"))
            .is_ok(),
        "no {text:?} in:\n{output}"
    );
    act();
    output_with("^over")
}

#[test]
fn late_crash_and_ctrl_c_roll_back_and_status_shows_what_is_left() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    let shop = &laptop.project;
    let shows = |parts: &[&str]| {
        for host in 0..2 {
            run_until(lab.host(host), "status", 0, parts);
        }
    };
    let write = |version: &str| {
        shop.write(
            "compose.yaml",
            &compose_file(&[["worker", &format!("echo version {version}; {IDLE}"), ""]]),
        );
    };
    shop.write("sidecar.yaml", "hosts: {one: [worker], two: [worker]}");
    write("1");
    shop.run("sidecar up --watch 0s");
    shows(&["no problems found"]);

    write("2");
    let output = up_while(shop, "--watch 8s", "two .* worker: stop", || {
        hosts[0].run("docker kill shop-worker-1");
    });
    assert_says(
        &output,
        &[
            "worker failed on one",
            "shop-worker-1 | version 2",
            "the old worker is running",
            "(old)",
            "then run: sidecar up --watch 8s",
            "code 6",
        ],
    );
    shows(&[
        "did not finish",
        "(old) on two",
        "shop/worker should be running on one",
    ]);

    write("1");
    shop.run("sidecar up --watch 0s");
    shows(&["no problems found"]);

    write("3");
    let output = up_while(shop, "--watch 1m", "worker: wait until healthy", || {
        shows(&["no problems found", "is in progress"]);
        shop.run("kill -INT $(cat ../pid)");
    });
    assert_says(
        &output,
        &["rolling back worker on one", "(old)", "code 130"],
    );
    shows(&["did not finish", "(old) on one, two"]);

    shop.run("sidecar down");
    shows(&["no problems found"]);
}

#[test]
fn broken_move_keeps_the_old_container_and_a_failed_migrator_is_named() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    let shop = &laptop.project;
    let deploy = |placement: &str, api: &str, migrator: &str, flags: &str| {
        shop.write("sidecar.yaml", &format!("hosts: {{{placement}}}"));
        shop.write(
            "compose.yaml",
            &compose_file(&[
                ["web", IDLE, ""],
                ["api", api, "expose: [80]"],
                ["migrator", migrator, "restart: on-failure"],
            ]),
        );
        shop.run(&format!("sidecar up --watch 1s {flags} || echo code $?"))
    };
    let (before, after) = (
        "one: [api, migrator], two: [web]",
        "one: [migrator], two: [web, api]",
    );
    assert_says(&deploy(before, SERVER, "true", ""), &["Deployed"]);

    assert_says(
        &deploy(after, "exit 3", "true", ""),
        &["the other hosts still serve api", "code 6"],
    );
    assert_says(&page_of(shop, "api"), &["page"]);

    let output = deploy(
        before,
        IDLE,
        "echo duplicate column; exit 1",
        "--timeout 3s",
    );
    assert_says(
        &output,
        &["migrator on one failed too", "| duplicate column", "code 6"],
    );

    assert_says(&deploy(after, SERVER, "true", ""), &["Deployed"]);
    hosts[0].run("docker container prune --force");
    run_until(lab.host(0), "status", 0, &["no problems found"]);
    hosts[1].run("docker stop shop-web-1");
    run_until(
        lab.host(0),
        "status",
        0,
        &["shop/web should be running on two"],
    );
    hosts[1].run("cd ../sidecar-projects/shop && docker compose down");
    run_until(lab.host(0), "status", 0, &["no problems found"]);
}
