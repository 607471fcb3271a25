//! The documents below `/api/v2`.

use std::{io::Read as _, net::SocketAddr, time::Duration};

use axum::{http::StatusCode, response::Response};
use memberlist::{NodeState, Versions};

use super::*;
use cluster::metadata;
use health::{CheckEvidence, CheckStatus};
use routes::{Endpoint, Route};

pub(super) fn own(service: &str) -> CheckStatus {
    CheckStatus {
        service: service.to_owned(),
        kind: "HttpGet".into(),
        args: "http://:1/".to_owned(),
        notices: Vec::new(),
        interval_ms: 3000,
        timeout_ms: 2999,
        rise: 1,
        fall: 1,
        status: Status::Alive,
        in_a_row: 1,
        last: Some(CheckEvidence {
            healthy: true,
            at: "2026-02-03T09:16:02Z".to_owned(),
            ended: tokio::time::Instant::now(),
            took: Duration::from_millis(20),
            summary: "status 200".to_owned(),
            output: String::new(),
        }),
        damped: None,
    }
}

pub(super) fn member(name: &str, last: u8, state: NodeState, meta: &str) -> Member {
    Member {
        name: name.into(),
        addr: SocketAddr::from(([10, 0, 0, last], 7946)),
        meta: meta.as_bytes().to_vec().into(),
        incarnation: 1,
        state,
        versions: Versions::OURS,
    }
}

fn at(second: u64) -> Now {
    let wall: Timestamp = "2026-02-03T09:15:00Z".parse().unwrap();
    Now {
        wall: wall.plus(Duration::from_secs(second)),
        monotonic: Instant::now(),
    }
}

/// Instances of `web` on hosts that are alive, dead, left, and never members.
pub(super) fn cluster() -> State {
    let mut state = State::new("web-01", "lab");
    for name in ["web-01", "web-02", "web-03", "web-04"] {
        state.member_up(name, Upkeep::Membership, at(0));
    }
    for (host, status) in [
        ("web-01", Status::Alive),
        ("web-02", Status::Unhealthy),
        ("web-03", Status::Alive),
        ("web-04", Status::Tombstone),
        ("partner", Status::Alive),
    ] {
        let record = instance(host, "0f", status, 1);
        state.apply(record, Author::Peer, at(2)).unwrap();
    }
    state.member_down("web-03", at(3));
    state.member_down("web-04", at(3));
    state
}

async fn get(handler: &RequestHandler, path: &str) -> Response {
    handler.handle(&head("GET", path, &[])).await
}

async fn json(handler: &RequestHandler, path: &str) -> Value {
    let answer = get(handler, path).await;
    assert_eq!(answer.status(), StatusCode::OK, "{path}");
    serde_json::from_str(&body_text(answer).await).unwrap()
}

async fn error(handler: &RequestHandler, path: &str) -> (u16, String) {
    let answer = get(handler, path).await;
    let status = answer.status().as_u16();
    let document: Value = serde_json::from_str(&body_text(answer).await).unwrap();
    assert_eq!(document["status"], "error", "{path}");
    (status, document["message"].as_str().unwrap().to_owned())
}

fn hosts_of(document: &Value) -> Vec<&str> {
    let instances = document["instances"].as_array().unwrap();
    let hosts = instances.iter().map(|it| it["hostname"].as_str().unwrap());
    hosts.collect()
}

#[tokio::test]
async fn services_are_summarized_and_one_lists_its_instances() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    let services = json(&handler, "/api/v2/services").await;
    let web = &services["services"][0];
    assert_eq!(web["name"], "web");
    assert_eq!(web["instances"]["alive"], 2);
    assert_eq!(web["instances"]["unhealthy"], 1);
    assert_eq!(web["instances"]["tombstone"], 2);
    assert_eq!(web["hosts"], 3);
    assert_eq!(web["service_ports"], serde_json::json!([8080]));
    assert_eq!(web["mode"], "http");
    let one = json(&handler, "/api/v2/services/web").await;
    assert_eq!(one["version"], services["version"]);
    assert_eq!(
        hosts_of(&one),
        ["partner", "web-01", "web-02", "web-03", "web-04"]
    );
    let instance = &one["instances"][1];
    assert_eq!(instance["version"], "1.2");
    assert_eq!(instance["weight"], 100);
    assert_eq!(instance["ports"][0]["service_port"], 8080);
    let (status, text) = error(&handler, "/api/v2/services/we%22b").await;
    assert_eq!(
        (status, text.as_str()),
        (404, "no instances of we\"b found")
    );
}

