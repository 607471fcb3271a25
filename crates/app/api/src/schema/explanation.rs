//! The response of `/api/v2/explain`.

use problem::DiagnosticStep;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Explanation of why a service, an instance or a port is routed on a host or not.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Explanation {
    /// The service name, instance ID or port that the request asked about.
    pub subject: String,
    /// Name of the service of the selected instances; null if there are none, or several.
    #[serde(default)]
    pub service: Option<String>,
    /// Name of the host whose routes are explained.
    pub host: String,
    /// Whether traffic reaches the requested port, or at least one of the selected instances.
    pub routed: bool,
    pub parts: Vec<ExplanationSection>,
}

/// Explanation of one instance, or of one port.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Part")]
pub struct ExplanationSection {
    pub title: String,
    pub routed: bool,
    /// The steps of the explanation, in order from the container to the client.
    pub steps: Vec<DiagnosticStep>,
}
