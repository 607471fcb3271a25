//! Tests of `/api/v2/events` and `/api/v2/changes`.

use memberlist::NodeState;
use tokio::time::Instant;

use super::{
    description::violations,
    v2::{cluster, member},
    *,
};

/// An event; a comment has neither name nor ID.
#[derive(Debug, Default, PartialEq)]
struct Event {
    id: String,
    name: String,
    data: Value,
}

impl Stream {
    /// Waits for the next event or comment.
    async fn event(&mut self) -> Event {
        let mut event = Event::default();
        for line in self.part().await.strip_suffix("\n\n").unwrap().lines() {
            match line.split_once(": ") {
                Some(("id", id)) => event.id = id.into(),
                Some(("event", name)) => event.name = name.into(),
                Some(("data", data)) => event.data = serde_json::from_str(data).unwrap(),
                _ => assert_eq!(line, ":"),
            }
        }
        event
    }

    /// Waits for the next event, which must have this name. Skips comments.
    async fn expect(&mut self, name: &str) -> Event {
        loop {
            let event = self.event().await;
            if event != Event::default() {
                assert_eq!(event.name, name, "{event:?}");
                return event;
            }
        }
    }
}

/// Returns a stream after its first event.
async fn subscribe(handler: &RequestHandler, topics: &str) -> Stream {
    let path = format!("/api/v2/events?topics={topics}");
    let mut stream = handler.open(&path, &[]).await;
    stream.expect("hello").await;
    stream
}

#[tokio::test(start_paused = true)]
async fn hello_precedes_all_other_events() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let response = handler.handle(&head("GET", "/api/v2/events", &[])).await;
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let mut stream = Stream(response.into_body().into_data_stream());
    let hello = stream.expect("hello").await;
    assert_eq!(hello.id, agent.id(0));
    let expected = json!(["web-01", hello.id, agent.snapshot().changes]);
    assert_eq!(pick(&hello.data, ["hostname", "last", "version"]), expected);
    assert_eq!(stream.expect("hosts").await.data[1]["name"], "web-01");
    agent.announce(Status::Alive);
    let change = stream.expect("change").await;
    assert_eq!(change.id, agent.id(1));
    let fields = pick(&change.data, ["id", "previous", "instance/status"]);
    assert_eq!(fields, json!([change.id, "Unknown", "Alive"]));
    assert!(stream.is_silent());
}

