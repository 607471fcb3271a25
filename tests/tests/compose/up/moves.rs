//! Moves of data that fail, meet another copy, or need no copy.

use super::*;
use crate::compose::homes::{shop, store};

const ON_ONE: &str = "hosts: {one: [web, db], two: []}";
const ON_TWO: &str = "hosts: {one: [web], two: [db]}";

/// The database ignores its stop signal. It writes a file at each start, and then runs a script.
fn shop_with(script: &str) -> String {
    format!(
        "volumes: {{ rows: {{}} }}
services:
  web: {{ image: {IMAGE}, stop_signal: SIGKILL, depends_on: [db] }}
  db:
    image: {IMAGE}
    command: [/bin/busybox, sh, -ec, 'echo >/data/pid; {script}; /bin/busybox httpd -f -h /data']
    stop_grace_period: 1s
    expose: ['80']
    volumes: ['rows:/data']
"
    )
}

#[test]
fn failed_move_rolls_back_and_no_copy_is_ever_lost() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    // The pages give the hosts different images under one tag.
    let daemons =
        [(0, "17"), (1, "18")].map(|(host, page)| DockerDaemon::start(&lab, lab.host(host), page));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    checkout.write("compose.yaml", &shop_with("true"));
    checkout.write("sidecar.yaml", ON_ONE);
    checkout.run("sidecar up --watch 0s");
    store(&one, "orders");

    checkout.write("compose.yaml", &shop_with("false"));
    checkout.write("sidecar.yaml", ON_TWO);
    assert_says(
        &checkout.try_run(MOVE).unwrap_err(),
        &[
            "on two differs from the one that db runs on one",
            "stop_grace_period",
            "kB) to two",
            "one runs db again",
        ],
    );
    assert_eq!(page_of(checkout, "db"), "orders");
    checkout.write("compose.yaml", &shop_with("true"));
    checkout.write("sidecar.yaml", ON_ONE);
    assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);

    // A second attempt may replace the failed copy, but only until somebody uses it.
    checkout.write("sidecar.yaml", ON_TWO);
    checkout.run("sidecar up --move-data --dry-run");
    two.run(&format!(
        "docker run --rm -v shop_rows:/data {IMAGE} /bin/busybox cp /data/index.html /data/precious"
    ));
    let refusal = checkout.try_run(MOVE).unwrap_err();
    assert_says(
        &refusal,
        &["one, in use: ", "last written", "keeps both copies"],
    );
    let backup = refusal
        .lines()
        .find_map(|line| line.split_once(": ssh "))
        .unwrap()
        .1;
    checkout.run(&format!("ssh {backup}"));
    assert_eq!(two.run("cat ../shop_rows.backup-*/precious"), "orders");

    // A client has reached this one, although its healthcheck fails.
    let check =
        "    healthcheck: { test: [CMD, /bin/busybox, 'false'], interval: 1s, start_period: 5m }\n";
    let crash = "/bin/busybox httpd -h /data; until [ -e /crash ]; do /bin/busybox usleep 100000; done; false";
    checkout.write("compose.yaml", &(shop_with(crash) + check));
    let failure = thread::scope(|scope| {
        let moving = scope.spawn(|| checkout.try_run(MOVE));
        wait("the new database runs", || {
            two.try_run("docker exec shop-db-1 /bin/busybox true")
        });
        store(&two, "more orders");
        wait("a client reaches it", || {
            equals(one.try_run("docker exec shop-web-1 /bin/busybox timeout 3 /bin/busybox wget -qO- http://db/")?, "more orders")
        });
        two.run("docker exec -d shop-db-1 /bin/busybox touch /crash");
        moving.join().unwrap().unwrap_err()
    });
    assert_says(&failure, &["clients may have written to the new copy"]);

    checkout.write("compose.yaml", &shop_with("true"));
    checkout.write("sidecar.yaml", ON_ONE);
    assert_says(
        &checkout.try_run("sidecar up").unwrap_err(),
        &[
            "shop_rows on one: ",
            "shop_rows on two: ",
            "return to the earlier data on one, add --force",
        ],
    );
    checkout.run("sidecar up --force --watch 0s");
    assert_eq!(page_of(checkout, "db"), "orders");
}

