//! One agent's response to a query for its problems.

use deploy_state::{ProjectHosts, ServiceStatus};
use problem::Problem;
use serde::{Deserialize, Serialize};

use super::versions::ServiceVersion;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostProblemReport {
    pub(super) problems: Vec<Problem>,
    /// The image and revision of each service that the host runs; `None` if its Docker daemon did
    /// not respond.
    #[serde(rename = "releases")]
    pub(super) versions: Option<Vec<ServiceVersion>>,
    pub(super) statuses: Vec<ServiceStatus>,
    pub(super) projects: Vec<ProjectHosts>,
}
