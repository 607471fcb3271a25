//! Stand-ins whose callers stop at the same time.

use super::*;
use crate::fixtures::docker::{daemon_pid, program_beside_daemon};

/// After its stop signal, `worker` is busy until the daemon has closed its socket. Then it calls
/// the remote `db`, and the local `api`, which serves until that is done. It stays busy while the
/// file `busy` exists.
fn services() -> String {
    format!(
        "services:
  worker: &worker
    image: {IMAGE}
    command:
      - /bin/busybox
      - sh
      - -c
      - trap 'while [ -e /out/busy ]; do /bin/busybox sleep 0.2; done; /bin/busybox sleep 7; /bin/busybox wget -qO /out/result http://db/ http://api/; >/out/done; exit' TERM; /bin/busybox sleep 999 & wait
    volumes: ['.:/out']
    labels: {{ SidecarData: 'false' }}
    stop_grace_period: 10m
  api:
    <<: *worker
    command:
      - /bin/busybox
      - sh
      - -c
      - echo +api >index.html; /bin/busybox httpd; until [ -e /out/done ]; do /bin/busybox sleep 0.2; done
  db: {{ image: {IMAGE}, stop_signal: SIGKILL }}
"
    )
}

#[test]
fn stand_in_outlasts_its_callers_in_a_stop_but_not_in_a_restart() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = [
        DockerDaemon::start_newest(&lab, lab.host(0), "front"),
        DockerDaemon::start(&lab, lab.host(1), "back"),
    ];
    let token = join_token(&lab, lab.host(0), "").token();
    let agent = |host: usize| {
        private(&lab, host, &token)
            .env("SIDECAR_DISCOVERY", "docker")
            .env("DOCKER_URL", &daemons[host].url())
    };
    // Without the daemon, only its process shows that a stopping container still runs.
    let agents = [
        agent(0).program(&program_beside_daemon(&lab, "")).start(),
        agent(1).start(),
    ];
    agents.iter().for_each(wait_ready);
    let [_back, front] = [(1, "db"), (0, "worker api")].map(|(host, service)| {
        let project = ProjectDirectory::new(&lab, host, &daemons[host], "shop");
        project.write("compose.yaml", &services());
        project.run(&format!(
            "sidecar compose {service} && docker compose up -d"
        ));
        project
    });

    // A stand-in that restarted after the slow worker could lose the address that faster callers have resolved by then.
    let started_at = || daemons[0].inspect("shop-db-stand-in-1")["State"]["StartedAt"].clone();
    let first_start = started_at();
    front.write("busy", "");
    thread::scope(|scope| {
        scope.spawn(|| front.run("docker compose restart worker db-stand-in"));
        wait("the stand-in restarts before the worker", || {
            equals(started_at() != first_start, true)
        });
        front.run("rm busy");
    });
    let start_again = || {
        front.run("docker wait shop-api-1 && rm done result && docker compose start");
        wait("the worker reaches db", || {
            front.try_run("docker exec shop-worker-1 /bin/busybox wget -qO- http://db/ http://api/")
        });
    };
    start_again();

    // As on a real host, the agent sees the process of this command.
    front.run(&format!(
        "nsenter --pid --target {} docker stop $(docker ps -q)",
        daemon_pid(&lab)
    ));
    assert_says(&front.run("cat result"), &["back", "+api"]);
    start_again();

    // Both steps would time out if a stand-in waited for its kill.
    front.run("docker stop shop-db-1");
    daemons[0].stop();
    assert_says(&front.run("cat result"), &["back", "+api"]);
}
