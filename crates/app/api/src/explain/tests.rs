//! Tests of explanations, with a made-up cluster of three hosts: the agent's own, a healthy one and
//! a dead one.

use expect_test::expect;
use serde_json::{Value, json};

use super::*;
use crate::schema::Instance;
use discovery::docker::ContainerDiagnosis;

fn instance(id: &str, name: &str, hostname: &str, status: &str, service_port: u16) -> Instance {
    read(json!({
        "id": id, "name": name, "hostname": hostname, "status": status,
        "created": "2026-02-03T11:00:00Z", "updated": "2026-02-03T11:59:00Z", "mode": "http",
        "ports": [{ "type": "tcp", "port": 8300, "service_port": service_port, "ip": "10.0.0.1" }],
    }))
}

fn check(kind: &str, args: &str, healthy: bool, summary: &str) -> Value {
    json!({
        "kind": kind, "args": args, "status": if healthy { "Alive" } else { "Unhealthy" },
        "service": "web", "notices": [], "interval_ms": 3000, "timeout_ms": 2999, "in_a_row": 7, "rise": 1, "fall": 1,
        "last": { "healthy": healthy, "at": "2026-02-03T11:57:30Z", "age_ms": 150_000, "duration_ms": 3, "summary": summary, "output": "" },
    })
}

fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn world() -> ExplainContext {
    ExplainContext {
        overview: read(json!({
            "hostname": "web-01", "now": "2026-02-03T12:00:00Z", "ready": true,
            "proxy": { "plane": "builtin", "bind_ip": "192.168.168.168" },
        })),
        instances: vec![
            instance("aaaa1111", "web", "web-01", "Alive", 10080),
            instance("bbbb1111", "web", "web-01", "Unhealthy", 10080),
            instance("cccc1111", "shop", "web-01", "Alive", 10080),
            instance("dddd1111", "orders-db", "db-01", "Unhealthy", 10432),
            instance("eeee1111", "cron", "web-01", "Alive", 0),
            instance("ffff1111", "mail", "dead-01", "Tombstone", 10025),
            instance("ffff2222", "queue", "db-01", "Draining", 10030),
        ],
        hosts: read(json!([
            { "name": "web-01", "address": "10.0.0.1", "own": true, "state": "alive" },
            { "name": "db-01", "address": "10.0.0.2", "state": "alive",
              "last_updated": "2026-02-03T11:59:58Z" },
            { "name": "dead-01", "address": "10.0.0.3", "state": "dead",
              "last_updated": "2026-01-01T00:00:00Z", "last_heard": "2026-02-03T11:50:00Z" },
        ])),
        routes: read(json!({
            "routes": [{
                "service_port": 10080, "service": "web", "mode": "http",
                "endpoints": [{ "hostname": "web-01", "id": "aaaa1111", "address": "10.0.0.1:8300" }],
            }],
            "excluded": [{
                "service_port": 10080, "service": "shop", "hostname": "web-01", "id": "cccc1111",
                "reason": "port-owned",
                "explanation": "the ServicePort belongs to web, which announced it first",
            }],
        })),
        local: read(json!({
            "sources": { "docker": { "state": "following", "trouble": null, "instances": 4 } },
            "remarks": [{
                "source": "docker", "subject": "cart (99aa)",
                "remarks": ["it has no port"],
            }],
            "checks": {
                "aaaa1111": check("HttpGet", "http://10.0.0.1:8300/", true, "status 200"),
                "bbbb1111": check("HttpGet", "http://10.0.0.1:8301/a b", false, "status 503"),
                "cccc1111": check("AlwaysSuccessful", "", true, "always"),
                "eeee1111": check("Tcp", "10.0.0.1:8300", true, "connected"),
            },
        })),
        proxy: read(json!({
            "ports": [{
                "service_port": 10080, "service": "web", "listening": true,
                "endpoints": [{ "address": "10.0.0.1:8300", "avoided": false }],
            }],
        })),
        ..ExplainContext::default()
    }
}

