use expect_test::expect;
use serde_json::{Value, json};

use super::*;
use crate::api_client::scripted::{self, ResponseScript};

/// A cluster with this number of projects, whose host `db-01` is dead.
fn script(projects: usize) -> ResponseScript {
    let (mut services, mut instances) = (Vec::new(), Vec::new());
    for number in 0..projects {
        let project = format!("shop{number}");
        for (name, condition, port, hosts) in [
            ("api", "up", 80, &["web-01", "web-02"][..]),
            ("cache", "down", 6379, &[]),
            ("db", "down", 5432, &["db-01"]),
            ("old", "idle", 80, &[]),
            ("web", "degraded", 80, &["web-01", "web-02"]),
        ] {
            let counts = match name {
                "api" => json!({"alive": 2}),
                "web" => json!({"alive": 1, "unhealthy": 1}),
                "db" => json!({"tombstone": 1, "down": 1}),
                _ => json!({"tombstone": 1}),
            };
            let dead_hosts = if name == "db" { hosts } else { &[] };
            let name = format!("{project}/{name}");
            services.push(json!({"name": name, "project": project, "condition": condition, "instances": counts,
                "named_ports": [port], "mode": "tcp", "dead_hosts": dead_hosts}));
            for host in hosts {
                let is_sick = condition == "degraded" && *host == "web-02";
                instances.push(
                    json!({"id": "a", "name": name, "hostname": host, "project": {"name": project},
                    "status": if is_sick { "Unhealthy" } else { "Alive" }}),
                );
            }
        }
    }
    let overview = r#"{"hostname":"web-01","cluster_name":"lab","agent_version":"0.5.0","ready":true,"encrypted":true,
        "started":"2026-02-03T09:00:00Z","now":"2026-02-03T12:00:00Z","proxy":{"plane":"builtin"},
        "hosts":{"alive":2,"suspect":0,"dead":1}}"#;
    let hosts = r#"{"hosts":[{"name":"db-01","state":"dead","last_heard":"2026-02-03T11:50:00Z"},
        {"name":"web-01","own":true,"state":"alive","address":"10.0.0.1:7946"}]}"#;
    let traffic = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,"hosts":[],
        "services":[{"name":"shop0/api","total":5},{"name":"forgotten","failing":true,"down":true}]}"#;
    let failure = json!({"failure": format!("status 503\u{1b}: {}", "busy ".repeat(60))});
    ResponseScript::default()
        .with_v2_response("overview", overview)
        .with_v2_response("hosts", hosts)
        .with_v2_response("traffic", traffic)
        .with_v2_response("problems", "{}")
        .with_v2_response("local", "{}")
        .with_v2_response("instances/web-02/a", &failure.to_string())
        .with_v2_response("services", &json!({"services": services}).to_string())
        .with_v2_response("instances", &json!({"instances": instances}).to_string())
}

async fn printed(script: ResponseScript, json: bool) -> String {
    let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
    let connection = scripted::connection_flags_for(&agent);
    let mut output = Output::in_memory();
    output.width = 80;
    let outcome = run(&Options { connection, json }, &mut output).await;
    assert_eq!(outcome, Ok(CommandExitCode::Ok));
    output
        .buffered_text()
        .replace(&agent.endpoint.to_string(), "AGENT")
}

