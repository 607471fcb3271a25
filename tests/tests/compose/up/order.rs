//! The order across hosts: members that need each other, a job, a broken release, and two runs at once.

use blackbox::{Image, require};

use super::*;

fn compose_file() -> String {
    let member = |name| {
        format!(
        "  {name}:
    image: etcd
    command: etcd --name {name} --listen-peer-urls http://0.0.0.0:2380 --listen-client-urls http://0.0.0.0:2379
      --advertise-client-urls http://{name}:2379 --initial-advertise-peer-urls http://{name}:2380
      --initial-cluster a=http://a:2380,b=http://b:2380,c=http://c:2380 --heartbeat-interval 500 --election-timeout 5000
    expose: [2379]
    healthcheck: {{ test: [CMD, wget, -qO-, 'http://127.0.0.1:2379/health'], interval: 3s, start_period: 4m, retries: 20 }}
")
    };
    format!(
        "services:
{}  migrate: {{ image: {IMAGE}, command: /bin/busybox true, depends_on: {{ a: {{ condition: service_healthy }} }} }}
  web:
    image: {IMAGE}
    command: /bin/busybox sh /start
    volumes: ['./start:/start']
    ports: ['8080:80']
    stop_signal: SIGKILL
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
", ["a", "b", "c"].map(member).concat())
}

#[test]
fn members_start_together_and_a_broken_file_reaches_one_host() {
    let lab = Lab::new(&["one", "two", "three", "laptop"]);
    let daemons = [0, 1, 2].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let etcd = Image::from_files(
        &lab,
        &[
            (&require("etcd"), "bin/etcd"),
            (&require("busybox"), "bin/wget"),
        ],
    );
    daemons
        .iter()
        .for_each(|daemon| daemon.import(&etcd, "etcd", &[]));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, hosts) = with_logins(&lab, &daemons);
    let (shop, start) = (&laptop.project, "exec /bin/busybox httpd -f -h /www");
    shop.write("compose.yaml", &compose_file());
    shop.write("start", start);
    shop.write(
        "sidecar.yaml",
        "hosts: {one: [a, web], two: [b, web], three: [c]}",
    );

    let output = shop.run("sidecar up --watch 0s & sidecar up --watch 0s; wait $!");
    assert_says(
        &output,
        &[
            "wait for another `sidecar up`",
            "Deployed shop on 3 hosts",
            "shop is up to date on 3 hosts",
        ],
    );
    assert_eq!(
        output
            .lines()
            .filter(|line| line.contains('✓') && line.ends_with("migrate: run"))
            .count(),
        1,
        "{output}"
    );

    let second = || daemons[1].inspect("shop-web-1")["State"]["StartedAt"].clone();
    let before = second();
    shop.write("start", "exit 3");
    assert_says(
        &shop.run("sidecar up web --no-jobs || echo code $?"),
        &[
            "one: shop-web-1 failed",
            "the old web is running again",
            "code 6",
        ],
    );
    assert_eq!(second(), before);
    for host in &hosts {
        assert_eq!(host.run("cat ../sidecar-projects/shop/start"), start);
    }
    shop.write("sidecar.yaml", "hosts: {one: [a, web], two: [b, c, web]}");
    assert_says(
        &shop.run("sidecar up --dry-run"),
        &["shop also runs on three", "start c", "Nothing was changed."],
    );
}