fn line(step: &DiagnosticStep) -> String {
    let sign = match step.state {
        FindingStatus::Ok => "✓",
        FindingStatus::Warning => "!",
        FindingStatus::Failed => "✗",
    };
    let cause = step.cause.iter().map(|cause| format!(": {cause}"));
    let fix = step.fix.iter().map(|fix| format!(" → {fix}"));
    let details: String = cause.chain(fix).collect();
    format!("{sign} {:<8} {}{details}", step.step, step.what)
}

/// Returns the explanation as the command prints it. It is routed if one of its parts is.
fn explained(subject: &str, world: &ExplainContext) -> String {
    let (explanation, mut lines) = (explain(subject, world), Vec::new());
    for part in &explanation.parts {
        let verdict = if part.routed { "routed" } else { "not routed" };
        lines.push(format!("{}: {verdict} on {}", part.title, explanation.host));
        lines.extend(part.steps.iter().map(|step| format!("  {}", line(step))));
    }
    let is_routed = explanation.parts.iter().any(|part| part.routed);
    assert_eq!(explanation.routed, is_routed);
    lines.join("\n")
}

#[test]
fn short_name_finds_the_service_of_one_project_or_lists_the_candidates() {
    let of = |project: &str, status| Instance {
        project: Some(crate::schema::InstanceProject {
            name: project.to_owned(),
            ..Default::default()
        }),
        ..instance(project, &format!("{project}/db"), "web-01", status, 0)
    };
    for (blog, service) in [("Tombstone", Some("shop/db")), ("Alive", None)] {
        let world = ExplainContext {
            instances: vec![of("blog", blog), of("shop", "Alive")],
            ..ExplainContext::default()
        };
        let explanation = explain("db", &world);
        assert_eq!(explanation.service.as_deref(), service);
        let causes = explanation.parts[0].steps[0].cause.as_deref();
        assert_eq!(causes == Some("blog/db, shop/db"), service.is_none());
    }
}

