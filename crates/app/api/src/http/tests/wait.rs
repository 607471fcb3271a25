//! Tests for `/api/v2/wait`.

use cluster_state::route_ack::{HostRouteAck, RouteAckResult};

use super::*;

/// Starts a wait request in a task that returns the response body.
fn wait(instances: &[InstanceRecord], query: &str) -> (Agent, JoinHandle<Value>) {
    let (handler, agent) = handler(merged(instances.to_vec()));
    let path = format!("/api/v2/wait/{query}");
    let document = tokio::spawn(async move { handler.document(&path).await });
    (agent, document)
}

fn confirmed() -> RouteAckResult {
    let (host, after) = ("web-01".to_owned(), Duration::from_micros(2500));
    let mut applied = RouteAckResult::default();
    applied.confirmed.push(HostRouteAck { host, after });
    applied
}

fn alive(host: &str, id: &str) -> InstanceRecord {
    instance(host, id, Status::Alive, 1)
}

#[tokio::test]
async fn ends_when_all_hosts_confirm_the_healthy_instances() {
    let all = [alive("web-01", "aaaa1"), alive("web-02", "bbbb1")];
    let (mut agent, document) = wait(&all[..1], "web?version=1.2&count=2");
    agent.publish(|snapshot| *snapshot = merged(all.into()));
    let request = agent.routing_rx.recv().await.unwrap();
    assert_eq!((request.is_routed, request.instances.len()), (true, 2));
    request.applied_tx.send(confirmed()).unwrap();
    let fields = ["outcome", "hosts/0/after_ms", "instances/1/id"];
    let expected = json!(["confirmed", 2.5, "bbbb1"]);
    assert_eq!(pick(&document.await.unwrap(), fields), expected);
}

#[tokio::test]
async fn asks_again_if_an_instance_fails_meanwhile() {
    let (mut agent, document) = wait(&[alive("web-01", "aaaa1")], "aaaa");
    let mut first = agent.routing_rx.recv().await.unwrap();
    let with = |status, second| merged(vec![instance("web-01", "aaaa1", status, second)]);
    agent.publish(|snapshot| *snapshot = with(Status::Unhealthy, 2));
    first.applied_tx.closed().await;
    agent.publish(|snapshot| *snapshot = with(Status::Alive, 3));
    let (second, mut applied) = (agent.routing_rx.recv().await.unwrap(), confirmed());
    applied.unconfirmed.push("web-03".to_owned());
    second.applied_tx.send(applied).unwrap();
    let fields = pick(&document.await.unwrap(), ["outcome", "unconfirmed"]);
    assert_eq!(fields, json!(["unconfirmed", ["web-03"]]));
}

#[tokio::test(start_paused = true)]
async fn gone_needs_every_instance_out_of_traffic() {
    let draining = instance("web-01", "aaaa1", Status::Draining, 1);
    let all = [draining.clone(), alive("web-02", "bbbb1")];
    let (mut agent, document) = wait(&all, "web?gone=true");
    let early = timeout(Duration::from_secs(1), agent.routing_rx.recv()).await;
    assert!(early.is_err(), "one instance is still alive");
    let gone = instance("web-02", "bbbb1", Status::Tombstone, 2);
    agent.publish(|snapshot| *snapshot = merged(vec![draining, gone]));
    let request = agent.routing_rx.recv().await.unwrap();
    assert_eq!((request.is_routed, request.instances.len()), (false, 2));
    request.applied_tx.send(confirmed()).unwrap();
    assert_eq!(document.await.unwrap()["outcome"], "confirmed");
}

#[tokio::test(start_paused = true)]
async fn timeout_distinguishes_unhealthy_from_missing_instances() {
    let failed = instance("web-02", "bbbb1", Status::Unhealthy, 1);
    let both = [alive("web-01", "aaaa1"), failed];
    let (healthy, unhealthy) = both.split_at(1);
    for (instances, query, outcome) in [
        (unhealthy, "web?timeout=1s", "unhealthy"),
        (&both, "web?count=2&timeout=1s", "unhealthy"),
        (healthy, "web?count=2&timeout=1s", "missing"),
        (healthy, "web?version=2&timeout=1s", "missing"),
        (healthy, "web?gone=true&timeout=1s", "unhealthy"),
        (&[], "web?gone=true", "missing"),
    ] {
        let (_agent, document) = wait(instances, query);
        assert_eq!(document.await.unwrap()["outcome"], outcome, "{query}");
    }
}

#[tokio::test(start_paused = true)]
async fn instance_with_an_excluded_port_is_neither_routed_nor_gone() {
    let mut older = alive("web-01", "bbbb1");
    older.name = "db".into();
    older.created = older.created.minus(Duration::from_secs(9));
    let one_port = alive("web-01", "aaaa1");
    let mut two_ports = one_port.clone();
    let ports = two_ports.ports.as_mut().unwrap();
    ports.push(ports[0].clone());
    ports[1].service_port = 8081;
    for instance in [one_port, two_ports] {
        for (query, outcome) in [
            ("web?timeout=1s", "excluded"),
            ("web?gone=true&timeout=1s", "unhealthy"),
        ] {
            let (agent, document) = wait(&[instance.clone(), older.clone()], query);
            agent.route(Routes::from_snapshot(&agent.snapshot()));
            let document = timeout(Duration::from_secs(9), document).await;
            let document = document.expect("no confirmation is requested").unwrap();
            assert_eq!(document["outcome"], outcome, "{query}");
            let reason = document["instances"][0]["reason"].as_str().unwrap();
            assert!(reason.contains("belongs to db"), "{reason}");
        }
    }
}