#[tokio::test(start_paused = true)]
async fn reconnecting_client_receives_missed_changes() {
    let (handler, agent) = handler(empty());
    (0..4).for_each(|_| agent.announce(Status::Alive));
    agent.recorded().await;
    let header = [("last-event-id", &*agent.id(2))];
    for (query, headers) in [
        (String::new(), &header[..]),
        (format!("?last_event_id={}", agent.id(2)), &[]),
        (format!("?last_event_id={}", agent.id(4)), &header),
    ] {
        let path = format!("/api/v2/events{query}");
        let mut stream = handler.open(&path, headers).await;
        // A client that loses the connection here resumes from the same position.
        let hello = stream.expect("hello").await;
        assert_eq!(hello.id, agent.id(2));
        assert_eq!(hello.data["last"], agent.id(4));
        for number in [3, 4] {
            assert_eq!(stream.expect("change").await.id, agent.id(number));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_behind_the_log_receives_a_reset() {
    let (handler, agent) = handler(empty());
    let mut slow = subscribe(&handler, "changes").await;
    let mut quick = subscribe(&handler, "changes").await;
    for _ in 0..=RETAINED_CHANGES_MAX {
        agent.announce(Status::Alive);
        assert!(quick.part().await.contains("event: change"));
    }
    let (reset, last) = (
        slow.expect("reset").await,
        agent.id(RETAINED_CHANGES_MAX + 1),
    );
    assert_eq!((&reset.id, &reset.data["last"]), (&last, &json!(last)));
    assert!(slow.is_silent());
    for unknown in ["62fb1a04d8f2e-17", "nonsense", &agent.id(0)] {
        let headers = [("last-event-id", unknown)];
        let mut stream = handler.open("/api/v2/events", &headers).await;
        assert_eq!(stream.expect("hello").await.id, last, "{unknown}");
        stream.expect("reset").await;
    }
}

#[tokio::test(start_paused = true)]
async fn lost_changes_cause_a_reset() {
    let (handler, agent) = handler(empty());
    let mut stream = subscribe(&handler, "changes").await;
    // More changes than the channel holds, before the event log runs.
    (0..20).for_each(|_| agent.announce(Status::Alive));
    stream.expect("reset").await;
}

#[tokio::test(start_paused = true)]
async fn hosts_events_follow_membership_changes() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let mut stream = subscribe(&handler, "hosts").await;
    let hosts = stream.expect("hosts").await.data;
    assert_eq!(hosts.as_array().unwrap().len(), 5);
    for (state, name) in [(NodeState::Alive, "alive"), (NodeState::Suspect, "suspect")] {
        let (started, members) = (Instant::now(), vec![member("web-05", 5, state, "{}")]);
        agent.members_tx.send_replace(Arc::new(members));
        let host = &stream.expect("hosts").await.data[5];
        assert_eq!(pick(host, ["name", "state"]), json!(["web-05", name]));
        assert!(started.elapsed() <= Duration::from_millis(251));
    }
    // A change of records alone does not change liveness: the next event is a heartbeat.
    agent.announce(Status::Alive);
    assert_eq!(stream.event().await, Event::default());
}

#[tokio::test(start_paused = true)]
async fn slow_client_receives_only_the_newest_state() {
    let (handler, agent) = handler(empty());
    let mut slow = subscribe(&handler, "agent").await;
    let mut quick = subscribe(&handler, "agent").await;
    for part in ["docker", "join", "proxy"] {
        agent.ready_tx.send_replace(vec![part]);
        quick.expect("agent").await;
    }
    assert_eq!(slow.expect("agent").await.data["awaited"], json!(["proxy"]));
    assert!(slow.is_silent());
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_comments() {
    let (handler, _agent) = handler(empty());
    let (started, mut stream) = (Instant::now(), subscribe(&handler, "changes").await);
    for seconds in [15, 30, 45] {
        assert_eq!(stream.event().await, Event::default());
        assert_eq!(started.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn traffic_events_need_a_subscription() {
    let (handler, agent) = handler(empty());
    let mut other = subscribe(&handler, "changes").await;
    let (started, mut stream) = (Instant::now(), subscribe(&handler, "traffic").await);
    // A new client receives an event at once, and then every two seconds.
    assert_eq!(stream.expect("traffic").await.data["ports"], json!([]));
    assert_eq!(started.elapsed(), Duration::ZERO);
    let port = proxy::builtin::PortStatus {
        connections_total: 7,
        ..Default::default()
    };
    let mut plane = BuiltinProxyStatus::default();
    plane.ports.set(8080, Some(Arc::new(port)));
    agent.reports.publish(
        "proxy",
        PlaneReport::from_plane_status(PlaneSpecificStatus::Builtin(plane.into())),
    );
    let second = stream.expect("traffic").await;
    assert_eq!(second.data["ports"][0]["connections_total"], 7);
    assert_eq!(started.elapsed().as_secs(), 2);
    assert!(other.is_silent());
}

#[tokio::test(start_paused = true)]
async fn agent_status_is_sent_at_once_and_repeated() {
    let (handler, agent) = handler(empty());
    let mut stream = subscribe(&handler, "agent").await;
    assert_eq!(stream.expect("agent").await.data["ready"], true);
    let started = Instant::now();
    agent.ready_tx.send_replace(vec!["docker"]);
    for millis in [500, 5500] {
        let status = stream.expect("agent").await.data;
        assert_eq!(status["awaited"], json!(["docker"]));
        assert_eq!(started.elapsed().as_millis(), millis);
    }
    // A later client receives an event at the next poll.
    subscribe(&handler, "agent").await.expect("agent").await;
    assert_eq!(started.elapsed().as_millis(), 6000);
}

#[tokio::test(start_paused = true)]
#[ignore = "needs jsonschema; tests/run runs it"]
async fn events_match_their_schemas() {
    let (handler, agent) = handler(cluster().snapshot().clone());
    let path = "/api/v2/events?topics=changes,hosts,agent,traffic";
    let mut stream = handler.open(path, &[]).await;
    agent.announce(Status::Draining);
    let mut awaited = vec!["Hello", "Change", "Agent", "Traffic"];
    while !awaited.is_empty() {
        let Event { name, data, .. } = stream.event().await;
        for schema in awaited.extract_if(.., |schema| schema.eq_ignore_ascii_case(&name)) {
            assert_eq!(violations(schema)(&data), [""; 0], "{data}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn all_clients_receive_all_changes_in_order() {
    const CLIENTS: usize = 100;
    const CHANGES: usize = 200;
    let (api, agent) = api(empty());
    let handler = RequestHandler::new(api, CLIENTS, CancellationToken::new());
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        let (mut stream, epoch) = (subscribe(&handler, "changes").await, agent.epoch.clone());
        clients.spawn(async move {
            for number in 1..=CHANGES {
                let change = stream.expect("change").await;
                assert_eq!(change.id, format!("{epoch}-{number}"));
            }
        });
    }
    for _ in 0..CHANGES {
        agent.announce(Status::Alive);
        agent.recorded().await;
    }
    clients.join_all().await;
}

#[tokio::test]
async fn changes_are_listed_from_the_requested_position() {
    let (handler, agent) = handler(empty());
    let none = handler.document("/api/v2/changes").await;
    assert_eq!(pick(&none, ["first", "complete"]), json!([null, true]));
    for status in [Status::Unknown, Status::Alive, Status::Draining] {
        agent.announce(status);
    }
    agent.recorded().await;
    let ids = [1, 2, 3].map(|number| agent.id(number));
    for (since, listed, complete) in [
        ("", &ids[..], true),
        (&ids[1], &ids[2..], true),
        (&ids[2], &[], true),
        ("abc-2", &ids, false),
        (&agent.id(4), &ids, false),
    ] {
        let document = handler
            .document(&format!("/api/v2/changes?since={since}"))
            .await;
        assert_eq!(column(&document["changes"], "id"), json!(listed), "{since}");
        let range = pick(&document, ["first", "last", "complete"]);
        assert_eq!(range, json!([ids[0], ids[2], complete]), "{since}");
    }
    let change = &handler.document("/api/v2/changes").await["changes"][2];
    let fields = pick(change, ["instance/status", "derived"]);
    assert_eq!(fields, json!(["Draining", false]));
    assert!(change["latency_ms"].as_f64().unwrap() > 0.0);
}

#[tokio::test]
async fn derived_change_has_no_latency() {
    let (handler, agent) = handler(empty());
    let change = cluster().mark_member_down("web-02", v2::at(9)).remove(0);
    agent.changes.send_modify(|journal| journal.push(change));
    agent.recorded().await;
    let change = &handler.document("/api/v2/changes").await["changes"][0];
    let fields = pick(change, ["derived", "latency_ms", "instance/status"]);
    assert_eq!(fields, json!([true, null, "Tombstone"]));
}