#[tokio::test]
async fn causes_come_before_their_effects() {
    expect![[r#"
        host      web-01 at 10.0.0.1:7946
        agent     version 0.5.0, started 3 h ago, data plane builtin
        cluster   lab: 2 hosts alive, 1 dead; encrypted
        services  1 up, 1 degraded, 3 down
        page      http://AGENT/ui/

        shop0     db on db-01
        shop0     cache on no host
        shop0     api, web on web-01, web-02

        ✗ host db-01 is dead: last heard 10 min ago
        ✗ forgotten is down: it has callers, but no instance
        ✗ shop0/cache is down: it was stopped or removed, and still has callers
        ✗ shop0/db is down: host db-01 is dead
        ! shop0/web is degraded: 1 unhealthy, status 503\u{1b}: busy busy busy busy busy
          busy busy busy busy busy busy busy busy busy busy busy busy busy busy busy
          busy busy busy busy busy busy busy busy busy busy busy busy busy busy busy
          busy busy busy busy busy busy busy busy busy busy busy busy busy busy busy …
        → `sidecar members` (for the first problem)
        HTTP errors of api (shop0) are not measured; to measure them, set `http: true`
          in sidecar.yaml, or add `--http api` to your deploy on each of its hosts
    "#]]
    .assert_eq(&printed(script(1), false).await);
}

#[tokio::test]
async fn problem_of_another_member_names_its_host() {
    let problem = Problem::warning("check", "api has crashed").with_cause("exited with code 1");
    let problems = json!({"problems": [{"hosts": ["web-02"], "problem": problem}]});
    let script = script(0)
        .with_v2_response("hosts", r#"{"hosts":[]}"#)
        .with_v2_response("traffic", "");
    let text = printed(
        script.with_v2_response("problems", &problems.to_string()),
        false,
    )
    .await;
    let expected =
        "! on web-02, api has crashed: exited with code 1\n→ `sidecar doctor` on web-02\n";
    assert!(text.contains(expected), "{text}");
}

#[tokio::test]
async fn routed_instance_that_keeps_failing_more_than_the_others_is_listed_once() {
    let line = "shop0/api: instance a on web-02 fails more calls than the others";
    let of_proxy = json!([{"hosts": ["web-02"], "problem": Problem::warning("calls", line)}]);
    for (id, errors_of_other, latest_errors, reported, expected) in [
        ("a", 10, 1, json!([]), 1),
        ("a", 10, 1, of_proxy, 1),
        // With so many errors, the service is failing too.
        ("a", 10, 5, json!([]), 1),
        ("a", 40, 1, json!([]), 0),
        ("replaced", 10, 1, json!([]), 0),
        // One burst, recent or not.
        ("a", 10, 6, json!([]), 0),
        ("a", 10, 0, json!([]), 0),
    ] {
        let traffic = |errors: u64| {
            let instances = json!([
                {"host": "web-01", "id": "a", "total": 1000, "errors": errors_of_other},
                {"host": "web-02", "id": id, "total": 100, "errors": errors, "error_share": 0.06, "failing": true},
            ]);
            json!({"at": "2026-02-03T12:00:00Z", "window_seconds": 60, "refresh_ms": 2000,
                "curve_step_seconds": 20, "hosts": [], "services": [{"name": "shop0/api", "failing": latest_errors == 5, "instances": instances}]})
        };
        let script = script(1)
            .with_v2_response("traffic", &traffic(6).to_string())
            .with_v2_response("traffic?window=10s", &traffic(latest_errors).to_string())
            .with_v2_response("problems", &json!({"problems": reported}).to_string());
        let text = printed(script, true).await;
        assert_eq!(text.matches("fails more").count(), expected, "{text}");
        assert_eq!(text.matches(line).count(), expected, "{text}");
    }
}

#[tokio::test]
async fn docker_outage_comes_before_other_failures() {
    let problem = Problem::failed("docker", "Docker is unreachable");
    let problems = json!({"problems": [{"hosts": ["web-02"], "problem": problem}]});
    let text = printed(
        script(1).with_v2_response("problems", &problems.to_string()),
        false,
    )
    .await;
    let first = text.lines().find(|line| line.starts_with('✗'));
    assert_eq!(first, Some("✗ on web-02, Docker is unreachable"), "{text}");
    assert!(text.contains("→ `sidecar doctor` on web-02"), "{text}");
}

#[tokio::test]
async fn any_cluster_fits_on_one_screen_and_json_omits_nothing() {
    for projects in [0, 2, 3, 5, 40] {
        let text = printed(script(projects), false).await;
        assert!(text.lines().count() <= 22, "{text}");
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert!(text.contains("host db-01 is dead"), "{text}");
        let document: Value = serde_json::from_str(&printed(script(projects), true).await).unwrap();
        assert_eq!(document["projects"].as_object().unwrap().len(), projects);
        assert_eq!(
            document["problems"].as_array().unwrap().len(),
            2 + 3 * projects
        );
    }
}
