//! The deploy events and statuses that the CLI and the agents exchange.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::baseline::PreDeployBaseline;
use api_types::{DeployProgress, DifferenceKind};

/// Suffix of the commit hash if the checkout has uncommitted changes.
pub const DIRTY_SUFFIX: &str = "-dirty";

/// A version of a project. Both fields are null if the version is unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProjectRevision {
    /// The Git commit, followed by `-dirty` if the checkout has changes.
    pub commit: Option<String>,
    /// A checksum of the files and variables that `sidecar up` has sent.
    pub checksum: Option<String>,
}

impl ProjectRevision {
    pub fn is_known(&self) -> bool {
        *self != Self::default()
    }

    /// Returns the commit, unless the checkout had uncommitted changes.
    pub fn commit_unless_dirty(&self) -> Option<&str> {
        self.commit
            .as_deref()
            .filter(|commit| !commit.ends_with(DIRTY_SUFFIX))
    }

    /// Whether two revisions are known to be different.
    pub fn differs_from(&self, other: &Self) -> bool {
        let checksums = self.checksum.as_ref().zip(other.checksum.as_ref());
        let known = checksums.or_else(|| self.commit.as_ref().zip(other.commit.as_ref()));
        known.is_some_and(|(own, other)| {
            own.trim_end_matches(DIRTY_SUFFIX) != other.trim_end_matches(DIRTY_SUFFIX)
        })
    }
}

impl fmt::Display for ProjectRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.commit, &self.checksum) {
            (Some(commit), Some(checksum)) if commit.ends_with(DIRTY_SUFFIX) => {
                write!(f, "{commit}-{checksum}")
            }
            (Some(name), _) | (None, Some(name)) => f.write_str(name),
            (None, None) => f.write_str("unknown"),
        }
    }
}

/// The progress of a deploy on one host.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DeployEvent {
    /// The deploy has begun, with this desired state. No container has changed yet.
    Began(DesiredDeployState),
    /// These services run the new revision, and have passed their checks.
    Passed {
        services: Vec<String>,
        /// The highest acceptable share of failed calls for these services; null if their calls are
        /// not evaluated.
        error_limit: Option<f64>,
    },
    /// All steps of a deploy of the whole project have succeeded.
    Finished,
    /// The last check has passed, or the project has been taken down.
    Succeeded {
        /// Whether the command reached every host of the project. If so, any host that took no part
        /// in the command no longer belongs to the project.
        covers_all_hosts: bool,
    },
    /// A step of the deploy failed. The agent keeps the desired state, and records whether the
    /// project has any containers at this point.
    Failed,
    /// The host no longer has a desired state for the project: it was taken down, or left to plain
    /// Compose.
    Withdrawn,
}

/// What a host should run after a deploy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "DeployGoal")]
pub struct DesiredDeployState {
    /// The revision to deploy; null if the files of the previous deploy are used again.
    pub revision: Option<ProjectRevision>,
    /// The names of the cluster members that take part in the deploy.
    pub hosts: Vec<String>,
    /// Whether the deploy covers only some services. The others then keep their earlier desired
    /// state.
    pub is_partial: bool,
    /// The desired state of each service except jobs, by its name in the Compose file.
    pub services: BTreeMap<String, DesiredServiceState>,
}

/// What a host should run of one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ServiceGoal")]
pub struct DesiredServiceState {
    /// The service's name in the cluster.
    pub qualified: String,
    /// The number of containers to run; 0 for a service that leaves the host.
    pub replicas: usize,
    /// Whether the service declares no port.
    pub is_worker: bool,
    /// Whether the service may exit with code 0 and stay stopped.
    pub may_finish: bool,
    /// Whether the deploy has to do anything for the service on this host.
    pub has_work: bool,
    /// The IDs of the containers that the deploy replaces or removes.
    pub outdated: BTreeSet<String>,
}

/// The services of a project, compared with the last deploy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeployStatus {
    pub services: Vec<ServiceStatus>,
}