#[test]
fn new_server_gets_nested_and_shared_mounts_but_never_starts_empty() {
    let lab = Lab::new(&["one", "two", "three", "laptop"]);
    let daemons = [0, 1, 2].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [_, two, three]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    // All hosts of a lab see its directory.
    let mounts = format!(
        "'./data/wal:/wal', './data:/data', '{}/nas:/nas'",
        lab.dir().display()
    );
    checkout.write("compose.yaml", &shop().replace("'rows:/data'", &mounts));
    checkout.write("sidecar.yaml", ON_TWO);
    checkout.run("sidecar up --watch 0s");
    store(&two, "orders");
    two.run("docker exec shop-db-1 /bin/busybox touch /wal/segment /nas/photo");

    checkout.write("sidecar.yaml", "hosts: {one: [web], three: [db]}");
    let forced = || checkout.try_run(&format!("{MOVE} --force")).unwrap_err();
    assert_says(
        &forced(),
        &["db has its data on two", "nothing was changed"],
    );
    // Without a home, only the check after the join finds the data.
    two.run("docker stop shop-db-1");
    wait("the home is forgotten", || {
        two.try_run("sidecar home shop/db --forget")
    });
    assert_says(
        &forced(),
        &["db has its data on two", "no container was changed"],
    );
    assert_eq!(daemons[2].containers(true), [""; 0]);

    checkout.write("sidecar.yaml", "hosts: {one: [web], two: [], three: [db]}");
    assert_says(
        &checkout.run(MOVE),
        &["two and three share the storage at", "/nas, so"],
    );
    assert_eq!(page_of(checkout, "db"), "orders");
    assert_eq!(
        three.run("docker exec shop-db-1 /bin/busybox find /wal /nas -type f"),
        "/wal/segment\n/nas/photo"
    );
}

#[test]
fn failed_move_out_of_plain_compose_returns_to_its_data() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    // The database starts only on its first host. Without `depends_on`, `web` is deployed before that is noticed.
    let file = shop_with("[ -e /host/marker ]")
        .replace(", depends_on: [db]", "")
        .replace("'rows:/data'", "'rows:/data', './host:/host:ro'");
    for directory in [checkout, &one] {
        directory.write("compose.yaml", &file);
    }
    one.run("mkdir host; touch host/marker; docker compose up -d");
    store(&one, "orders");
    // The move would fill an empty directory.
    two.run("install -D /dev/null ../sidecar-projects/shop/host/other");
    checkout.write("sidecar.yaml", ON_TWO);
    assert_says(&checkout.try_run(MOVE).unwrap_err(), &["one runs db again"]);
    assert_eq!(page_of(checkout, "db"), "orders");
}

#[test]
fn repeated_move_keeps_what_the_failed_container_wrote() {
    on_hosts(|_, checkout, [_, two], _| {
        let running = |script: &str| {
            write_web(
                checkout,
                &format!("volumes: ['rows:/data'], command: [/bin/busybox, sh, -c, '{script}']"),
                "rows: {}",
            );
        };
        running("httpd -f");
        checkout.run(UP);
        running("echo done >/data/result; exit 1");
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        assert_says(
            &checkout.try_run(MOVE).unwrap_err(),
            &["the move was rolled back"],
        );
        running("httpd -f");
        let output = checkout.run(MOVE);
        let (_, backup) = output
            .lines()
            .find_map(|line| line.split_once("earlier copy of shop_rows to "))
            .expect(&output);
        assert_eq!(two.run(&format!("cat {backup}/result")), "done");
    });
}

/// Counts the starts of a container. Docker's pauses double from 0.1 s, so the ninth start comes
/// after about 26 s.
fn crashes_until_start(number: u32) -> String {
    format!("echo >>/starts; [ $$(/bin/busybox wc -l </starts) -ge {number} ] || exit 1")
}

/// Deploys a stateful `web` on `one`, and prepares its move with a script and further settings.
fn prepare_move_of_web(checkout: &ProjectDirectory<'_>, script: &str, settings: &str) {
    let write = |script: &str, settings: &str| {
        let settings = format!(
            "restart: always, expose: [80], volumes: ['rows:/data'], \
             command: [/bin/sh, -c, '{script}; /bin/busybox httpd -f'], {settings}"
        );
        write_web(checkout, &settings, "rows: {}");
    };
    write("true", "");
    checkout.run(UP);
    in_web(checkout, "echo orders >/data/rows");
    checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
    write(script, settings);
}

#[test]
fn move_of_a_crashing_server_ends_early_unless_the_user_sets_a_timeout() {
    on_hosts(|_, checkout, [_, _], _| {
        prepare_move_of_web(checkout, &crashes_until_start(9), "");
        assert_says(
            &checkout.try_run(MOVE).unwrap_err(),
            &["the move was rolled back", "add --timeout 1m"],
        );
        assert_eq!(in_web(checkout, "cat /data/rows"), "orders");
        checkout.run(&format!("{MOVE} --timeout 1m"));
        assert_eq!(in_web(checkout, "cat /data/rows"), "orders");
    });
}

#[test]
fn moved_server_may_start_slowly_after_some_crashes() {
    on_hosts(|_, checkout, [_, _], _| {
        let script = format!("{}; /bin/busybox sleep 20", crashes_until_start(5));
        prepare_move_of_web(checkout, &script, "");
        checkout.run(MOVE);
    });
}

#[test]
fn moved_server_may_crash_within_its_start_period() {
    on_hosts(|_, checkout, [_, _], _| {
        let check = "healthcheck: {test: [CMD, /bin/busybox, pidof, busybox], interval: 1s, start_period: 1m}";
        prepare_move_of_web(checkout, &crashes_until_start(9), check);
        checkout.run(MOVE);
    });
}

