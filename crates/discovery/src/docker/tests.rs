//! Tests of the source against a fake engine, which controls the content and the time of each
//! event.

mod callers;
mod fake_engine;
mod networks;
mod outages;
mod states;

use std::sync::Arc;

use serde_json::json;
use tokio::time::timeout;

use self::fake_engine::*;
use super::{types::short_id, *};

#[tokio::test]
async fn lists_containers_then_follows_events() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    let mut stream = engine.event_stream().await;

    engine
        .containers
        .lock()
        .await
        .push(container(B, "db", 32769));
    send(&mut stream, &[&event("create", B), &event("start", B)]).await;
    assert_eq!(source.next().await, "apply bbbbbbbbbbbb db [32769]");

    engine.containers.lock().await.remove(0);
    // `stop` and `destroy` repeat `die`; the end of an unknown container changes nothing.
    let ends = [
        event("die", "cc"),
        event("die", A),
        event("stop", A),
        event("destroy", A),
    ];
    send(&mut stream, &ends.each_ref().map(String::as_str)).await;
    assert_eq!(source.next().await, "delete aaaaaaaaaaaa");

    // A restart with another port, and a start of a container that is gone before it is refreshed.
    engine.containers.lock().await[0] = container(B, "db", 40000);
    send(
        &mut stream,
        &[&event("start", A), &event("die", B), &event("start", B)],
    )
    .await;
    assert_eq!(source.next().await, "delete bbbbbbbbbbbb");
    assert_eq!(source.next().await, "apply bbbbbbbbbbbb db [40000]");

    let requests = engine.requests.lock().await.clone();
    let place = |what: &str| requests.iter().position(|it| it.contains(what)).unwrap();
    assert!(place("/events") < place("/containers/json"), "{requests:?}");
}

#[tokio::test]
async fn events_may_span_chunks() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    let text = format!(
        "\n{}\r\n{}{}",
        event("pause", A),
        event("die", A),
        event("start", A)
    );
    let pieces: Vec<String> = text
        .as_bytes()
        .chunks(7)
        .map(|it| String::from_utf8(it.to_vec()).unwrap())
        .collect();
    send(
        &mut stream,
        &pieces.iter().map(String::as_str).collect::<Vec<_>>(),
    )
    .await;
    for expected in [
        "apply aaaaaaaaaaaa web [32768] leaving",
        "delete aaaaaaaaaaaa",
        "apply aaaaaaaaaaaa web [32768]",
    ] {
        assert_eq!(source.next().await, expected);
    }
}

#[tokio::test]
async fn an_event_that_cannot_be_read_asks_for_a_listing() {
    let mut engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let mut source = Source::start(engine.endpoint());
    source.listing().await;
    let mut stream = engine.event_stream().await;
    engine.containers.lock().await.clear();
    send(&mut stream, &["{\"Type\":\"cont\n", "?\n"]).await;
    assert_eq!(source.listing().await, [""; 0]);
}

#[tokio::test]
async fn malformed_container_keeps_its_last_instance() {
    let bad = |id: &str| json!({"Id": id, "Names": ["/odd"], "Created": "yesterday"});
    let containers = vec![bad(B), container(A, "web", 32768)];
    let mut engine = FakeEngine::start(containers);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(source.listing().await, ["listed aaaaaaaaaaaa web [32768]"]);
    let mut stream = engine.event_stream().await;
    *engine.containers.lock().await = vec![bad(A), container(B, "db", 1)];
    send(&mut stream, &["?\n"]).await;
    assert_eq!(
        source.listing().await,
        [
            "listed aaaaaaaaaaaa web [32768]",
            "listed bbbbbbbbbbbb db [1]"
        ]
    );
}