#[tokio::test]
async fn instances_are_filtered_and_unknown_filters_rejected() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    for (query, hosts) in [
        ("", &["partner", "web-01", "web-02", "web-03", "web-04"][..]),
        ("?status=alive", &["partner", "web-01"]),
        ("?status=Tombstone&host=web-03", &["web-03"]),
        ("?service=web&host=web-02", &["web-02"]),
        ("?service=web%2f2", &[]),
        (
            "?service=",
            &["partner", "web-01", "web-02", "web-03", "web-04"],
        ),
    ] {
        let document = json(&handler, &format!("/api/v2/instances{query}")).await;
        assert_eq!(hosts_of(&document), hosts, "{query}");
    }
    for (path, text) in [
        (
            "instances?host=a&hots=b",
            "unknown parameter \"hots\": expected service, host, status",
        ),
        (
            "instances?status=well",
            "status=\"well\" is invalid: expected Alive, Tombstone",
        ),
        ("services?name=web", "unknown parameter \"name\""),
        ("changes?since=yesterday", "since=\"yesterday\" is invalid"),
        (
            "events?topics=changes,weather",
            "topics=\"weather\" is invalid",
        ),
    ] {
        let (status, found) = error(&handler, &format!("/api/v2/{path}")).await;
        assert_eq!(status, 400, "{path}");
        assert!(found.starts_with(text), "{path}: {found}");
    }
}

#[tokio::test(start_paused = true)]
async fn explanations_are_limited_and_closed_to_other_origins() {
    let (handler, _agent) = handler(cluster().snapshot().clone());
    let path = "/api/v2/explain/wbe";
    let document = json(&handler, path).await;
    assert_eq!(document["routed"], false);
    assert_eq!(
        document["parts"][0]["steps"][0]["command"],
        "sidecar explain web"
    );
    let response = handler.handle(&head("GET", path, &[])).await;
    assert!(
        !response
            .headers()
            .contains_key("access-control-allow-origin")
    );
    let foreign = head("GET", path, &[("host", "other.example")]);
    assert_eq!(handler.handle(&foreign).await.status(), 421);
    let _busy = handler.explanations.try_acquire_many(2).unwrap();
    assert_eq!(error(&handler, path).await.0, 503);
}

#[tokio::test]
async fn an_instance_includes_its_check_and_routes() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    agent
        .checks_tx
        .send_modify(|all| drop(all.by_instance.insert("0f".into(), own("web"))));
    let mut routes = Routes::default();
    let endpoint = Endpoint {
        hostname: "web-01".into(),
        id: "0f".into(),
        address: "10.0.0.1:32768".parse().unwrap(),
        weight: 100,
        tunnel: None,
    };
    let route = Route {
        service: "web".into(),
        mode: catalog::ProxyMode::Http,
        endpoints: vec![endpoint],
        ..Route::default()
    };
    routes.by_port.insert(8080, Arc::new(route));
    agent.route(routes);
    let here = json(&handler, "/api/v2/instances/web-01/0f").await;
    assert_eq!(here["check"]["last"]["summary"], "status 200");
    assert_eq!(here["check_at_host"], true);
    assert_eq!(here["routes"][0]["routed"], true);
    assert_eq!(here["routes"][0]["reason"], Value::Null);
    let elsewhere = json(&handler, "/api/v2/instances/web-02/0f").await;
    assert_eq!(elsewhere["check"], Value::Null);
    assert_eq!(elsewhere["check_at_host"], false);
    assert_eq!(elsewhere["routes"][0]["reason"], "not-alive");
    let pending = json(&handler, "/api/v2/instances/partner/0f").await;
    assert_eq!(pending["routes"][0]["reason"], "pending");
    let (status, text) = error(&handler, "/api/v2/instances/web-09/0f").await;
    assert_eq!(status, 404);
    assert_eq!(text, "there is no instance 0f on host web-09");
}

