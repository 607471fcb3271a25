//! Tests of drain and undrain: the request that the agent receives, and the response.

use cluster_state::{
    replica::DrainResult,
    route_ack::{HostRouteAck, RouteAckResult},
};
use tokio::sync::oneshot;

use super::*;

/// Returns the outcome of a successful command, saved as revision 2 of the drains.
pub(super) fn done(
    name: &str,
    status: Status,
    until: Option<&str>,
    applied_rx: Option<oneshot::Receiver<RouteAckResult>>,
) -> DrainOutcome {
    let done = DrainResult {
        name: name.to_owned(),
        hostname: "web-01".to_owned(),
        status,
        until: until.map(|time| time.parse().unwrap()),
        is_host_drained: false,
    };
    DrainOutcome::Done {
        result: done,
        drains_revision: 2,
        applied_rx,
    }
}

fn saved(revision: u64) -> DrainsWriteResult {
    let is_saved = true;
    DrainsWriteResult { revision, is_saved }
}

/// Sends a command, and acts as the agent.
async fn post(path: &str, act: impl FnOnce(&DrainRequest) -> DrainOutcome) -> Reply {
    let (handler, mut agent) = handler(recorded_state("api-state.json"));
    let (reply, ()) = tokio::join!(handler.send(head("POST", path, &[])), async {
        let request = agent.drain_rx.recv().await.unwrap();
        let outcome = act(&request);
        request.reply_tx.send(outcome).unwrap();
    });
    reply
}

#[tokio::test]
async fn drain_returns_its_end_and_the_confirmations() {
    let path = "/api/v2/instances/a%2F1/drain?timeout=10m&wait=30s";
    let reply = post(path, |request| {
        assert_eq!(request.id, "a/1");
        let timeout = Some(Duration::from_secs(600));
        assert_eq!(request.operation, DrainOperation::Drain { timeout });
        assert_eq!(request.wait, Some(Duration::from_secs(30)));
        let (applied_tx, applied_rx) = oneshot::channel();
        let confirmed = ["web-01", "web-02"].map(|host| HostRouteAck {
            host: host.to_owned(),
            after: Duration::from_millis(3),
        });
        let outcome = RouteAckResult {
            confirmed: confirmed.into(),
            unconfirmed: vec!["web-03".to_owned()],
            not_asked: vec!["go".to_owned()],
        };
        applied_tx.send(outcome).unwrap();
        let until = Some("2026-12-01T08:10:00.5Z");
        done("web \"1\"", Status::Draining, until, Some(applied_rx))
    });
    let reply = reply.await;
    assert_eq!(reply.status, 202);
    assert_eq!(
        reply.text(),
        "{\"id\":\"a/1\",\"name\":\"web \\\"1\\\"\",\"hostname\":\"web-01\",\"status\":\"Draining\",\
         \"until\":\"2026-12-01T08:10:00.5Z\",\"applied\":{\"confirmed\":[\"web-01\",\"web-02\"],\
         \"unconfirmed\":[\"web-03\"],\"not_asked\":[\"go\"]}}"
    );
}

#[tokio::test]
async fn undrain_returns_the_new_status() {
    let reply = post("/api/v2/instances/1/undrain", |request| {
        assert_eq!(
            (&request.operation, request.wait),
            (&DrainOperation::Undrain, None)
        );
        done("web", Status::Unhealthy, None, None)
    });
    let reply = reply.await;
    let fields = pick(&reply.json(), ["status", "until", "applied"]);
    assert_eq!(
        (reply.status, fields),
        (202, json!(["Unhealthy", null, null]))
    );
}

#[tokio::test]
async fn missing_instance_is_reported_with_its_host() {
    let snapshot = recorded_state("api-state.json");
    let mut records = snapshot.hosts["web-02"].instances();
    let elsewhere = &*records.find(|record| record.is_alive()).unwrap().id;
    for (id, message) in [(elsewhere, "it is on web-02"), ("no", "nor on any other")] {
        let path = format!("/api/v2/instances/{id}/drain");
        let reply = post(&path, |_| DrainOutcome::UnknownInstance).await;
        reply.assert_error(404, message);
    }
}

#[tokio::test]
async fn rejected_commands_do_not_reach_the_writer() {
    let (handler, mut agent) = handler(empty());
    let drain = |headers| head("POST", "/api/v2/instances/1/drain", headers);
    let invalid = head("POST", "/api/v2/instances/1/drain?timeout=soon", &[]);
    let mut remote = drain(&[]);
    remote.extensions.insert(ConnectionAddresses {
        peer: ([10, 0, 0, 2], 50000).into(),
        local: ([10, 0, 0, 1], 7777).into(),
    });
    for (request, status, message) in [
        (invalid, 400, "timeout=\"soon\""),
        (remote, 403, "SIDECAR_API_TOKEN"),
        (drain(&[("origin", "null")]), 403, "another origin"),
        (drain(&[("host", "evil.example")]), 421, "evil.example"),
    ] {
        handler.send(request).await.assert_error(status, message);
    }
    assert!(agent.drain_rx.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn blocked_writer_causes_a_timeout() {
    let (handler, mut agent) = handler(empty());
    let drain = || handler.send(head("POST", "/api/services/a/drain", &[]));
    drain().await.assert_error(503, "did not answer within 5s");
    agent.drain_rx.close();
    drain().await.assert_error(503, "stopping");
}

/// A drain is confirmed after it is written to disk, unless the disk is slow.
#[tokio::test(start_paused = true)]
async fn response_waits_for_the_disk_with_a_timeout() {
    for (written, seconds) in [(2, 1), (1, 2)] {
        let ((mut api, mut agent), written_tx) = (api(empty()), watch::Sender::new(saved(0)));
        let ProcessRole::Member(member) = &mut api.role else {
            panic!("the API of the tests is that of a member");
        };
        member.drains_written_rx = written_tx.subscribe();
        let handler = RequestHandler::new(api, WATCHERS, CancellationToken::new());
        let started = tokio::time::Instant::now();
        let request = head("POST", "/api/services/1/drain", &[]);
        let (reply, ()) = tokio::join!(handler.send(request), async {
            let reply_tx = agent.drain_rx.recv().await.unwrap().reply_tx;
            reply_tx
                .send(done("web", Status::Draining, None, None))
                .unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            written_tx.send_replace(saved(written));
        });
        assert_eq!((reply.status, started.elapsed().as_secs()), (202, seconds));
    }
}
