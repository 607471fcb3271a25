//! A real Prometheus that scrapes the instances of a project.

use std::{collections::BTreeSet, fs, thread, time::Duration};

use blackbox::{
    DockerDaemon, IMAGE, Lab, ProjectDirectory, Prometheus, eventually, project_root, sidecar,
};

use super::{agents, assert_says};
use crate::fixtures::{
    check::*,
    plane::{contains, spawn},
};

/// Prometheus takes new targets only every 5 s, and a busy machine notices a death late.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(120);

/// Each `api` exports its own ID, and is healthy only on the host `front`. `odd` listens at the number of the scrape port.
fn shop() -> String {
    format!(
        r#"x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL }}
services:
  prometheus:
    <<: *box
    command: [/usr/bin/prometheus, --config.file=/prometheus.yml]
    volumes: [./prometheus.yml:/prometheus.yml:ro, /usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro]
  api:
    <<: *box
    command: [sh, -c, 'echo "replica{{id=\"$$(busybox hostname)\"}} 1" >/www/metrics; exec busybox httpd -f -h /www -p 8000']
    expose: ['8000', '9']
    healthcheck: {{ test: [CMD, /bin/busybox, grep, -q, front, /www/index.html], interval: 2s, retries: 1 }}
  odd:
    <<: *box
    command: [/bin/busybox, httpd, -f, -h, /www, -p, '27777']
    expose: ['27777']
"#
    )
}

/// The configuration in the manual, with shorter intervals.
fn config() -> String {
    let page = fs::read_to_string(project_root().join("docs/guides/monitoring.md")).unwrap();
    let (_, part) = page.split_once("## Scraping the instances").unwrap();
    let (_, block) = part.split_once("```yaml\n").unwrap();
    let (block, _) = block.split_once("```").unwrap();
    format!(
        "global: {{ scrape_interval: 2s }}\n{}",
        block.replace("5s", "1s")
    )
}

/// The label `instance` of each `api` on a host.
fn replicas(project: &ProjectDirectory<'_>, host: &str) -> Vec<String> {
    let ids = project.run("docker ps -q -f label=com.docker.compose.service=api");
    Vec::from_iter(ids.lines().map(|id| format!("{host}/{id}:8000")))
}

fn await_instances(prometheus: &Prometheus, expression: &str, expected: &[String]) {
    eventually(expression, SCRAPE_TIMEOUT, || {
        let series = prometheus.query(expression)?;
        let instances = series.iter().map(|labels| &labels["instance"]);
        equals(
            BTreeSet::from_iter(instances),
            BTreeSet::from_iter(expected),
        )
    });
}

#[test]
fn prometheus_scrapes_each_instance_alone() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = [(0, "front"), (1, "back")]
        .map(|(host, page)| DockerDaemon::start(&lab, lab.host(host), page));
    let _agents = agents(&lab, &daemons);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for project in [&front, &back] {
        project.write("compose.yaml", &shop());
        project.write("prometheus.yml", &config());
    }
    thread::scope(|scope| {
        scope.spawn(|| back.run("sidecar compose api && docker compose up -d --scale api=2 api"));
        front.run("sidecar compose prometheus api odd && docker compose up -d");
    });
    let networks = &daemons[0].inspect("shop-prometheus-1")["NetworkSettings"]["Networks"];
    let ip = networks["shop_default"]["IPAddress"].as_str().unwrap();
    let in_project = Prometheus::at(lab.host(0), ip.parse().unwrap());
    let connect = format!("{} connect 27777:shop/api:27777", sidecar().display());
    let _connect = spawn(&lab, 0, "connect", &connect);
    let on_host = Prometheus::with_config(&lab, 0, &config().replace("//api:", "//127.0.0.1:"));
    let await_all = |expression: &str, expected: &[String]| {
        for prometheus in [&in_project, &on_host] {
            await_instances(prometheus, expression, expected);
        }
    };
    let scraped = r#"replica{project="shop", service="api", version="1.0", host=~"front|back"} and on (instance) up == 1"#;
    let (local, first) = (replicas(&front, "front"), replicas(&back, "back"));
    assert_eq!((local.len(), first.len()), (1, 2));
    await_all(scraped, &[&local[..], &first].concat());

    let get = |url: &str| {
        front.try_run(&format!(
            "docker exec shop-prometheus-1 /bin/busybox wget -qO- '{url}'"
        ))
    };
    wait("a service keeps its own port", || {
        equals(get("odd:27777")?, "front")
    });
    wait("its targets are at the next one", || {
        contains(get("odd:27778/targets")?, ":27777\"")
    });
    let targets: serde_json::Value =
        serde_json::from_str(&get("api:27777/targets?port=8000").unwrap()).unwrap();
    let token = targets[0]["labels"]["__param_sidecar_target"]
        .as_str()
        .unwrap();
    let through_another = get(&format!("odd:27778/metrics?sidecar_target={token}"));
    assert_says(&through_another.unwrap_err(), &["404"]);

    back.run("docker compose up -d --force-recreate --scale api=2 api");
    let second = replicas(&back, "back");
    front.run("sidecar deploy --recreate api --watch 0s");
    let current = [&replicas(&front, "front")[..], &second].concat();
    await_all(scraped, &current);
    await_all("up", &current);

    lab.cut_power(1);
    eventually("the host is dead", SCRAPE_TIMEOUT, || {
        let members = front.run("sidecar members || true").to_lowercase();
        contains(members, "dead")
    });
    wait("its targets are still listed", || {
        let listed: serde_json::Value =
            serde_json::from_str(&get("api:27777/targets?port=8000")?).unwrap();
        equals(listed.as_array().unwrap().len(), 3)
    });
    await_all("up == 0", &second);

    for prometheus in [&in_project, &on_host] {
        let series = prometheus.query("last_over_time(replica[1h])").unwrap();
        assert_eq!(series.len(), 6, "{series:#?}");
        for labels in series {
            assert_eq!(
                labels["instance"],
                format!("{}/{}:8000", labels["host"], labels["id"])
            );
        }
    }
}
