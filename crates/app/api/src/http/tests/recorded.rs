//! Tests of non-streaming responses: those recorded from Go Sidecar, and those of `/api/v2`.

use problem::Problem;
use proxy::plane::ServedRoutes;

use super::{commands::done, *};

/// Removes the headers that may differ: the time, and the encoding of the length.
pub(super) fn comparable(headers: impl IntoIterator<Item = impl Into<String>>) -> Vec<String> {
    let mut headers: Vec<String> = headers.into_iter().map(Into::into).collect();
    let varying = ["Date:", "Content-Length:", "Transfer-Encoding:"];
    headers.retain(|line| !varying.iter().any(|name| line.starts_with(name)));
    headers.sort_unstable();
    headers
}

/// Parses a document and sorts its lists of instances.
fn ordered(text: &str) -> Value {
    let mut document: Value = serde_json::from_str(text).unwrap();
    for list in document["Services"].as_object_mut().unwrap().values_mut() {
        let records = list.as_array_mut().unwrap();
        records.sort_by_key(|record| record["ID"].to_string());
    }
    document
}

#[tokio::test]
async fn responses_match_the_recordings() {
    let heads: Value = serde_json::from_str(&recorded_body("heads.json")).unwrap();
    let mut compared = 0;
    for (file, recorded) in heads.as_object().unwrap() {
        let Some(request) = recorded["request"].as_str() else {
            continue;
        };
        // Documents about services have their own test, based on routes.
        let bytes = recorded["body_bytes"].as_u64();
        if request.starts_with("GET /v1/") && bytes.is_none_or(|bytes| bytes >= 100) {
            continue;
        }
        let is_list = file.contains("services") && file.ends_with(".json") && !file.contains("err");
        let snapshot = match file.as_str() {
            "legacy-state.json" | "after-kill-state.json" => recorded_state(file),
            _ if is_list || file == "after-drain-frontend.json" => recorded_services(file),
            _ => recorded_state("api-state.json"),
        };
        let mut server = Server::start(snapshot).await;
        let mut drain_rx = std::mem::replace(&mut server.agent.drain_rx, mpsc::channel(1).1);
        tokio::spawn(async move {
            while let Some(DrainRequest { id, reply_tx, .. }) = drain_rx.recv().await {
                let outcome = match id.as_str() {
                    "3d7e1fd28a07" => done("frontend", Status::Draining, None, None),
                    _ => DrainOutcome::UnknownInstance,
                };
                reply_tx.send(outcome).unwrap();
            }
        });
        let (head, body) = server.request(request, "").await;
        assert_eq!(head[0], recorded["status"], "{request}");
        let headers = recorded["headers"].as_array().unwrap().iter();
        let headers = comparable(headers.map(|line| line.as_str().unwrap()));
        assert_eq!(comparable(&head[1..]), headers, "{request}");
        let length = format!("Content-Length: {}", body.len());
        assert!(head.contains(&length), "{request}: {head:?}");
        let expected = recorded_body(file);
        match file.as_str() {
            // The page contains ages relative to the current time; its own test compares them.
            "servers.txt" | "after-kill-servers.txt" => {
                assert_eq!(body.lines().next(), expected.lines().next());
                assert!(body.contains("e5cb79a1cb3e reports"), "{body}");
            }
            "api-services-frontend.json" | "after-drain-frontend.json" => {
                assert_eq!(ordered(&body), ordered(&expected), "{request}");
                assert_eq!(body.len(), expected.len(), "{request}");
            }
            _ => assert_eq!(body, expected, "{request}"),
        }
        compared += 1;
    }
    assert_eq!(compared, 27);
}

#[tokio::test]
async fn service_name_with_a_slash_is_reachable() {
    let mut record = instance("web-01", "0f", Status::Alive, 1);
    record.name = "acme/web:1".into();
    let server = Server::start(merged(vec![record])).await;
    let (head, body) = server
        .request("GET /api/services/acme%2Fweb:1.json", "")
        .await;
    assert_eq!(head[0], "HTTP/1.1 200 OK");
    assert!(body.contains("\"acme/web:1\": ["), "{body}");
}

#[tokio::test]
async fn names_in_errors_are_escaped() {
    let (handler, _agent) = handler(empty());
    let reply = handler.get("/api/services/%3Cb%3E%22.json").await;
    let expected = r#"{"message":"no instances of \u003cb\u003e\" found","status":"error"}"#;
    assert_eq!((reply.status, reply.text()), (404, expected));
}