#[tokio::test]
async fn host_states_follow_from_gossip_and_records() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let ours = metadata::write("lab", &catalog::Locality::default()).unwrap();
    let everybody = vec![
        member("serf", 9, NodeState::Alive, "\u{1}"),
        member("web-01", 1, NodeState::Alive, &ours),
        member("web-02", 2, NodeState::Alive, "{}"),
        member("web-03", 3, NodeState::Alive, &ours),
    ];
    agent.members_tx.send_replace(Arc::new(everybody.clone()));
    json(&handler, "/api/v2/hosts").await;
    // web-03 is gone, and web-02 does not answer probes.
    let mut left: Vec<Member> = everybody[..3].to_vec();
    left[2].state = NodeState::Suspect;
    agent.members_tx.send_replace(Arc::new(left));
    let document = json(&handler, "/api/v2/hosts").await;
    let hosts: Vec<_> = document["hosts"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| {
            let text = |key: &str| it[key].as_str().unwrap_or("-").to_owned();
            (text("name"), text("state"), text("kind"), text("address"))
        })
        .collect();
    let expected = [
        ("partner", "alive", "foreign", "-"),
        ("serf", "alive", "foreign", "10.0.0.9:7946"),
        ("web-01", "alive", "sidecar", "10.0.0.1:7946"),
        ("web-02", "suspect", "go-sidecar", "10.0.0.2:7946"),
        ("web-03", "dead", "sidecar", "10.0.0.3:7946"),
        ("web-04", "left", "foreign", "-"),
    ];
    let expected = expected.map(|(a, b, c, d)| (a.into(), b.into(), c.into(), d.into()));
    assert_eq!(hosts, expected);
    assert_eq!(document["hosts"][2]["own"], true);
    assert_eq!(document["hosts"][4]["instances"]["tombstone"], 1);
    assert_eq!(document["hosts"][1]["last_updated"], Value::Null);
    let overview = json(&handler, "/api/v2/overview").await;
    let counts = serde_json::json!({"alive": 3, "suspect": 1, "dead": 1});
    assert_eq!(overview["hosts"], counts);
    assert_eq!(overview["services"], 1);
    assert_eq!(overview["encrypted"], true);
    assert_eq!(overview["proxy"]["bind_ip"], "192.168.168.168");
}

#[tokio::test]
async fn unchanged_documents_are_answered_with_304() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    for path in [
        "/api/v2/openapi.json",
        "/api/v2/services",
        "/api/v2/services/web",
        "/api/v2/instances",
        "/api/v2/instances?host=web-01",
        "/api/v2/hosts",
        "/api/v2/routes",
    ] {
        let answer = get(&handler, path).await;
        let tag = answer.headers()["etag"].to_str().unwrap().to_owned();
        assert!(tag.starts_with('"'), "{path}: {tag} is no strong tag");
        assert_eq!(answer.headers()["cache-control"], "no-cache", "{path}");
        for known in [&tag, "*", &format!("\"x\", W/{tag}")] {
            let request = head("GET", path, &[("if-none-match", known)]);
            let answer = handler.handle(&request).await;
            assert_eq!(answer.status(), StatusCode::NOT_MODIFIED, "{path}");
            assert_eq!(answer.headers()["etag"], *tag, "{path}");
            assert_eq!(body_text(answer).await, "", "{path}");
        }
        // A refresh: a new timestamp, and therefore a different document.
        agent.publish(|snapshot| {
            let mut state = cluster();
            let record = instance("web-01", "0f", Status::Alive, 9);
            state.apply(record, Author::Own, at(9)).unwrap();
            let version = snapshot.version;
            *snapshot = state.snapshot().clone();
            snapshot.version = version + 1;
        });
        let request = head("GET", path, &[("if-none-match", &tag)]);
        let status = handler.handle(&request).await.status();
        let is_of_records = !path.ends_with(".json") && !path.ends_with("routes");
        let expected = if is_of_records { 200 } else { 304 };
        // The document of hosts changed only with the first refresh.
        let is_same_again = path.ends_with("hosts");
        assert_eq!(status, if is_same_again { 304 } else { expected }, "{path}");
    }
}

#[tokio::test]
async fn large_documents_are_compressed_on_request() {
    let mut state = cluster();
    for number in 0..40 {
        let record = instance("web-01", &format!("{number:012x}"), Status::Alive, 1);
        state.apply(record, Author::Own, at(2)).unwrap();
    }
    let (handler, _agent) = handler(state.snapshot().clone());
    for path in ["/api/services.json", "/api/v2/instances"] {
        let plain = body_text(get(&handler, path).await).await;
        for accepted in ["gzip", "br, gzip;q=0.5", "GZIP"] {
            let request = head("GET", path, &[("accept-encoding", accepted)]);
            let answer = handler.handle(&request).await;
            assert_eq!(answer.headers()["content-encoding"], "gzip", "{path}");
            assert_eq!(answer.headers()["vary"], "Accept-Encoding", "{path}");
            let tag = answer.headers().get("etag").cloned();
            let bytes = axum::body::to_bytes(answer.into_body(), 1 << 20)
                .await
                .unwrap();
            let mut text = String::new();
            flate2::read::GzDecoder::new(&bytes[..])
                .read_to_string(&mut text)
                .unwrap();
            assert_eq!(text, plain, "{path}");
            if let Some(tag) = tag {
                assert!(tag.to_str().unwrap().ends_with("-gzip\""));
                let known = head("GET", path, &[("if-none-match", tag.to_str().unwrap())]);
                assert_eq!(handler.handle(&known).await.status(), 304);
            }
        }
        for accepted in ["identity", "gzip;q=0", "br"] {
            let request = head("GET", path, &[("accept-encoding", accepted)]);
            let answer = handler.handle(&request).await;
            assert!(!answer.headers().contains_key("content-encoding"));
            assert_eq!(body_text(answer).await, plain, "{path}");
        }
    }
}

