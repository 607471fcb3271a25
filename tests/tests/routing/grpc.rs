//! gRPC through every proxy. The client is a `Grpc` health check that leads to the service's well-known address.

use blackbox::{AgentBuilder, Bootstrap, Envoy, GrpcHealth, Lab, PROXY_IP, Serving, Status};
use serde_json::json;

use crate::fixtures::{check::*, plane::*};

const GRPC: u16 = 10001;
const WEB: u16 = 10002;

/// Checks that a gRPC service and one that supports only HTTP/1.1 are both reached, without a label for either, and
/// that the content type of a request decides, not the HTTP version of its client.
fn serves_grpc(lab: &Lab, agent: AgentBuilder<'_>) {
    let host = lab.host(0);
    GrpcHealth::start(host, any(8001)).set("", Serving::Yes);
    let _web = respond(host, 8002, "web");
    let client = json!({
        "Service": { "Name": "client", "Ports": [{ "Type": "tcp", "Port": 8003 }] },
        "Check": { "Type": "Grpc", "Args": proxied(GRPC) },
    });
    let grpc = target("grpc", "http", 8001, GRPC);
    let services = [grpc, target("web", "http", 8002, WEB), client];
    let agent = agent.services(&services).start();
    wait_served(host, WEB, "web");
    wait("gRPC is served", || {
        agent.expect_instances("client", &[(&host.name, Status::Alive)])
    });
    for (port, content_type) in [
        (WEB, "text/plain"),
        (WEB, "application/grpc-web+proto"),
        (GRPC, "application/grpc+proto"),
        (GRPC, "application/grpc;charset=utf-8"),
    ] {
        let command = format!(
            "curl -s -o /dev/null -w %{{http_version}}:%{{http_code}} --http2-prior-knowledge \
             -H content-type:{content_type} http://{PROXY_IP}:{port}/"
        );
        let output = host.run(&Vec::from_iter(command.split(' ')));
        assert_eq!(output.stdout, b"2:200", "{content_type}: {output:?}");
    }
}

#[test]
fn every_proxy_serves_grpc_by_content_type() {
    for plane in [Plane::Builtin, Plane::Runtime, Plane::Classic, Plane::Envoy] {
        let lab = Lab::new(&[&format!("{plane:?}").to_lowercase()]);
        serves_grpc(&lab, plane.on(&lab, 0).agent(&[]));
    }
}

#[test]
fn envoy_serves_grpc_with_state_of_the_world_xds() {
    let lab = Lab::new(&["solo"]);
    let _envoy = Envoy::start(&lab, 0, &Bootstrap::sotw());
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_PROXY", "envoy");
    serves_grpc(&lab, agent);
}
