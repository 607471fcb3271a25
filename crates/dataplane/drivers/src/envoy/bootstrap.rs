//! Bootstrap file for Envoy: `sidecar envoy-bootstrap`.
//!
//! It has the settings used with Go Sidecar, plus some that make Envoy reconnect soon after an
//! agent outage: a short retry backoff, and keepalive pings that detect an agent that vanished
//! without closing the connection.

use std::net::SocketAddr;

use serde_json::{Value, json};

/// Name of the Envoy cluster, in the bootstrap file, that points to the agent's xDS server.
const XDS_CLUSTER_NAME: &str = "sidecar";

/// Parameters of the Envoy bootstrap file.
#[derive(Debug, Clone)]
pub struct BootstrapConfig {
    /// The node ID that Envoy reports to the xDS server. It is used only for display.
    pub node: String,
    /// Name of the sidecar gossip cluster; for display only.
    pub cluster_name: String,
    /// Port of the agent's xDS server on 127.0.0.1.
    pub port: u16,
    /// Whether Envoy uses the state-of-the-world xDS protocol instead of the delta protocol.
    pub sotw: bool,
    /// Address of Envoy's administration interface; `None` disables it.
    pub admin: Option<SocketAddr>,
}

impl BootstrapConfig {
    /// Returns the file as JSON. Envoy reads it if the file name ends with `.json` or `.yaml`.
    pub fn to_json(&self) -> Value {
        let api_type = if self.sotw { "GRPC" } else { "DELTA_GRPC" };
        let ads = json!({ "ads": {}, "resource_api_version": "V3" });
        let address = |at: SocketAddr| json!({ "socket_address": { "address": at.ip().to_string(), "port_value": at.port() } });
        let agent = SocketAddr::from(([127, 0, 0, 1], self.port));
        let mut document = json!({
            "node": { "id": self.node, "cluster": self.cluster_name },
            "dynamic_resources": {
                "ads_config": {
                    "api_type": api_type,
                    "transport_api_version": "V3",
                    "set_node_on_first_message_only": true,
                    "grpc_services": [{ "envoy_grpc": {
                        "cluster_name": XDS_CLUSTER_NAME,
                        "retry_policy": { "retry_back_off": {
                            "base_interval": "0.1s", "max_interval": "0.5s",
                        } },
                    } }],
                },
                "cds_config": ads,
                "lds_config": ads,
            },
            "static_resources": { "clusters": [{
                "name": XDS_CLUSTER_NAME,
                "type": "STATIC",
                "connect_timeout": "1s",
                "typed_extension_protocol_options": {
                    "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": {
                        "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
                        "explicit_http_config": { "http2_protocol_options": {
                            "connection_keepalive": { "interval": "30s", "timeout": "10s" },
                        } },
                    },
                },
                "load_assignment": {
                    "cluster_name": XDS_CLUSTER_NAME,
                    "endpoints": [{ "lb_endpoints": [{ "endpoint": { "address": address(agent) } }] }],
                },
            }] },
        });
        if let Some(admin) = self.admin {
            document["admin"] = json!({ "address": address(admin) });
        }
        document
    }
}
