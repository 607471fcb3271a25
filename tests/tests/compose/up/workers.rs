//! A deploy judges each service by how it ran before.

use blackbox::{WAIT_TIMEOUT, eventually};

use super::{
    desired_state::{IDLE, SERVER, compose_file, up_while},
    *,
};
use crate::fixtures::cluster::run_until;

const RESTARTS: &str = "restart: unless-stopped";
/// The container runs until the test creates `/end`, and then exits with the code in that file.
const UNTIL_END: &str = "until [ -s /end ]; do /bin/busybox sleep 0.1; done; read code < /end; /bin/busybox rm /end; exit $$code";

fn up(checkout: &ProjectDirectory<'_>, flags: &str) -> String {
    checkout.run(&format!("sidecar up {flags} || echo code $?"))
}

fn await_state(host: &ProjectDirectory<'_>, container: &str, field: &str, value: &str) {
    eventually(field, WAIT_TIMEOUT * 2, || {
        let state = host.run(&format!("docker inspect -f '{{{{{field}}}}}' {container}"));
        ensure(state == value, state)
    });
}

#[test]
fn recycled_worker_with_a_port_and_a_busy_one_do_not_fail_a_deploy() {
    on_hosts(|lab, checkout, [host], _| {
        let consumer = format!("/bin/busybox httpd -p 9100; /bin/busybox sleep 6; {UNTIL_END}");
        let check = "healthcheck: {test: [CMD, /bin/sh, -c, '[ ! -e /busy ]'], interval: 200ms, retries: 1}";
        let services = [
            ["consumer", &consumer, "expose: [9100], restart: always"],
            ["worker", IDLE, check],
        ];
        checkout.write("compose.yaml", &compose_file(&services));
        checkout.write("sidecar.yaml", "hosts: {one: [consumer, worker]}");
        checkout.run(UP);

        host.run("docker exec shop-consumer-1 /bin/sh -c 'echo 0 > /end'");
        await_state(host, "shop-consumer-1", ".RestartCount", "1");
        // As frequent health checks do, this pushes the exit out of Docker's events.
        host.run(
            "for n in $(seq 130); do docker volume create noise; docker volume rm noise; done",
        );
        host.run("docker exec shop-worker-1 /bin/busybox touch /busy");
        await_state(host, "shop-worker-1", ".State.Health.Status", "unhealthy");
        let output = up_while(checkout, "--watch 1s", "its health check failed", || {
            host.run("docker exec shop-consumer-1 /bin/sh -c 'echo 0 > /end'");
            await_state(host, "shop-consumer-1", ".RestartCount", "2");
            host.run("docker exec shop-worker-1 /bin/busybox rm /busy");
        });
        assert_says(&output, &["shop is up to date"]);
        assert!(!output.contains("keeps restarting"), "{output}");
        run_until(lab.host(0), "status", 0, &["no problems found"]);
    });
}

#[test]
fn first_deploy_waits_for_a_worker_and_later_ones_name_its_new_exits() {
    on_hosts(|lab, checkout, [_], _| {
        checkout.write("sidecar.yaml", "hosts: {one: [worker]}");
        let deploy = |script: &str, keys: &str, flags: &str| {
            checkout.write("compose.yaml", &compose_file(&[["worker", script, keys]]));
            up(checkout, flags)
        };
        let late_schema = format!(
            "echo >> /starts; /bin/busybox sleep 3; [ $$(/bin/busybox wc -l < /starts) -gt 4 ] && {IDLE}"
        );
        let output = deploy(&late_schema, RESTARTS, "--watch 2s");
        assert_says(&output, &["Deployed"]);
        assert_says(&deploy(IDLE, RESTARTS, "--watch 0s"), &["Deployed"]);

        let hungry = "/bin/busybox tail /dev/zero; exit $$?";
        let output = deploy(hungry, "mem_limit: 16m, memswap_limit: 16m", "--watch 1m");
        assert_says(
            &output,
            &["code 137 (out of memory)", "rolled back", "code 6"],
        );

        let swallowed = "/bin/busybox sleep 2; echo login failed";
        assert_says(
            &deploy(swallowed, RESTARTS, ""),
            &[
                "| login failed",
                "worker keeps restarting on one",
                "Deployed",
            ],
        );
        let warning = [
            "shop/worker keeps restarting on one",
            "run the deploy again",
        ];
        run_until(lab.host(0), "status", 0, &warning);
        let output = deploy(swallowed, RESTARTS, "--watch 0s");
        assert!(!output.contains("keeps restarting"), "{output}");
        run_until(lab.host(0), "status", 0, &["no problems found"]);
    });
}

#[test]
fn unchanged_worker_between_two_batches_is_up_to_date() {
    on_hosts(|_, checkout, [host], _| {
        let batch = "/bin/busybox sleep 1.1";
        checkout.write(
            "compose.yaml",
            &compose_file(&[["worker", batch, RESTARTS]]),
        );
        checkout.write("sidecar.yaml", "hosts: {one: [worker]}");
        checkout.run(UP);
        // Docker doubles the pause after each short run. The next one is 12.8 s.
        await_state(host, "shop-worker-1", "gt .RestartCount 7", "true");
        assert_says(&checkout.run(UP), &["shop is up to date"]);
    });
}

