//! The options of `sidecar compose`, `deploy` and `up`. Also defines the *stages* into which `up`
//! divides a deploy: batches of steps that it asks one host to run.

use std::{collections::BTreeSet, num::NonZeroUsize, time::Duration};

use serde::{Deserialize, Serialize};

/// The options of a deploy. Each field holds the value of the command-line flag with the field's
/// name. `sidecar up` passes these options to every host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeployOptions {
    pub dry_run: bool,
    pub recreate: Vec<String>,
    pub pull: bool,
    pub no_build: bool,
    pub no_jobs: bool,
    pub parallel: Option<NonZeroUsize>,
    pub remove_orphans: bool,
    pub timeout: Option<Duration>,
    pub watch: Option<Duration>,
    pub force: bool,
    pub move_data: bool,
    pub renew_stand_ins: bool,
    pub profiles: Vec<String>,
}

/// One stage of a deploy: a batch of steps that `sidecar up` asks a host to run. Every stage also
/// updates the host's stand-ins. This type is part of the SSH protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DeployStage {
    /// The services placed on the host from this stage on.
    pub services: Vec<String>,
    /// The services whose data moves in this run.
    pub moving: Vec<String>,
    /// The moving services that start again on their old host if they fail on the new one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reversible: Vec<String>,
    /// The mounts that the moving services have changed on their old hosts. A copy does not show that.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changed_mounts: Vec<ChangedMount>,
    /// The services that are moving to this host but have not arrived yet. Their stand-ins start
    /// here while the services still run on their old host.
    pub arriving: Vec<String>,
    #[serde(rename = "stage")]
    pub kind: DeployStageKind,
    /// The services that this stage acts on. For the preflight checks, these are the services named
    /// on the command line.
    pub subjects: Vec<String>,
    /// The IDs of containers that must restart, either because a dependency restarts or because of
    /// `--recreate`. The host cannot compute this list, because `sidecar up` sends it only one part
    /// of the deploy at a time.
    pub restarted: Vec<String>,
    /// The services for which the user was already told that the old container stops before the new
    /// one starts.
    pub announced_stops: Vec<String>,
    /// Whether the run includes every host in sidecar.yaml.
    pub covers_all_hosts: bool,
    /// Whether the host should mention `--move-data` in its suggested fixes.
    pub has_move_flag: bool,
    /// Whether the host's agent has recorded the deploy's desired state. The host fills this in.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_tracked: bool,
    /// The IDs of the containers that the preflight checks found outdated. The host fills this in.
    /// It is `None` once an earlier part of the deploy has failed on this host, because the
    /// rollback may have restored containers that are not in the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outdated: Option<BTreeSet<String>>,
}

/// A mount that looks like configuration, but that its service has changed. Deploys store it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedMount {
    pub service: String,
    /// The path in the container.
    pub target: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeployStageKind {
    /// Starts containers without waiting for their health, which may depend on other hosts.
    Start,
    /// Waits for the health of started containers.
    Check,
    /// Runs all steps for the stage's services, with a rollback on failure. Jobs run in this stage.
    #[default]
    #[serde(rename = "Release")]
    Rollout,
    /// Removes the services that left the host, and replaces the containers whose links change as a
    /// result.
    Remove,
}
