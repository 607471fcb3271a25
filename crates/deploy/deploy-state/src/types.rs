//! The deploy events and statuses that the CLI and the agents exchange.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::baseline::Baseline;
use api_types::{DeployProgress, DifferenceKind};

/// Suffix of the commit hash if the checkout has uncommitted changes.
pub const DIRTY_SUFFIX: &str = "-dirty";

/// A version of a project. Both keys are null if it is unknown.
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
    pub fn clean_commit(&self) -> Option<&str> {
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
    /// No container has changed yet.
    Began(DeployGoal),
    /// These services run the new revision, and have passed their checks.
    Passed {
        services: Vec<String>,
        /// The share of failed calls that they may have; null if their calls are not judged.
        error_limit: Option<f64>,
    },
    /// All steps of a deploy of the whole project have succeeded.
    Finished,
    /// The last check has passed, or the project has been taken down.
    Succeeded {
        /// Whether the command has reached every host of the project, so that any other is no longer one.
        covers_all_hosts: bool,
    },
    /// A step failed. The goal stays, and the agent notes whether the project has containers by now.
    Failed,
    /// Nothing has to run any more: the project was taken down, or left to plain Compose.
    Withdrawn,
}

/// What a host should run after a deploy.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DeployGoal {
    /// Null for that of the previous deploy, whose files are used again.
    pub revision: Option<ProjectRevision>,
    /// The names of the members that take part.
    pub hosts: Vec<String>,
    /// Whether the other services keep their earlier goals.
    pub is_partial: bool,
    /// By their names in the Compose file, without jobs.
    pub services: BTreeMap<String, ServiceGoal>,
}

/// What a host should run of one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceGoal {
    /// Its name in the cluster.
    pub qualified: String,
    /// 0 for a service that leaves the host.
    pub replicas: usize,
    /// Whether it declares no port.
    pub is_worker: bool,
    /// Whether it may exit with 0 and stay stopped.
    pub may_finish: bool,
    /// Whether the deploy has a step for it.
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

/// One service on one host.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ServiceStatus {
    pub host: String,
    pub project: String,
    /// Its name in the Compose file.
    pub service: String,
    /// Its name in the cluster.
    pub qualified: String,
    /// The revision that should run.
    pub revision: ProjectRevision,
    /// Its part in the last deploy: `excluded`, `unchanged`, `pending` or `passed`.
    pub progress: DeployProgress,
    /// Whether that deploy still runs.
    pub is_deploying: bool,
    /// Whether it worked when that deploy began.
    pub was_serving: bool,
    pub baseline: Baseline,
    pub containers: Vec<ContainerStatus>,
    /// Null if it runs as it should.
    pub difference: Option<Difference>,
    /// A possible difference, which fails no deploy: a container exits with 0 and is restarted, unlike before.
    pub warning: Option<Difference>,
    /// The calls of its new containers in the last minute; null if they are not judged.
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

    /// Returns the difference from the desired state, unless a running deploy is about to resolve
    /// it.
    pub fn persistent_difference(&self) -> Option<&Difference> {
        let is_expected = self.is_deploying && self.progress == DeployProgress::Pending;
        self.difference.as_ref().filter(|_| !is_expected)
    }

    /// Returns [`Self::persistent_difference`] if the service has a difference, and its warning
    /// otherwise.
    pub fn reported_difference(&self) -> Option<&Difference> {
        match self.difference {
            Some(_) => self.persistent_difference(),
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
    /// The hosts of the last successful `up` or `down` that reached all hosts, plus those of all
    /// later deploys. `None` until there has been such a command.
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
    /// Whether it was created since the last deploy began.
    pub is_new: bool,
    /// Also true while it is paused, or waits for a restart.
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
pub struct Difference {
    /// `outdated`, `stopped`, `restarting` or `unhealthy`.
    pub kind: DifferenceKind,
    /// The ID of the new container that has failed, if there is one.
    pub container: Option<String>,
    /// The number of its restarts.
    pub restarts: u64,
    /// A sentence for people.
    pub text: String,
}

/// The calls of some containers.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CallCount {
    pub total: u64,
    pub errors: u64,
    /// The share of errors that is accepted.
    pub error_limit: f64,
}
