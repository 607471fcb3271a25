//! The answer of one agent to the question for its problems.

use deploy_state::{ProjectHosts, ServiceStatus};
use problem::Problem;
use serde::{Deserialize, Serialize};

use super::releases::Release;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    pub(super) problems: Vec<Problem>,
    /// `None` if its engine has not answered.
    pub(super) releases: Option<Vec<Release>>,
    pub(super) statuses: Vec<ServiceStatus>,
    pub(super) projects: Vec<ProjectHosts>,
}
