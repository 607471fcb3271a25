//! Tests of answers that are complete at once: those recorded from Go Sidecar, and those of
//! `/api/v2`.

use axum::http::{StatusCode, header};
use catalog::ProxyMode;

use super::*;
use routes::{Endpoint, Exclusion, ExclusionReason, Route};

fn drained(name: &str) -> DrainOutcome {
    DrainOutcome::Done {
        done: cluster::replica::Commanded {
            name: name.to_owned(),
            hostname: "web-01".to_owned(),
            status: Status::Draining,
            until: None,
        },
        kept: 1,
        applied_rx: None,
    }
}

/// Removes the headers that may differ: the time, and the encoding of the length.
fn comparable(headers: &[String]) -> Vec<String> {
    let mut headers: Vec<String> = headers
        .iter()
        .filter(|line| {
            !["Date:", "Content-Length:", "Transfer-Encoding:"]
                .iter()
                .any(|name| line.starts_with(name))
        })
        .cloned()
        .collect();
    headers.sort_unstable();
    headers
}

/// Parses a document and sorts its lists of instances.
fn ordered(text: &str) -> Value {
    let mut document: Value = serde_json::from_str(text).unwrap();
    for list in document["Services"].as_object_mut().unwrap().values_mut() {
        list.as_array_mut()
            .unwrap()
            .sort_by_key(|record| record["ID"].to_string());
    }
    document
}