#[tokio::test]
async fn readiness_lists_the_awaited_parts() {
    let (handler, agent) = handler(empty());
    assert_eq!(handler.get("/ready").await.status, 200);
    agent.ready_tx.send_replace(vec!["docker", "join"]);
    let reply = handler.get("/ready").await;
    let expected = r#"{"status":"waiting","awaited":["docker","join"]}"#;
    assert_eq!((reply.status, reply.text()), (503, expected));
    assert_eq!(handler.get("/health").await.status, 200);
}

#[tokio::test]
async fn readiness_reports_the_trouble_of_a_lagging_data_plane() {
    let (handler, agent) = handler(empty());
    let mut haproxy = PlaneReport::from_plane_status(PlaneSpecificStatus::Haproxy(Arc::default()));
    haproxy.served = Some(ServedRoutes::default());
    haproxy.error = Some(Problem::failed("haproxy", "\"/run\" is read-only"));
    agent.reports.publish("haproxy", haproxy);
    agent.ready_tx.send_replace(vec!["proxy"]);
    let expected = r#"{"status":"waiting","awaited":["proxy"],"trouble":"\"/run\" is read-only"}"#;
    assert_eq!(handler.get("/ready").await.text(), expected);
    let haproxy = PlaneReport::from_plane_status(PlaneSpecificStatus::Haproxy(Arc::default()));
    agent.reports.publish("haproxy", haproxy);
    let mut proxy = Arc::<BuiltinProxyStatus>::default().report();
    proxy.error = Some(Problem::failed("proxy", "no answer"));
    agent.reports.publish("proxy", proxy);
    assert_eq!(handler.get("/ready").await.json()["trouble"], "no answer");
    // The data plane's error is omitted while `/ready` waits for a different component.
    agent.ready_tx.send_replace(vec!["join"]);
    let expected = r#"{"status":"waiting","awaited":["join"]}"#;
    assert_eq!(handler.get("/ready").await.text(), expected);
}

#[tokio::test]
async fn metrics_are_rendered_at_each_scrape() {
    let server = Server::start(empty()).await;
    let kind = "Content-Type: text/plain; version=0.0.4; charset=utf-8".to_owned();
    for (request, expected) in [("GET /metrics", "sidecar_up 1\n"), ("HEAD /metrics", "")] {
        let (head, body) = server.request(request, "").await;
        assert_eq!((&*head[0], &*body), ("HTTP/1.1 200 OK", expected));
        assert!(head.contains(&kind), "{head:?}");
    }
}

#[tokio::test]
async fn page_files_have_their_type_tag_and_policy() {
    let (handler, _agent) = handler(empty());
    let (page, style) = (
        handler.get("/ui/").await,
        handler.get("/ui/style.css").await,
    );
    assert!(page.text().starts_with("<!doctype html>"));
    assert_eq!(page.header("content-type"), "text/html; charset=utf-8");
    assert_eq!(style.header("content-type"), "text/css; charset=utf-8");
    assert_ne!(style.header("etag"), page.header("etag"));
    let policy = page.header("content-security-policy");
    assert_eq!(style.header("content-security-policy"), policy);
    assert!(policy.starts_with("default-src") && !policy.contains("unsafe"));
}

#[tokio::test]
async fn redirects_to_canonical_paths_keep_the_query() {
    let (handler, _agent) = handler(empty());
    for (path, location) in [
        (
            "/api//watch?by_service=false",
            "/api/watch?by_service=false",
        ),
        ("/ui/index.html", "./"),
    ] {
        let reply = handler.get(path).await;
        assert_eq!((reply.status, reply.header("location")), (301, location));
    }
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let server = Server::start(empty()).await;
    let long = format!("X-Long: {}\r\n", "x".repeat(20_000));
    let (head, _) = server.request("GET /health", &long).await;
    assert!(head[0].contains("431"), "{head:?}");
    let large = "Content-Length: 65537\r\n";
    let (head, body) = server.request("POST /api/services/a/drain", large).await;
    assert_eq!(head[0], "HTTP/1.1 413 Payload Too Large");
    assert!(body.contains("65537"), "{body}");
    let (head, _) = server.request("GET /health", "Content-Length: 3\r\n").await;
    assert_eq!(head[0], "HTTP/1.1 200 OK");
}