#[tokio::test]
async fn read_endpoints_support_head() {
    let server = Server::start(cluster().snapshot().clone()).await;
    for path in [
        "openapi.json",
        "overview",
        "services",
        "services/web",
        "instances",
        "instances/web-01/0f",
        "hosts",
        "routes",
        "local",
        "proxy",
        "changes",
        "events",
    ] {
        let (head, body) = server.ask(&format!("HEAD /api/v2/{path}"), "").await;
        assert_eq!(head[0], "HTTP/1.1 200 OK", "{path}");
        assert_eq!(body, "", "{path}");
        let (head, body) = server.ask(&format!("PUT /api/v2/{path}"), "").await;
        assert_eq!(head[0], "HTTP/1.1 405 Method Not Allowed", "{path}");
        assert!(body.contains("does not support PUT"), "{path}: {body}");
    }
    let (head, body) = server.ask("GET /api/v2/nothing", "").await;
    assert_eq!(head[0], "HTTP/1.1 404 Not Found");
    assert!(body.contains("there is no /api/v2/nothing"), "{body}");
}

/// Waits until the journal has recorded this number of changes.
async fn written(handler: &RequestHandler, agent: &Agent, number: u64) {
    loop {
        let document = json(handler, "/api/v2/changes").await;
        if document["last"] == format!("{}-{number}", agent.journal.epoch()) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn changes_are_listed_from_the_requested_position() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let none = json(&handler, "/api/v2/changes").await;
    assert_eq!(none["first"], Value::Null);
    assert_eq!(none["complete"], true);
    for (number, status) in [
        (1, Status::Unknown),
        (2, Status::Alive),
        (3, Status::Draining),
    ] {
        agent.tell(instance("web-01", "0f", status, number), Status::Unknown);
        written(&handler, &agent, number.into()).await;
    }
    let id = |number: u64| format!("{}-{number}", agent.journal.epoch());
    let ids = |document: &Value| -> Vec<String> {
        let changes = document["changes"].as_array().unwrap();
        changes
            .iter()
            .map(|it| it["id"].as_str().unwrap().to_owned())
            .collect()
    };
    let all = json(&handler, "/api/v2/changes").await;
    assert_eq!(ids(&all), [id(1), id(2), id(3)]);
    assert_eq!(
        (&all["first"], &all["complete"]),
        (&id(1).into(), &true.into())
    );
    let change = &all["changes"][2];
    assert_eq!(change["instance"]["status"], "Draining");
    assert_eq!(change["derived"], false);
    assert!(change["latency_ms"].as_f64().unwrap() > 0.0);
    let rest = json(&handler, &format!("/api/v2/changes?since={}", id(2))).await;
    assert_eq!((ids(&rest), &rest["complete"]), (vec![id(3)], &true.into()));
    let nothing = json(&handler, &format!("/api/v2/changes?since={}", id(3))).await;
    assert_eq!(
        (ids(&nothing), &nothing["complete"]),
        (vec![], &true.into())
    );
    for unknown in ["abc-2", &id(4)] {
        let path = format!("/api/v2/changes?since={unknown}");
        let document = json(&handler, &path).await;
        assert_eq!(ids(&document).len(), 3, "{unknown}");
        assert_eq!(document["complete"], false, "{unknown}");
    }
}

#[tokio::test]
async fn a_derived_change_has_no_latency() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let change = cluster().member_down("web-02", at(9)).remove(0);
    agent.changes_tx.send(change).unwrap();
    written(&handler, &agent, 1).await;
    let change = json(&handler, "/api/v2/changes").await["changes"][0].clone();
    assert_eq!(change["derived"], true);
    assert_eq!(change["latency_ms"], Value::Null);
    assert_eq!(change["instance"]["status"], "Tombstone");
}
