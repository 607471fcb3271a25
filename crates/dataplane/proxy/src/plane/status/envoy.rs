//! Status of the xDS server: for display only.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use problem::Problem;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Counters by xDS resource type.
pub type CountsByResourceType = BTreeMap<&'static str, u64>;

/// Status of the xDS server in `/api/v2/local`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EnvoyStatus {
    /// Address of the server; `None` while it cannot listen.
    pub listening: Option<SocketAddr>,
    /// Reason why the server cannot listen; `None` if it does.
    pub trouble: Option<String>,
    /// Whether the agent has started routing. Until then, the xDS server sends no responses.
    pub routing: bool,
    /// Number of resources, by type.
    #[serde(skip_deserializing)]
    pub resources: BTreeMap<&'static str, usize>,
    /// Open streams, one for each Envoy.
    pub streams: Vec<XdsStreamStatus>,
    /// Number of streams that were rejected because too many were open.
    pub streams_refused: u64,
    /// Resources that at least one Envoy rejects, at most 1,024 of them.
    pub rejected: Vec<RejectedResourceStatus>,
    /// Number of sent responses, by resource type.
    #[serde(skip_deserializing)]
    pub responses: CountsByResourceType,
    /// Number of accepted responses, by resource type.
    #[serde(skip_deserializing)]
    pub acks: CountsByResourceType,
    /// Number of rejected responses, by resource type.
    #[serde(skip_deserializing)]
    pub nacks: CountsByResourceType,
}

impl EnvoyStatus {
    pub(super) fn problems(&self) -> Vec<Problem> {
        let rejected = self.rejected.iter();
        let problems = rejected.map(|resource| {
            let what = format!("Envoy rejected a resource: {} {}", resource.kind, resource.name);
            Problem::failed("envoy", what)
                .with_subject(&resource.name)
                .with_cause(&resource.words)
                .with_remedy("correct the labels or settings of that service; other resources are not affected")
        });
        problems.collect()
    }
}

/// Status of one Envoy's open xDS stream.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "StreamStatus")]
pub struct XdsStreamStatus {
    /// Node ID of the Envoy; empty until it has sent one.
    pub node: String,
    /// Variant of the xDS protocol: `sotw` (state of the world) or `delta`.
    #[serde(skip_deserializing)]
    pub protocol: &'static str,
    /// Whether the Envoy has received all current resources.
    pub settled: bool,
    /// Number of resources that the Envoy has accepted, by type.
    #[serde(skip_deserializing)]
    pub held: BTreeMap<&'static str, usize>,
}

/// An xDS resource that at least one Envoy has rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RejectedStatus")]
pub struct RejectedResourceStatus {
    /// Type of the resource: `cluster`, `endpoints` or `listener`.
    pub kind: String,
    /// Name of the resource: `<service>:<ServicePort>`, followed by `:grpc` if it is for gRPC
    /// requests only.
    pub name: String,
    /// Envoy's error message for the rejection.
    pub words: String,
    /// Node IDs of the Envoys that reject the resource.
    pub nodes: BTreeSet<String>,
}