#[test]
fn single_service_deploys_after_an_unfinished_move_of_another() {
    on_hosts(|_, checkout, [one, _], _| {
        checkout.write("compose.yaml", &shop_with("true"));
        checkout.write("sidecar.yaml", ON_ONE);
        checkout.run(UP);
        store(one, "orders");
        // Without a running container to return to, the failed move is not rolled back.
        one.run("docker kill shop-db-1");
        checkout.write("compose.yaml", &shop_with("exit 1"));
        checkout.write("sidecar.yaml", ON_TWO);
        assert_says(&checkout.try_run(MOVE).unwrap_err(), &["not rolled back"]);
        checkout.run("sidecar down");
        checkout.write("compose.yaml", &shop_with("true"));
        checkout.run(&format!("{UP} web"));
        checkout.run(UP);
        assert_eq!(page_of(checkout, "db"), "orders");
    });
}

#[test]
fn failed_stateful_service_is_not_said_to_be_rolled_back() {
    on_hosts(|_, checkout, [_], _| {
        write_web(checkout, "volumes: ['rows:/data']", "rows: {}");
        checkout.run(UP);
        let crashing = "volumes: ['rows:/data'], command: [/bin/busybox, 'false']";
        write_web(checkout, crashing, "rows: {}");
        let output = checkout.try_run("sidecar up").unwrap_err();
        assert_says(&output, &["keeping the new version", "was not rolled back"]);
        assert!(!output.contains("rolling back"), "{output}");
    });
}

fn app_with_proxy() -> String {
    format!(
        "services:
  web: {{image: {IMAGE}, stop_signal: SIGKILL, volumes: ['./storage:/storage']}}
  proxy: {{image: {IMAGE}, stop_signal: SIGKILL, volumes: ['./storage/public:/files:ro']}}"
    )
}

#[test]
fn proxy_moves_with_the_directory_whose_subdirectory_it_serves() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write("compose.yaml", &app_with_proxy());
        checkout.write("sidecar.yaml", "hosts: {one: [web, proxy]}");
        checkout.run(UP);
        in_web(checkout, "touch /storage/orders /storage/public/old");
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [proxy]}");
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["list proxy and web under the same host"],
        );
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web, proxy]}");
        checkout.run(MOVE);
        in_web(checkout, "mv /storage/orders /storage/public/new");
        assert_eq!(
            checkout.run("sidecar exec proxy /bin/busybox ls /files </dev/null"),
            "new\nold"
        );
    });
}

#[test]
fn proxy_that_a_failed_deploy_leaves_with_the_old_copy_is_named() {
    on_hosts(|_, checkout, [_, _], _| {
        let working = format!(
            "{}\n  backup: {{image: {IMAGE}, stop_signal: SIGKILL, volumes: ['./storage:/files:ro'], depends_on: [web]}}",
            app_with_proxy()
        );
        let broken = format!(
            "{working}\n  api: {{image: {IMAGE}, command: [/bin/busybox, 'false'], expose: [80], depends_on: [web]}}"
        );
        checkout.write("compose.yaml", &working);
        checkout.write("sidecar.yaml", "hosts: {one: [web, proxy, backup]}");
        checkout.run(UP);
        in_web(checkout, "touch /storage/public/old");

        checkout.write("compose.yaml", &broken);
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [], two: [web, proxy, backup, api]}",
        );
        // The second deploy has nothing to move.
        for command in [MOVE, UP] {
            assert_says(
                &checkout.try_run(command).unwrap_err(),
                &[
                    "proxy reads the old copy of web's data on one",
                    "backup reads the old copy of web's data on one",
                    "web runs on two",
                ],
            );
        }
        in_web(checkout, "touch /storage/public/new");

        checkout.write("compose.yaml", &working);
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [web, proxy, backup], two: []}",
        );
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &[
                "to keep the current data, list web, and any service that mounts its data, under the entry for two instead of one",
            ],
        );
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [], two: [web, proxy, backup]}",
        );
        checkout.run(&format!("{UP} --remove-orphans"));
        assert_eq!(
            checkout.run("sidecar exec proxy /bin/busybox ls /files </dev/null"),
            "new\nold"
        );
    });
}

#[test]
fn proxy_that_already_runs_on_the_new_host_is_recreated_as_advised() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write("compose.yaml", &app_with_proxy());
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [proxy]}");
        checkout.run(UP);
        in_web(
            checkout,
            "mkdir /storage/public; touch /storage/public/photo",
        );
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web, proxy]}");
        assert_says(&checkout.run(MOVE), &["deploy again with --recreate proxy"]);
        checkout.run(&format!("{UP} --recreate proxy"));
        assert_eq!(
            checkout.run("sidecar exec proxy /bin/busybox ls /files </dev/null"),
            "photo"
        );
    });
}