#[test]
fn task_that_ends_at_once_deploys_with_each_advised_fix() {
    on_hosts(|_, checkout, [_], _| {
        checkout.write("sidecar.yaml", "hosts: {one: [task]}");
        let deploy = |script: &str, keys: &str| {
            checkout.write("compose.yaml", &compose_file(&[["task", script, keys]]));
            up(checkout, "--watch 2s --timeout 3s")
        };
        let (once, sleep) = ("`restart: on-failure`", "end its command with a `sleep`");
        let sleeping = "true; /bin/busybox sleep 600";
        for (script, keys) in [("true", "restart: on-failure"), (sleeping, RESTARTS)] {
            checkout.run("[ ! -e compose.yaml ] || sidecar down");
            // The second attempt meets the container of the first.
            for _ in 0..2 {
                let output = deploy("true", RESTARTS);
                assert_says(&output, &["restart policy", once, sleep, "code 6"]);
            }
            assert_says(&deploy(script, keys), &["Deployed"]);
        }

        let output = deploy("echo new", RESTARTS);
        assert_says(&output, &["restart policy", sleep, "rolled back"]);
        assert!(!output.contains(once), "{output}");
        let output = deploy(&format!("echo new; {sleeping}"), RESTARTS);
        assert_says(&output, &["Deployed"]);
    });
}

#[test]
fn hot_fix_reaches_all_hosts_beside_a_worker_that_was_crashing() {
    on_hosts(|_, checkout, hosts @ [_, _], _| {
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [web, worker], two: [web, worker]}",
        );
        let write = |web: &str, worker: &str| {
            let web = format!("echo {web} > /www/index.html; {SERVER}");
            let worker =
                format!("echo {worker}; /bin/busybox sleep 1; [ ! -e /host/poison ] && {IDLE}");
            let keys = format!(
                "{RESTARTS}, volumes: [\"{}:/host:ro\"]",
                hosts[0].path().display()
            );
            let services = [["web", &web, "expose: [80]"], ["worker", &worker, &keys]];
            checkout.write("compose.yaml", &compose_file(&services));
        };
        write("first", "first");
        checkout.run(UP);
        hosts[0].write("poison", "");
        for host in hosts {
            host.run("docker restart shop-worker-1");
            await_state(host, "shop-worker-1", "gt .RestartCount 0", "true");
        }
        for (web, worker) in [("second", "first"), ("third", "second")] {
            write(web, worker);
            let output = up(checkout, "--watch 2s --timeout 10s");
            let summary = [
                "worker was already failing before this deploy",
                "the other services were deployed",
                "fix the cause, and then run: sidecar up",
                "code 6",
            ];
            assert_says(&output, &summary);
            assert!(!output.contains("check out"), "{output}");
            for host in hosts {
                let page = "docker exec $(docker ps -qf label=com.docker.compose.service=web) /bin/busybox cat /www/index.html";
                assert_eq!(host.run(page), web, "{output}");
            }
        }
    });
}

#[test]
fn failed_first_deploy_on_a_new_host_spares_its_workers_and_clears_when_reverted() {
    on_hosts(|lab, checkout, [_, two], _| {
        let status_shows = |parts: &[&str]| run_until(lab.host(0), "status", 0, parts);
        let deploy = |placement: &str, others: &str, flags: &str| {
            checkout.write("sidecar.yaml", &format!("hosts: {{{placement}}}"));
            let web = compose_file(&[["web", SERVER, "expose: [80]"]]);
            checkout.write("compose.yaml", &(web + others));
            up(checkout, &format!("--watch 1s --timeout 5s {flags}"))
        };
        assert_says(&deploy("one: [web]", "", ""), &["Deployed"]);

        // The image exposes a port, on which none of these listens.
        let others = format!(
            "  api: {{image: {IMAGE}, stop_signal: SIGKILL, expose: [81], command: [/bin/busybox, sleep, '9999']}}
  worker: {{image: {IMAGE}, stop_signal: SIGKILL, entrypoint: [/bin/busybox, sleep, '9999']}}
  worker-beat: {{image: {IMAGE}, stop_signal: SIGKILL, entrypoint: [/bin/busybox, sleep, '9999'], depends_on: [worker]}}"
        );
        let output = deploy("one: [web], two: [api, worker, worker-beat]", &others, "");
        assert_says(&output, &["shop-api-1 failed", "code 6"]);
        status_shows(&["shop/api is down"]);
        eventually("the workers count as healthy", WAIT_TIMEOUT, || {
            let status = two.run("sidecar status");
            ensure(!status.contains("shop/worker"), status)
        });

        two.run("docker rm -f shop-api-1");
        assert_says(&deploy("one: [web]", "", ""), &["shop"]);
        status_shows(&["did not finish", "shop no longer uses two", "`HOST: []`"]);
        let output = deploy("one: [web], two: []", "", "--remove-orphans");
        assert_says(&output, &["Deployed"]);
        status_shows(&["no problems found"]);

        checkout.write("sidecar.yaml", "hosts: {two: [web], one: [web]}");
        checkout.write(
            "compose.yaml",
            &compose_file(&[["web", "exit 1", "expose: [80]"]]),
        );
        assert_says(&up(checkout, "--watch 1s"), &["code 6"]);
        status_shows(&["did not finish"]);
        assert_says(&deploy("one: [web]", "", "web"), &["shop (web)"]);
        for host in 0..2 {
            run_until(lab.host(host), "status", 0, &["no problems found"]);
        }
        let metrics = two.run("curl -s 127.0.0.1:7777/metrics");
        assert!(!metrics.contains("sidecar_deploy_difference{"), "{metrics}");
    });
}
