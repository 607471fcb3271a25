//! Request and response types of `/api/v2`. The agent writes them, the CLI reads them, and
//! `openapi.json` is generated from them, with the doc comments as descriptions.
//!
//! JSON keys are a contract with clients: they may be added, but never changed. A client may talk
//! to an agent of another version, so missing keys take their defaults, unknown keys are ignored,
//! and most enums preserve unknown values.

mod admissions;
mod agent;
mod causes;
mod condition;
mod events;
mod explanation;
mod hosts;
mod problems;
mod routing;
mod services;
mod summary;

pub use api_types::*;
pub use cluster_state::status::{
    BlockedUdpPath, ClusterStatus, Reachability, ReachabilityState, SeedStatus,
    UnreachableInstance, UnreachablePeer,
};
pub use discovery::{SourceStatus, SubjectDiagnostics};
pub use drivers::companion::COMPANION_NAME;
pub use guest::{GuestPort, GuestStatus, PortState};
pub use health::CheckStatus;
pub use proxy::calls::CallCountUnit;
pub use sys::json::encode_to_string as encode;
pub use traffic::{
    CallerKind, CallerTraffic, HostTrafficCoverage, InstanceTraffic, ServiceTraffic,
    TrafficSummary, VersionTraffic,
};

pub use self::{
    admissions::*, agent::*, events::*, explanation::*, hosts::*, problems::*, routing::*,
    services::*,
};
pub(crate) use self::{condition::ServiceConditionInputs, summary::instances_by_service};

/// Encodes a response as indented JSON, for endpoints that people also read.
pub(crate) fn to_pretty_json(document: &impl serde::Serialize) -> String {
    serde_json::to_string_pretty(document)
        .expect("invariant: documents have only plain keys and values")
}
