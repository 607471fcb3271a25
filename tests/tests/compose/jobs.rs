//! Jobs of a project on hosts that deploy at the same time.

use std::{fs, time::Duration};

use blackbox::{eventually, throughout};

use super::*;
use crate::{fixtures::agent::stop_for_restart, keys::invitations::state_directory};

/// Time after which the lock of a silent host ends, with a margin.
const LEASE: Duration = Duration::from_secs(35);

/// The labels of an override file of version 0.4.0, without its stand-ins.
const FILE_WITHOUT_LOCKS: &str = r#"# Written by `sidecar compose` for this host. Do not edit or commit it.
# sidecar-compose-1: {"project":"shop","services":["web"]}
services:
  web: { labels: { SidecarCompose: shop/web } }
  migrate: { labels: { SidecarCompose: shop/migrate, SidecarDiscover: "false" } }
  db: { deploy: { replicas: 0 } }
"#;

/// `migrate` follows another job, and runs until its host has the file `status`.
fn services() -> String {
    format!(
        "x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL }}
services:
  web:
    <<: *box
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
  migrate:
    <<: *box
    user: '1234'
    entrypoint: [/bin/busybox, sh, -c]
    command: ['until read status < /host/status; do /bin/busybox sleep 0.2; done 2>&-; exit $$status']
    volumes: ['.:/host:ro']
    depends_on: {{ prepare: {{ condition: service_completed_successfully }} }}
  prepare:
    <<: *box
    entrypoint: [/bin/busybox, 'true']
    depends_on: [db]
  db:
    <<: *box
    volumes: [/data]
"
    )
}

/// `home` runs the database, and both hosts run `web`.
fn projects<'lab>(lab: &'lab Lab, daemons: &[DockerDaemon]) -> [ProjectDirectory<'lab>; 2] {
    [(0, "db web"), (1, "web")].map(|(host, chosen)| {
        let project = ProjectDirectory::new(lab, host, &daemons[host], "shop");
        project.write("compose.yaml", &services());
        project.run(&format!("sidecar compose {chosen}"));
        project
    })
}

fn start_daemons(lab: &Lab) -> [DockerDaemon; 2] {
    [
        DockerDaemon::start(lab, lab.host(0), "home"),
        DockerDaemon::start_newest(lab, lab.host(1), "other"),
    ]
}

fn migrates(project: &ProjectDirectory<'_>) -> bool {
    let running = project.run("docker ps -q -f label=com.docker.compose.service=migrate");
    !running.is_empty()
}

fn wait_for_migration(project: &ProjectDirectory<'_>) {
    eventually("the job runs", 2 * WAIT_TIMEOUT, || {
        equals(migrates(project), true)
    });
}

fn wait_for_line(project: &ProjectDirectory<'_>, command: &str, line: &str) {
    wait(line, || {
        contains(project.run(&format!("{command} || true")), line)
    });
}

#[test]
fn job_runs_on_one_host_at_a_time_through_restarts_of_agents() {
    let lab = Lab::new(&["home", "other"]);
    let daemons = start_daemons(&lab);
    let mut agents = agents(&lab, &daemons);
    let [home, other] = projects(&lab, &daemons);
    let lock_log = "docker compose logs migrate-lock";
    thread::scope(|scope| {
        // No host runs the database yet.
        let failing = scope.spawn(|| other.try_run("docker compose up -d"));
        wait_for_migration(&other);
        let waiting = scope.spawn(|| home.run("docker compose up -d"));
        wait_for_line(&home, lock_log, "job shop/migrate waits for other");
        wait_for_line(&home, "sidecar doctor", "job shop/migrate waits for other");

        // A lock whose release a stopped agent misses would expire there, with a warning.
        wait("the lock of the first job is released", || {
            let table = fs::read_to_string(state_directory(&lab, 1).join("locks.json")).unwrap();
            ensure(!table.contains("shop/prepare"), table)
        });

        // Only the stored table knows the lock now.
        stop_for_restart(&mut agents[1]);
        stop_for_restart(&mut agents[0]);
        start_again(&mut agents[0]);
        wait_for_line(&home, lock_log, "so the lock is not released");
        throughout("the job waits", LEASE, || equals(migrates(&home), false));
        start_again(&mut agents[1]);
        throughout("the job waits", LEASE, || equals(migrates(&home), false));

        other.write("status", "7\n");
        assert_says(
            &failing.join().unwrap().unwrap_err(),
            &["\"migrate\"", "exit 7"],
        );
        wait_for_migration(&home);
        let one_off = scope.spawn(|| other.try_run("docker compose run --rm -T migrate 'exit 0'"));
        wait_for_line(&other, lock_log, "job shop/migrate waits for home");
        home.write("status", "0\n");
        waiting.join().unwrap();
        one_off.join().unwrap().unwrap();
    });
    home.run("docker compose up -d --wait");
    for agent in &agents {
        assert_eq!(agent.count_log_lines("has not started within"), 0);
        assert_eq!(agent.count_log_lines("no longer renews"), 0);
    }
}

#[test]
fn lock_ends_with_a_host_that_is_cut_off_and_that_host_runs_no_job() {
    let lab = Lab::new(&["home", "other"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [home, other] = projects(&lab, &daemons);
    home.run("docker compose up -d db");
    other.run("sidecar wait shop/db && docker compose up -d migrate");
    lab.set_link_up(1, false);
    thread::scope(|scope| {
        let refused = scope.spawn(|| other.try_run("docker compose run --rm -T prepare"));
        home.run("docker compose up -d migrate");
        assert!(migrates(&home));
        assert_says(&refused.join().unwrap().unwrap_err(), &["prepare-lock"]);
    });
    assert_says(
        &other.run("docker compose logs prepare-lock"),
        &[
            "the job does not run",
            "home, which has the data of shop/db, is dead",
        ],
    );
    lab.set_link_up(1, true);
    wait_for_line(
        &other,
        "sidecar doctor",
        "is running on this host while home holds its lock",
    );
}

#[test]
fn job_of_a_file_without_locks_is_reported_and_others_wait_for_it() {
    let lab = Lab::new(&["home", "other"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [home, other] = projects(&lab, &daemons);
    home.run("docker compose up -d db");
    other.write("compose.override.yaml", FILE_WITHOUT_LOCKS);
    thread::scope(|scope| {
        let unlocked = scope.spawn(|| other.run("docker compose up -d web"));
        wait_for_migration(&other);
        wait_for_line(
            &other,
            "sidecar doctor",
            "job shop/migrate may run on two hosts at once",
        );
        let waiting = scope.spawn(|| home.run("docker compose up -d"));
        wait_for_line(&home, "sidecar doctor", "job shop/migrate waits for other");
        home.write("status", "0\n");
        other.write("status", "0\n");
        unlocked.join().unwrap();
        waiting.join().unwrap();
    });
    other.run("sidecar compose && docker compose up -d");
    wait("the warning ends", || {
        equals(
            other
                .run("sidecar doctor || true")
                .contains("two hosts at once"),
            false,
        )
    });
}