#[tokio::test]
async fn service_keeps_its_image_name_when_the_tag_moves() {
    let old = |image: &str| {
        let mut container = container(A, "web", 32768);
        container["Labels"] = json!({});
        container["Image"] = json!(image);
        container["Inspected"] = json!({"Config": {"Image": "acme/web:1"}});
        container
    };
    let listed = ["listed aaaaaaaaaaaa acme/web:1 [32768]"];
    let mut engine = FakeEngine::start(vec![old("acme/web:1")]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(source.listing().await, listed);
    let mut stream = engine.event_stream().await;
    for id in [&format!("sha256:{A}"), short_id(A)] {
        engine.containers.lock().await[0] = old(id);
        send(&mut stream, &["?\n"]).await;
        assert_eq!(source.listing().await, listed);
    }
    let requests = engine.requests.lock().await;
    let inspection = format!("GET /v1.41/containers/{A}/json ");
    let inspections = requests.iter().filter(|line| line.starts_with(&inspection));
    // The other one reads the ports that the container publishes.
    assert_eq!(inspections.count(), 2, "{requests:?}");
}

#[tokio::test]
async fn a_hidden_container_is_never_announced() {
    let mut hidden = container(A, "web", 32768);
    hidden["Labels"]["SidecarDiscover"] = json!("false");
    let mut engine = FakeEngine::start(vec![hidden.clone()]);
    let mut source = Source::start(engine.endpoint());
    assert_eq!(source.listing().await, [""; 0]);
    let mut stream = engine.event_stream().await;
    engine.containers.lock().await.push(container(B, "db", 1));
    send(
        &mut stream,
        &[&event("start", A), &event("die", A), &event("start", B)],
    )
    .await;
    assert_eq!(source.next().await, "apply bbbbbbbbbbbb db [1]");
}

#[tokio::test]
async fn diagnosis_explains_unannounced_containers() {
    let mut hidden = container(A, "web", 32768);
    hidden["Labels"]["SidecarDiscover"] = json!("false");
    let with = |state: &str, status: &str| {
        let mut container = container(B, "db", 1);
        container["Names"] = json!(["/db-1"]);
        container["State"] = json!(state);
        container["Status"] = json!(status);
        container
    };
    let engine = FakeEngine::start(vec![
        hidden,
        with("running", "Up 3 minutes"),
        with("exited", "Exited (1) 3 minutes ago"),
        with("paused", "Up 3 minutes (Paused)"),
        with("restarting", "Restarting (1) 2 seconds ago"),
    ]);
    let (naming, resolver) = (Naming::default(), Resolver::default());
    let seen = diagnose_containers(&engine.endpoint(), &naming, &resolver, PATIENCE).await;
    let seen: Vec<_> = seen
        .unwrap()
        .into_iter()
        .map(|it| {
            (
                it.service,
                it.absence
                    .map(|problem| format!("{}: {}", problem.cause, problem.advice())),
            )
        })
        .collect();
    let absence = |number: usize| seen[number].1.clone().unwrap_or_default();
    assert_eq!(seen[0].0, "web");
    assert!(absence(0).contains("SidecarDiscover=false"));
    assert_eq!(seen[1], ("db".to_owned(), None));
    let exited = "it is not running: Exited (1) 3 minutes ago: read docker logs db-1, then start it: docker start db-1";
    assert_eq!(absence(2), exited);
    assert_eq!(absence(3), "it is paused: docker unpause db-1");
    assert!(absence(4).ends_with("docker logs db-1"));
    let requests = engine.requests.lock().await;
    assert!(requests[1].starts_with("GET /v1.41/containers/json?all=1 "));
}

#[tokio::test]
async fn stops_on_shutdown_or_closed_receiver() {
    let engine = FakeEngine::start(vec![container(A, "web", 32768)]);
    let source = Source::start(engine.endpoint());
    source.shutdown.cancel();
    timeout(PATIENCE, source.task).await.unwrap().unwrap();
    let source = Source::start(engine.endpoint());
    drop(source.events_rx);
    timeout(PATIENCE, source.task).await.unwrap().unwrap();
}