#[test]
fn private_port_without_a_key_names_the_command() {
    let mut world = world();
    world.instances[0].ports[0].private = Some("local".into());
    expect![[r#"
        web aaaa1111 at web-01: routed on web-01
          ✓ source   the agent is watching the Docker daemon
          ✓ check    HttpGet http://10.0.0.1:8300/ passed 7 times in a row, 2 min ago in 3 ms: status 200
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✓ ports    service port 10080 routes to 10.0.0.1:8300, a private port
          ! tunnel   other hosts cannot reach it: its port is not published, and without a gossip key there is no tunnel → to enable tunnels, start all agents with the join line that this command prints: sidecar join-token
          ✓ route    10080 routes to 10.0.0.1:8300, 1 of 1 endpoint, mode http
          ✓ proxy    the built-in proxy listens on 192.168.168.168:10080
          ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111"#]]
.assert_eq(&explained("aaaa1111", &world));
}

#[test]
fn hash_of_a_session_cookie_has_a_warning() {
    for (sticky, has_warning) in [
        ("cookie:JSESSIONID", true),
        ("cookie:PHPSESSID", true),
        ("cookie:connect.sid", true),
        ("cookie:io", true),
        ("cookie:tenant", false),
        ("cookie:region", false),
        ("cookie", false),
    ] {
        let mut world = world();
        world.routes.routes[0].balancing = Some(read(json!({ "sticky": sticky })));
        let text = explained("aaaa1111", &world);
        assert_eq!(text.contains("→ use Sticky=cookie"), has_warning, "{text}");
    }
}

#[test]
fn live_hosts_that_ignore_the_balancing_are_named() {
    let mut world = world();
    for host in &mut world.hosts[1..] {
        host.kind = crate::schema::HostKind::GoSidecar;
    }
    assert!(!explained("web", &world).contains("no effect"));
    world.routes.routes[0].balancing = read(json!({ "closes": true }));
    assert!(explained("web", &world).contains("have no effect on db-01: Go Sidecar"));
}

#[test]
fn builtin_proxy_serves_tunneled_endpoint_beside_haproxy() {
    let mut world = world();
    world.overview.proxy.plane = "haproxy".into();
    world.local.haproxy = Some(drivers::haproxy::HaproxyStatus {
        trouble: Some("it does not start".into()),
        ..Default::default()
    });
    world.routes.excluded.clear();
    let route = &mut world.routes.routes[0];
    route.private = true;
    route.endpoints[0].via = Some("10.0.0.2:7946".into());
    expect![[r#"
        service port 10080 of web: routed on web-01
          ✓ route    10080 routes to web in mode http: 10.0.0.1:8300 through a tunnel to 10.0.0.2:7946 (aaaa1111 at web-01)
          ! claim    web bbbb1111 at web-01 is Unhealthy → sidecar explain bbbb1111
          ✓ proxy    the built-in proxy listens on 192.168.168.168:10080"#]]
.assert_eq(&explained("10080", &world));

    // Another host has an instance at the same address.
    let has = |world: &ExplainContext, text| explained("aaaa1111", world).contains(text);
    world.proxy.ports[0].endpoints[0].avoided = true;
    assert!(!has(&world, "last resort"));
    world.proxy.ports[0].endpoints[0].via = Some("10.0.0.2:7946".into());
    assert!(has(&world, "nc -vz 10.0.0.2 7946"));
    world.proxy.ports.clear();
    assert!(has(&world, "has not applied the route yet"));
}

#[test]
fn explains_routed_and_failing_instances_of_a_service() {
    expect![[r#"
        web aaaa1111 at web-01: routed on web-01
          ✓ source   the agent is watching the Docker daemon
          ✓ check    HttpGet http://10.0.0.1:8300/ passed 7 times in a row, 2 min ago in 3 ms: status 200
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✓ ports    service port 10080 routes to 10.0.0.1:8300
          ✓ route    10080 routes to 10.0.0.1:8300, 1 of 1 endpoint, mode http
          ✓ proxy    the built-in proxy listens on 192.168.168.168:10080
          ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111
        web bbbb1111 at web-01: not routed on web-01
          ✓ source   the agent is watching the Docker daemon
          ✗ check    HttpGet http://10.0.0.1:8301/a b failed 7 times in a row, 2 min ago after 3 ms: status 503
          ✗ record   its status is Unhealthy, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✓ ports    service port 10080 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("web", &world()));
}

#[test]
fn port_owned_by_another_service_is_explained() {
    expect![[r#"
            shop cccc1111 at web-01: not routed on web-01
              ✓ source   the agent is watching the Docker daemon
              ✓ check    AlwaysSuccessful passed 7 times in a row, 2 min ago in 3 ms: always
              ✓ record   its status is Alive, updated 60 s ago
              ✓ host     web-01 at 10.0.0.1 is alive
              ✓ ports    service port 10080 routes to 10.0.0.1:8300
              ✗ route    10080 does not route to it: the ServicePort belongs to web, which announced it first → sidecar explain 10080"#]]
.assert_eq(&explained("shop", &world()));
    expect![[r#"
        service port 10080 of web: routed on web-01
          ✓ route    10080 routes to web in mode http: 10.0.0.1:8300 (aaaa1111 at web-01)
          ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111
          ! claim    web bbbb1111 at web-01 is Unhealthy → sidecar explain bbbb1111
          ✓ proxy    the built-in proxy listens on 192.168.168.168:10080"#]]
.assert_eq(&explained("10080", &world()));
}

#[test]
fn instances_on_other_hosts_are_explained() {
    expect![[r#"
        orders-db dddd1111 at db-01: not routed on web-01
          ✗ check    db-01 reports it as unhealthy → for details, run on db-01: sidecar explain dddd1111
          ✗ record   its status is Unhealthy, updated 60 s ago
          ✓ host     db-01 at 10.0.0.2 is alive
          ✓ ports    service port 10432 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("orders-db", &world()));
    expect![[r#"
        queue ffff2222 at db-01: not routed on web-01
          ✓ check    its health check runs on db-01
          ✗ record   its status is Draining, updated 60 s ago: it was drained by a command → on db-01: sidecar undrain ffff2222
          ✓ host     db-01 at 10.0.0.2 is alive
          ✓ ports    service port 10030 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("queue", &world()));
    expect![[r#"
        mail ffff1111 at dead-01: not routed on web-01
          ✗ record   its status is Gone, updated 60 s ago: its host is dead
          ✗ host     dead-01 at 10.0.0.3 is dead, last heard 10 min ago: its machine or agent has stopped, or it is unreachable → start the machine and its agent; if it is gone for good, run `sidecar members --forget dead-01`"#]]
.assert_eq(&explained("mail", &world()));
}

#[test]
fn instance_of_a_dead_host_is_explained_beside_healthy_ones() {
    let mut world = world();
    world.hosts[2].last_heard = None;
    world.instances.push(Instance {
        down: true,
        ..instance("ffff3333", "web", "dead-01", "Tombstone", 10080)
    });
    let text = explained("web", &world);
    for part in [
        "web aaaa1111",
        "it is down: its host is dead",
        "its last contact is unknown",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn instance_without_a_service_port_is_explained() {
    expect![[r#"
        cron eeee1111 at web-01: not routed on web-01
          ✓ source   the agent is watching the Docker daemon
          ✓ check    Tcp 10.0.0.1:8300 passed 7 times in a row, 2 min ago in 3 ms: connected
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✗ ports    it has no service port → recreate its container with the label ServicePort_<container port>=<service port>"#]]
.assert_eq(&explained("eeee", &world()));
}

#[test]
fn advice_for_a_missing_service_port_fits_the_instance() {
    let fix = |world: &ExplainContext| {
        explain("cron", world).parts[0]
            .steps
            .last()
            .unwrap()
            .fix
            .clone()
    };
    let mut world = world();
    world.static_ids.insert("eeee1111".to_owned());
    let entry = r#"add "ServicePort" to port 8300 of its entry in the static file"#;
    assert_eq!(fix(&world).unwrap(), entry);
    let label = Problem::warning("docker", "a label is wrong").with_subject("cron-1 (eeee1111)");
    world.local.problems = vec![label.with_remedy("add ServicePort_80")];
    let steps = explain("cron", &world).parts.remove(0).steps;
    let failed = steps
        .iter()
        .filter(|step| step.state == FindingStatus::Failed);
    assert_eq!(
        Vec::from_iter(failed.map(|step| &*step.what)),
        ["a label is wrong"]
    );
}

#[test]
fn flapping_instance_is_routed_only_as_the_last_one() {
    let mut world = world();
    for id in ["aaaa1111", "bbbb1111"] {
        let mut flapping = check("Tcp", "10.0.0.1:8300", true, "connected");
        flapping["status"] = "Unhealthy".into();
        flapping["damped"] = json!({ "rule": "", "until": "2026-02-03T12:01:00Z" });
        world.local.checks.insert(id.to_owned(), read(flapping));
        let problem = Problem::warning("check", "it is unhealthy").with_subject(id);
        world.local.problems.push(problem);
    }
    let (last, other) = (explained("aaaa1111", &world), explained("bbbb1111", &world));
    assert!(
        last.contains(": routed") && last.contains("it still serves"),
        "{last}"
    );
    assert!(
        other.contains(": not routed") && other.contains("held back until"),
        "{other}"
    );
    for text in [last, other] {
        assert!(
            !text.contains("is unhealthy") && !text.contains("fails"),
            "{text}"
        );
    }
}

#[test]
fn unknown_names_and_ports_are_explained() {
    expect![[r#"
        "order-db": not routed on web-01
          ✗ record   no host in the cluster announces it: did you mean orders-db? → sidecar explain orders-db"#]]
.assert_eq(&explained("order-db", &world()));
    expect![[r#"
            "cart": not routed on web-01
              ! remark   cart (99aa): it has no port
              ✗ record   no host in the cluster announces it: no service has exactly this name"#]]
    .assert_eq(&explained("cart", &world()));
    expect![[r#"
        service port 8300: not routed on web-01
          ! port     8300 is the real port of web aaaa1111 at web-01: its service port is 10080
          ✗ route    8300 has no route: no instance in the cluster has this service port → to list the service ports in use: sidecar services"#]]
.assert_eq(&explained("8300", &world()));
    expect![[r#"
        service port 10432: not routed on web-01
          ! claim    orders-db dddd1111 at db-01 is Unhealthy → sidecar explain dddd1111
          ✗ route    10432 has no route: no instance with this service port is Alive"#]]
    .assert_eq(&explained("10432", &world()));
}

#[test]
fn unannounced_containers_are_explained() {
    let mut world = world();
    let diagnosis = |id: &str, name: &str, cause: Option<&str>| ContainerDiagnosis {
        name: name.to_owned(),
        id: id.to_owned(),
        service: "cron-jobs".to_owned(),
        is_one_off: false,
        absence: cause.map(|cause| {
            let what = format!("container {name} ({id}) is not announced");
            let absence = Problem::failed("docker", what).with_cause(cause);
            absence.with_command(format!("docker start {name}"))
        }),
    };
    let exited = "it is not running: Exited (1) 3 minutes ago";
    world.containers = vec![
        diagnosis("1111", "jobs-1", Some(exited)),
        diagnosis("2222", "jobs-2", None),
        diagnosis("3333", "other", Some("it is paused")),
    ];
    world.containers[2].service = "other".to_owned();
    expect![[r#"
            "cron-jobs": not routed on web-01
              ✗ source   container jobs-1 (1111) is not announced: it is not running: Exited (1) 3 minutes ago → docker start jobs-1
              ! source   container jobs-2 (2222) is running with the service name cron-jobs: the agent ignores it, or has not discovered it yet → sidecar doctor
              ✗ record   no host in the cluster announces it: no service has exactly this name"#]]
.assert_eq(&explained("cron-jobs", &world));
    expect![[r#"
        "jobs-1": not routed on web-01
          ✗ source   container jobs-1 (1111) is not announced: it is not running: Exited (1) 3 minutes ago → docker start jobs-1
          ✗ record   no host in the cluster announces it: no service has exactly this name"#]]
.assert_eq(&explained("jobs-1", &world));
    // An instance with a tombstone.
    world.instances[0].status = "Tombstone".into();
    world.containers[0].id = "aaaa1111".to_owned();
    expect![[r#"
        web aaaa1111 at web-01: not routed on web-01
          ✗ source   container jobs-1 (1111) is not announced: it is not running: Exited (1) 3 minutes ago → docker start jobs-1
          ✗ record   its status is Gone, updated 60 s ago: it was stopped or removed; it stays listed for 3 h
          ✓ host     web-01 at 10.0.0.1 is alive"#]]
.assert_eq(&explained("aaaa1111", &world));
}

#[test]
fn problems_of_the_data_plane_are_explained() {
    let mut busy = world();
    busy.proxy.ports[0].listening = false;
    busy.proxy.ports[0].trouble = Some("Address in use (os error 98)".to_owned());
    expect![[r#"
            service port 10080 of web: not routed on web-01
              ✓ route    10080 routes to web in mode http: 10.0.0.1:8300 (aaaa1111 at web-01)
              ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111
              ! claim    web bbbb1111 at web-01 is Unhealthy → sidecar explain bbbb1111
              ✗ proxy    the built-in proxy does not listen on 192.168.168.168:10080: Address in use (os error 98) → sidecar doctor"#]]
.assert_eq(&explained("10080", &busy));
    let mut far = world();
    far.proxy.ports[0].endpoints[0].avoided = true;
    far.proxy.ports[0].endpoints[0].connect_failures = 3;
    let explanation = explain("aaaa1111", &far);
    let avoided = explanation.parts[0].steps.last().unwrap();
    assert_eq!(avoided.state, FindingStatus::Warning);
    assert!(explanation.routed);
    let mut young = world();
    young.overview.status.ready = false;
    young.overview.status.awaited = vec!["join".to_owned()];
    young.routes.routes.clear();
    let explanation = explain("aaaa1111", &young);
    let cause = explanation.parts[0].steps.last().unwrap().cause.as_deref();
    assert_eq!(cause, Some("the agent has just started and waits for join"));
}

#[test]
fn haproxy_conflict_with_a_container_port_is_explained() {
    let mut world = world();
    world.overview.proxy.plane = "haproxy".into();
    let trouble = "cannot bind socket for [192.168.168.168:10080]";
    world.local.haproxy = read(json!({ "state": "failed", "trouble": trouble }));
    expect![[r#"
        service port 10080 of web: routed on web-01
          ✓ route    10080 routes to web in mode http: 10.0.0.1:8300 (aaaa1111 at web-01)
          ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111
          ! claim    web bbbb1111 at web-01 is Unhealthy → sidecar explain bbbb1111
          ✓ proxy    the built-in proxy listens on 192.168.168.168:10080
          ! haproxy  HAProxy failed, possibly because the built-in proxy uses port 10080: cannot bind socket for [192.168.168.168:10080] → if your HAProxy template binds port 10080, remove that bind line"#]]
.assert_eq(&explained("10080", &world));
}

#[test]
fn problems_of_the_register_replace_plain_causes() {
    let mut world = world();
    let problem = |part, subject: &str, what: &str| {
        let problem = Problem::failed(part, what).with_subject(subject);
        problem
            .with_cause("status 503")
            .with_remedy("repair it")
            .with_command("true")
    };
    world.local.sources.get_mut("docker").unwrap().trouble = Some("denied".to_owned());
    world.local.cluster = read(json!({
        "unreachable_peers": [{ "peer": "db-01", "address": "10.0.0.2:7946", "reason": "timed out" }],
        "unreachable_instances": [{ "id": "aaaa1111", "service": "web", "endpoint": "10.0.0.1:8300",
            "peer": "db-01", "reason": "refused" }],
    }));
    world.proxy.ports[0].listening = false;
    expect![[r#"
        web aaaa1111 at web-01: not routed on web-01
          ! source   the agent is watching the Docker daemon: denied → sidecar doctor
          ✓ check    HttpGet http://10.0.0.1:8300/ passed 7 times in a row, 2 min ago in 3 ms: status 200
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ! network  web-01 cannot connect to db-01 at 10.0.0.2:7946: timed out → sidecar doctor
          ✓ ports    service port 10080 routes to 10.0.0.1:8300
          ! ports    db-01 cannot connect to 10.0.0.1:8300: refused → sidecar doctor
          ✓ route    10080 routes to 10.0.0.1:8300, 1 of 1 endpoint, mode http
          ✗ proxy    the built-in proxy does not listen on 192.168.168.168:10080: the port is not open yet, so try again in a few seconds → sidecar doctor
          ! excluded shop cccc1111 at web-01 is excluded: the ServicePort belongs to web, which announced it first → sidecar explain cccc1111
        web bbbb1111 at web-01: not routed on web-01
          ! source   the agent is watching the Docker daemon: denied → sidecar doctor
          ✗ check    HttpGet http://10.0.0.1:8301/a b failed 7 times in a row, 2 min ago after 3 ms: status 503
          ✗ record   its status is Unhealthy, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ! network  web-01 cannot connect to db-01 at 10.0.0.2:7946: timed out → sidecar doctor
          ✓ ports    service port 10080 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("web", &world));
    world.local.problems = vec![
        problem("docker", "", "the engine is closed"),
        problem("docker", "web-1 (aaaa1111)", "a label is wrong"),
        problem(
            "docker",
            "web-shop (9999)",
            "a label of another container is wrong",
        ),
        problem("check", "bbbb1111", "the check fails"),
        problem("network", "db-01", "db-01 is cut off"),
        problem("services", "aaaa1111", "peers cannot connect"),
        problem("services", "10080", "the port is in use"),
        problem("route", "cccc1111", "the port has an owner"),
        problem("seeds", "web", "the seed does not answer"),
    ];
    expect![[r#"
        web aaaa1111 at web-01: not routed on web-01
          ! source   the engine is closed: status 503 → repair it: true
          ! remark   a label is wrong: status 503 → repair it: true
          ✓ check    HttpGet http://10.0.0.1:8300/ passed 7 times in a row, 2 min ago in 3 ms: status 200
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ! network  db-01 is cut off: status 503 → repair it: true
          ✓ ports    service port 10080 routes to 10.0.0.1:8300
          ! ports    peers cannot connect: status 503 → repair it: true
          ✓ route    10080 routes to 10.0.0.1:8300, 1 of 1 endpoint, mode http
          ✗ proxy    the port is in use: status 503 → repair it: true
          ! excluded the port has an owner: status 503 → repair it: true
        web bbbb1111 at web-01: not routed on web-01
          ! source   the engine is closed: status 503 → repair it: true
          ✗ check    the check fails: status 503 → repair it: true
          ✗ record   its status is Unhealthy, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ! network  db-01 is cut off: status 503 → repair it: true
          ✓ ports    service port 10080 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("web", &world));
    let excluded = explain("shop", &world).parts.remove(0).steps.pop().unwrap();
    assert_eq!(excluded, world.local.problems[7].clone().into());
    // The listener state decides, whatever the problem registry says.
    world.proxy.ports[0].listening = true;
    assert!(explain("web", &world).routed);
}

#[test]
fn misspelt_name_label_comes_first() {
    let mut world = world();
    let typo = Problem::warning("docker", "container shop-1 has the label ServiceNam=basket");
    let typo = typo
        .with_subject("shop-1 (7777)")
        .with_command("docker run -l ServiceName=basket shop");
    world.local.problems = vec![typo];
    expect![[r#"
        "basket": not routed on web-01
          ! remark   container shop-1 has the label ServiceNam=basket → docker run -l ServiceName=basket shop
          ✗ record   no host in the cluster announces it: no service has exactly this name"#]]
.assert_eq(&explained("basket", &world));
}

#[test]
fn connected_envoy_routes_the_port() {
    let mut world = world();
    world.overview.proxy.plane = "envoy".into();
    world.proxy.ports.clear();
    world.local.envoy = read(json!({ "streams": [] }));
    assert!(!explain("10080", &world).routed);
    world.local.envoy = read(json!({ "streams": [{ "node": "web-01", "protocol": "delta" }] }));
    assert!(explain("10080", &world).routed);
}

#[test]
fn host_without_a_data_plane_is_explained() {
    let mut world = world();
    world.overview.proxy = read(json!({ "plane": "none", "bind_ip": null }));
    world.routes.excluded.clear();
    let explanation = explain("aaaa1111", &world);
    let last = explanation.parts[0].steps.last().unwrap();
    assert_eq!(last.what, "this host has no data plane");
    assert!(explanation.routed);
}

#[test]
fn json_contains_every_step() {
    let explanation = serde_json::to_value(explain("bbbb1111", &world())).unwrap();
    assert_eq!(explanation["routed"], false);
    let steps = explanation["parts"][0]["steps"].as_array().unwrap();
    let names = Vec::from_iter(steps.iter().map(|step| step["step"].as_str().unwrap()));
    assert_eq!(names, ["source", "check", "record", "host", "ports"]);
    let failed: Vec<_> = steps
        .iter()
        .filter(|step| step["state"] == "failed")
        .collect();
    assert_eq!(failed[0]["step"], "check");
    assert_eq!(failed[0]["cause"], "status 503");
}

#[test]
fn pods_are_explained_in_kubernetes_terms() {
    let id = |number: u8| format!("83b312a9-0dc7-4255-acdc-{number:012}");
    let mut world = world();
    let kubernetes = json!({ "state": "following", "trouble": null, "instances": 2 });
    world.local.sources = read(json!({ "kubernetes_api": kubernetes }));
    let mut closed = instance(&id(2), "mail", "web-01", "Alive", 0);
    closed.ports.clear();
    world.instances = vec![
        instance(&id(1), "shop", "web-01", "Unhealthy", 10080),
        closed,
        instance(&id(3), "old", "web-01", "Tombstone", 10080),
        instance(&id(4), "far", "node-x", "Alive", 10081),
    ];
    world.local.remarks = read(
        json!([{ "source": "kubernetes_api", "subject": "default/shop-0",
        "remarks": ["Service default/web with the label ServiceName=shop does not select the pod"] }]),
    );
    let reason = "Kubernetes reports that the pod is not ready";
    let check = read(check("Kubernetes", "", false, reason));
    world.local.checks.insert(id(1), check);
    expect![[r#"
        shop 83b312a9-0dc7-4255-acdc-000000000001 at web-01: not routed on web-01
          ✓ source   the agent is watching the Kubernetes API
          ! remark   default/shop-0: Service default/web with the label ServiceName=shop does not select the pod
          ✗ check    Kubernetes failed 7 times in a row, 2 min ago after 3 ms: Kubernetes reports that the pod is not ready
          ✗ record   its status is Unhealthy, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✓ ports    service port 10080 routes to 10.0.0.1:8300"#]]
.assert_eq(&explained("shop", &world));
    expect![[r#"
        mail 83b312a9-0dc7-4255-acdc-000000000002 at web-01: not routed on web-01
          ✓ source   the agent is watching the Kubernetes API
          ✓ record   its status is Alive, updated 60 s ago
          ✓ host     web-01 at 10.0.0.1 is alive
          ✗ ports    it has no service port → kubectl get services --all-namespaces --selector ServiceName=mail"#]]
.assert_eq(&explained("mail", &world));
    expect![[r#"
        old 83b312a9-0dc7-4255-acdc-000000000003 at web-01: not routed on web-01
          ✗ source   the agent no longer finds this instance: its pod has terminated → kubectl get pods --all-namespaces --selector ServiceName=old
          ✗ record   its status is Gone, updated 60 s ago: it was stopped or removed; it stays listed for 3 h
          ✓ host     web-01 at 10.0.0.1 is alive"#]]
.assert_eq(&explained("old", &world));
    expect![[r#"
            far 83b312a9-0dc7-4255-acdc-000000000004 at node-x: not routed on web-01
              ✓ record   its status is Alive, updated 60 s ago
              ✓ host     node-x is not a member of the cluster; another host announces its pods
              ✓ ports    service port 10081 routes to 10.0.0.1:8300
              ✗ route    10081 does not route to it: the instance has just changed, and the agent has not routed it yet → sidecar explain 10081"#]]
.assert_eq(&explained("far", &world));
    expect![[r#"
            "cart": not routed on web-01
              ✗ record   no host in the cluster announces it: no service has a similar name → check that the container runs and has the labels of a service: kubectl get pods --all-namespaces --label-columns ServiceName"#]]
.assert_eq(&explained("cart", &world));
    expect![[r#"
        service port 10099: not routed on web-01
          ✗ route    10099 has no route: no instance in the cluster has this service port → to list the service ports in use: sidecar services"#]]
.assert_eq(&explained("10099", &world));
    let document = serde_json::to_string(&explain("shop", &world)).unwrap();
    assert!(!document.contains("docker"), "{document}");
}