/// The state of one service on one host, compared with the last deploy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceStatus {
    pub host: String,
    pub project: String,
    /// The service's name in the Compose file.
    pub service: String,
    /// The service's name in the cluster.
    pub qualified: String,
    /// The revision that should run.
    pub revision: ProjectRevision,
    /// The service's progress in the last deploy: `excluded`, `unchanged`, `pending` or `passed`.
    pub progress: DeployProgress,
    /// Whether the last deploy is still running.
    pub is_deploying: bool,
    /// Whether the service was working when the last deploy began.
    pub was_serving: bool,
    pub baseline: PreDeployBaseline,
    pub containers: Vec<ContainerStatus>,
    /// How the service differs from its desired state; null if it runs as it should.
    pub difference: Option<DesiredStateMismatch>,
    /// A suspicious change in behaviour that does not fail a deploy, or null. It is set if a
    /// container now exits with code 0 and is restarted, although the service did not do so before
    /// the deploy.
    pub warning: Option<DesiredStateMismatch>,
    /// The calls to the service's new containers in the last minute; null if they are not
    /// evaluated.
    pub calls: Option<CallCount>,
}

impl ServiceStatus {
    pub fn running(&self) -> impl Iterator<Item = &ContainerStatus> {
        self.containers
            .iter()
            .filter(|container| container.is_running)
    }

    pub fn has_new_container(&self, id: &str) -> bool {
        self.running()
            .any(|container| container.id == id && !container.is_outdated)
    }

    /// Returns how the service differs from its desired state. Returns `None` if it does not
    /// differ, or if a running deploy has yet to reach the service, so that a difference is
    /// expected.
    pub fn settled_difference(&self) -> Option<&DesiredStateMismatch> {
        let is_expected = self.is_deploying && self.progress == DeployProgress::Pending;
        self.difference.as_ref().filter(|_| !is_expected)
    }

    /// Returns the problem to show for this service. If `difference` is set, this is
    /// [`Self::settled_difference`]. Otherwise it is `warning`.
    pub fn problem_to_show(&self) -> Option<&DesiredStateMismatch> {
        match self.difference {
            Some(_) => self.settled_difference(),
            None => self.warning.as_ref(),
        }
    }
}

/// The hosts of a project, as recorded by one of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectHosts {
    pub project: String,
    /// The members that took part in this host's last deploy.
    pub of_last_deploy: Vec<String>,
    /// The hosts that belong to the project now. These are the hosts of the last successful `up` or
    /// `down` that reached all hosts, plus the hosts of all later deploys. `None` until there has
    /// been such a command.
    pub current: Option<BTreeSet<String>>,
}

/// A container of a service.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ContainerStatus {
    pub id: String,
    pub name: String,
    pub revision: ProjectRevision,
    pub is_outdated: bool,
    /// Whether the container was created after the last deploy began.
    pub is_new: bool,
    /// Whether the container is running, paused, or waiting for a restart.
    pub is_running: bool,
}

impl ContainerStatus {
    /// Describes the container's revision, and whether it is old, new or unchanged in the last
    /// deploy.
    pub fn describe_revision(&self) -> String {
        let age = match (self.is_outdated, self.is_new) {
            (true, _) => "old",
            (false, true) => "new",
            (false, false) => "unchanged",
        };
        if self.revision.is_known() {
            format!("{} ({age})", self.revision)
        } else {
            format!("the {age} version")
        }
    }
}

/// The reason why a service does not run as it should.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "Difference")]
pub struct DesiredStateMismatch {
    /// The kind of difference: `outdated`, `stopped`, `restarting` or `unhealthy`.
    pub kind: DifferenceKind,
    /// The ID of the new container that has failed, if there is one.
    pub container: Option<String>,
    /// The number of times that the failed container has restarted.
    pub restarts: u64,
    /// A human-readable description of the difference.
    pub text: String,
}

/// The numbers of total and failed calls to a set of containers.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CallCount {
    pub total: u64,
    pub errors: u64,
    /// The highest acceptable share of failed calls.
    pub error_limit: f64,
}