#[tokio::test]
async fn responses_match_the_recordings() {
    let heads: Value = serde_json::from_str(&vector("heads.json")).unwrap();
    let mut compared = 0;
    for (file, recorded) in heads.as_object().unwrap() {
        let Some(request) = recorded["request"].as_str() else {
            continue;
        };
        // Documents about services have their own test, based on routes.
        if request.starts_with("GET /v1/")
            && recorded["body_bytes"].as_u64().is_none_or(|it| it >= 100)
        {
            continue;
        }
        let snapshot = match file.as_str() {
            "api-state.json" | "legacy-state.json" | "after-kill-state.json" => {
                recorded_state(file)
            }
            name if name.contains("services")
                && name.ends_with(".json")
                && !name.contains("err") =>
            {
                recorded_services(file)
            }
            "after-drain-frontend.json" => recorded_services(file),
            _ => recorded_state("api-state.json"),
        };
        let mut server = Server::start(snapshot).await;
        let mut drain_rx = std::mem::replace(&mut server.agent.drain_rx, mpsc::channel(1).1);
        tokio::spawn(async move {
            while let Some(DrainRequest { id, reply_tx, .. }) = drain_rx.recv().await {
                let outcome = match id.as_str() {
                    "3d7e1fd28a07" => drained("frontend"),
                    _ => DrainOutcome::NotHere,
                };
                reply_tx.send(outcome).unwrap();
            }
        });
        let (head, body) = server.ask(request, "").await;
        assert_eq!(head[0], recorded["status"], "{request}");
        let headers: Vec<String> = recorded["headers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|line| line.as_str().unwrap().to_owned())
            .collect();
        assert_eq!(comparable(&head[1..]), comparable(&headers), "{request}");
        assert!(
            head.contains(&format!("Content-Length: {}", body.len())),
            "{request}: {head:?}"
        );
        let expected = vector(file);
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
async fn a_service_name_with_a_slash_is_reachable() {
    let records = json::decode_state(vector("api-state.json").as_bytes()).unwrap();
    let mut records: Vec<Service> = records.into_iter().map(Result::unwrap).collect();
    for record in &mut records {
        if record.hostname == "partner.example" {
            record.name = "acme/web:1".into();
        }
    }
    let server = Server::start(merged(records)).await;
    let (head, body) = server.ask("GET /api/services/acme%2Fweb:1.json", "").await;
    assert_eq!(head[0], "HTTP/1.1 200 OK");
    assert!(body.contains("\"acme/web:1\": ["), "{body}");
}

#[tokio::test]
async fn names_in_errors_are_escaped() {
    let (handler, _agent) = handler(Snapshot::empty("web-01", "lab"));
    let answer = handler
        .handle(&head("GET", "/api/services/%3Cb%3E%22.json", &[]))
        .await;
    assert_eq!(answer.status(), StatusCode::NOT_FOUND);
    assert_eq!(
        body_text(answer).await,
        "{\"message\":\"no instances of \\u003cb\\u003e\\\" found\",\"status\":\"error\"}"
    );
}

#[tokio::test]
async fn cross_origin_drains_are_rejected() {
    let (handler, mut agent) = handler(Snapshot::empty("web-01", "lab"));
    let path = "/api/services/a/drain";
    let host = ("host", "web-01:7777");
    for origin in [
        "http://evil.example",
        "http://web-01:80",
        "null",
        "http://web-01.evil:7777",
    ] {
        let answer = handler
            .handle(&head("POST", path, &[host, ("origin", origin)]))
            .await;
        assert_eq!(answer.status(), StatusCode::FORBIDDEN, "{origin}");
    }
    let nameless = handler
        .handle(&head("POST", path, &[("origin", "http://web-01:7777")]))
        .await;
    assert_eq!(nameless.status(), StatusCode::FORBIDDEN);
    assert!(agent.drain_rx.try_recv().is_err());
    for headers in [vec![host], vec![host, ("origin", "http://WEB-01:7777")]] {
        let request = head("POST", path, &headers);
        let (answer, ()) = tokio::join!(handler.handle(&request), async {
            let DrainRequest { id, reply_tx, .. } = agent.drain_rx.recv().await.unwrap();
            reply_tx.send(drained(&id)).unwrap();
        });
        assert_eq!(answer.status(), StatusCode::ACCEPTED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_writer_causes_a_timeout() {
    let (handler, mut agent) = handler(Snapshot::empty("web-01", "lab"));
    let request = head("POST", "/api/services/a/drain", &[]);
    let answer = handler.handle(&request).await;
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(body_text(answer).await.contains("did not answer within 5s"));
    agent.drain_rx.close();
    let answer = handler.handle(&request).await;
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(body_text(answer).await.contains("stopping"));
}

#[tokio::test]
async fn readiness_lists_the_awaited_parts() {
    let (handler, agent) = handler(Snapshot::empty("web-01", "lab"));
    let ready = head("GET", "/ready", &[]);
    assert_eq!(handler.handle(&ready).await.status(), StatusCode::OK);
    agent.ready_tx.send_replace(vec!["docker", "join"]);
    let answer = handler.handle(&ready).await;
    assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(
        body_text(answer).await,
        "{\"status\":\"waiting\",\"awaited\":[\"docker\",\"join\"]}"
    );
    assert_eq!(
        handler.handle(&head("GET", "/health", &[])).await.status(),
        StatusCode::OK
    );
}

#[tokio::test]
async fn readiness_has_the_trouble_of_a_data_plane_that_does_not_apply_routes() {
    let (api, agent) = api(Snapshot::empty("web-01", "lab"));
    let haproxy = Report {
        served: Some(Served::default()),
        trouble: Some(problem::Problem::failed("haproxy", "\"/run\" is read-only")),
        ..Report::of(HaproxyStatus::default())
    };
    agent.reports.publish("haproxy", haproxy);
    let handler = RequestHandler::new(api, 1, CancellationToken::new());
    let ready = head("GET", "/ready", &[]);
    agent.ready_tx.send_replace(vec!["proxy"]);
    assert_eq!(
        body_text(handler.handle(&ready).await).await,
        r#"{"status":"waiting","awaited":["proxy"],"trouble":"\"/run\" is read-only"}"#
    );
    agent
        .reports
        .publish("haproxy", Report::of(HaproxyStatus::default()));
    let proxy = Report {
        trouble: Some(problem::Problem::failed("proxy", "no answer")),
        ..Arc::<PlaneStatus>::default().report()
    };
    agent.reports.publish("proxy", proxy);
    assert_eq!(
        body_text(handler.handle(&ready).await).await,
        r#"{"status":"waiting","awaited":["proxy"],"trouble":"no answer"}"#
    );
    // Trouble of another kind has no part in it.
    agent.ready_tx.send_replace(vec!["join"]);
    assert_eq!(
        body_text(handler.handle(&ready).await).await,
        r#"{"status":"waiting","awaited":["join"]}"#
    );
}

#[tokio::test]
async fn metrics_are_rendered_at_each_scrape() {
    let server = Server::start(Snapshot::empty("web-01", "lab")).await;
    let (head, body) = server.ask("GET /metrics", "").await;
    assert!(
        head.iter()
            .any(|line| line.starts_with("Content-Type: text/plain; version=0.0.4"))
    );
    assert_eq!(body, "sidecar_up 1\n");
    let (head, body) = server.ask("HEAD /metrics", "").await;
    assert_eq!((head[0].as_str(), body.as_str()), ("HTTP/1.1 200 OK", ""));
}

#[tokio::test]
async fn an_unchanged_page_is_answered_with_304() {
    let (handler, _agent) = handler(Snapshot::empty("web-01", "lab"));
    let answer = handler.handle(&head("GET", "/ui/", &[])).await;
    let tag = answer.headers()[header::ETAG].to_str().unwrap().to_owned();
    assert_eq!(
        answer.headers()[header::CONTENT_TYPE],
        "text/html; charset=utf-8"
    );
    assert!(body_text(answer).await.starts_with("<!doctype html>"));
    for (known, status) in [
        (tag.clone(), StatusCode::NOT_MODIFIED),
        (format!("\"other\", W/{tag}"), StatusCode::NOT_MODIFIED),
        ("\"other\"".to_owned(), StatusCode::OK),
    ] {
        let request = head("GET", "/ui", &[("if-none-match", &known)]);
        assert_eq!(handler.handle(&request).await.status(), status, "{known}");
    }
    let answer = handler.handle(&head("GET", "/ui/index.html", &[])).await;
    assert_eq!(answer.headers()[header::LOCATION], "./");
    let answer = handler.handle(&head("GET", "/ui/style.css", &[])).await;
    assert_eq!(
        answer.headers()[header::CONTENT_TYPE],
        "text/css; charset=utf-8"
    );
    assert_ne!(answer.headers()[header::ETAG], tag);
    let policy = answer.headers()[header::CONTENT_SECURITY_POLICY].to_str();
    assert!(!policy.unwrap().contains("unsafe"));
}

#[tokio::test]
async fn redirects_to_canonical_paths_keep_the_query() {
    let (handler, _agent) = handler(Snapshot::empty("web-01", "lab"));
    let answer = handler
        .handle(&head("GET", "/api//watch?by_service=false", &[]))
        .await;
    assert_eq!(answer.status(), StatusCode::MOVED_PERMANENTLY);
    assert_eq!(
        answer.headers()[header::LOCATION],
        "/api/watch?by_service=false"
    );
}

#[tokio::test]
async fn routes_include_exclusions_with_their_reasons() {
    let (handler, agent) = handler(Snapshot::empty("web-01", "lab"));
    let excluded = |reason| Exclusion {
        protocol: catalog::Protocol::Tcp,
        service_port: 8080,
        service: "late".into(),
        hostname: "web-02".into(),
        id: "b".into(),
        reason,
    };
    let vacant = Arc::new(Route {
        service: "ill".into(),
        mode: ProxyMode::Http,
        endpoints: Vec::new(),
        ..Route::default()
    });
    let routes = Routes {
        by_port: [(
            8080,
            Arc::new(Route {
                service: "web".into(),
                mode: ProxyMode::Http,
                endpoints: vec![Endpoint {
                    hostname: "web-01".into(),
                    id: "a".into(),
                    address: ([10, 0, 0, 1], 32768).into(),
                    weight: 100,
                    tunnel: None,
                }],
                ..Route::default()
            }),
        )]
        .into_iter()
        .chain([(8081, vacant)])
        .collect(),
        excluded: vec![
            excluded(ExclusionReason::PortOwnedBy("web".into())),
            excluded(ExclusionReason::NoAddress("ten".into())),
        ],
        ..Routes::default()
    };
    agent.route(routes);
    let answer = handler.handle(&head("GET", "/api/v2/routes", &[])).await;
    let document: Value = serde_json::from_str(&body_text(answer).await).unwrap();
    let listed = document["routes"].as_array().unwrap();
    assert_eq!(listed.len(), 1, "a route has an endpoint");
    assert_eq!(document["routes"][0]["service_port"], 8080);
    assert_eq!(document["routes"][0]["mode"], "http");
    assert_eq!(
        document["routes"][0]["endpoints"][0]["address"],
        "10.0.0.1:32768"
    );
    assert_eq!(document["excluded"][0]["reason"], "port-owned");
    assert!(
        document["excluded"][0]["explanation"]
            .as_str()
            .unwrap()
            .contains("belongs to web")
    );
    assert!(
        document["excluded"][1]["explanation"]
            .as_str()
            .unwrap()
            .contains("\"ten\"")
    );
}

#[tokio::test]
async fn oversized_requests_are_rejected() {
    let server = Server::start(Snapshot::empty("web-01", "lab")).await;
    let (head, _) = server
        .ask(
            "GET /health",
            &format!("X-Long: {}\r\n", "x".repeat(20_000)),
        )
        .await;
    assert!(head[0].contains("431"), "{head:?}");
    let (head, body) = server
        .ask("POST /api/services/a/drain", "Content-Length: 65537\r\n")
        .await;
    assert_eq!(head[0], "HTTP/1.1 413 Payload Too Large");
    assert!(body.contains("65537"), "{body}");
    let (head, _) = server.ask("GET /health", "Content-Length: 3\r\n").await;
    assert_eq!(head[0], "HTTP/1.1 200 OK");
}
