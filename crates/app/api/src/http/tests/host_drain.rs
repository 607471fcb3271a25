//! Tests of the drain of a host: the orders that the agent receives, and the response.

use cluster_state::{
    drains::{HostDrain, drains_file::StoredDrains},
    route_ack::{HostRouteAck, RouteAckResult},
};

use super::*;

/// Returns a catalog of one service, with `own` instances on this host and one with status `other`
/// on another.
fn catalog(own: usize, other: Status) -> Snapshot {
    let own = (0..own).map(|number| instance("web-01", &number.to_string(), Status::Alive, 1));
    let records = own.chain([instance("web-02", "other", other, 1)]);
    let port = Port {
        kind: "tcp".to_owned(),
        port: 8080,
        service_port: 80,
        ip: "192.0.2.1".to_owned(),
        reachability: catalog::PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    };
    merged(Vec::from_iter(records.map(|record| InstanceRecord {
        ports: Some(vec![port.clone()]),
        ..record
    })))
}

fn started(snapshot: Snapshot) -> (Arc<RequestHandler>, Agent) {
    let (handler, agent) = handler(snapshot);
    agent
        .views_tx
        .send_modify(|view| Arc::make_mut(view).is_routing = true);
    (handler, agent)
}

impl Agent {
    async fn obey(&mut self) -> DrainOperation {
        let request = self.host_drain_rx.recv().await.unwrap();
        let host =
            (request.operation != DrainOperation::Undrain).then_some(HostDrain { until: None });
        let kept = StoredDrains {
            revision: 1,
            host,
            ..StoredDrains::default()
        };
        request.reply_tx.send(kept).unwrap();
        request.operation
    }

    /// Responds to a confirmation request on behalf of the second host. Returns the number of
    /// instances in the request.
    async fn confirm_routing(&mut self, is_confirmed: bool) -> usize {
        let request = self.routing_rx.recv().await.unwrap();
        let (host, after) = ("web-02".to_owned(), Duration::ZERO);
        let mut applied = RouteAckResult::default();
        match is_confirmed {
            true => applied.confirmed.push(HostRouteAck { host, after }),
            false => applied.unconfirmed.push(host),
        }
        request.applied_tx.send(applied).unwrap();
        request.instances.len()
    }
}

#[tokio::test]
#[ignore = "needs jsonschema; tests/run runs it"]
async fn host_must_confirm_every_batch_and_unseen_connections_are_null() {
    let (handler, mut agent) = started(catalog(300, Status::Alive));
    let (reply, ()) = tokio::join!(
        handler.send(head("POST", "/api/v2/host/drain", &[])),
        async {
            agent.obey().await;
            assert_eq!(agent.confirm_routing(true).await, 256);
            assert_eq!(agent.confirm_routing(false).await, 44);
        }
    );
    let document = reply.json();
    let applied = json!({"confirmed": [], "unconfirmed": ["web-02"], "not_asked": []});
    assert_eq!(document["applied"], applied);
    assert_eq!(
        document["instances"][299].get("connections"),
        Some(&Value::Null)
    );
    assert_eq!(description::violations("HostCommanded")(&document), [""; 0]);
}

#[tokio::test]
async fn drain_is_taken_back_if_the_other_host_is_drained_at_the_same_time() {
    let (handler, mut agent) = started(catalog(1, Status::Alive));
    let (reply, ()) = tokio::join!(
        handler.send(head("POST", "/api/v2/host/drain", &[])),
        async {
            agent.obey().await;
            agent.publish(|snapshot| *snapshot = catalog(1, Status::Draining));
            agent.confirm_routing(true).await;
            assert_eq!(agent.obey().await, DrainOperation::Undrain);
        }
    );
    assert_eq!(reply.status, 409);
    assert!(
        reply.text().contains("web-01 is not drained"),
        "{}",
        reply.text()
    );
}
