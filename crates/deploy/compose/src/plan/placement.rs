//! The *placement* records which services run on this host, and the other decisions of a run. It is
//! stored in the override file's header, which also identifies the file as sidecar's.
//!
//! Stored data calls the placement the host's *choice*.

use std::collections::{BTreeMap, BTreeSet};

use docker::{Volume, is_for_logs_or_sockets};
use problem::Problem;
use serde::{Deserialize, Serialize};

use crate::{
    files::names::OVERRIDE_HEADER,
    options::ChangedMount,
    project::{DataMountRecord, LocalContainer, MountSource, SavedContainerMetadata},
    rules::PreflightCheckId,
};

/// Prefix of the comment line in the override file that holds the placement. Future versions must
/// still be able to read this format.
const PLACEMENT_COMMENT_PREFIX: &str = "# sidecar-compose-1: ";

/// The decisions of one deploy on this host, above all which services run here. The next deploy
/// keeps as many of them as it can, since Compose recreates each container whose settings change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    pub project: String,
    /// Whether the override file sets the project's name, so that plain Compose acts on this
    /// project. That is only safe in a directory uploaded by `sidecar up`, which is known to belong
    /// to a single project.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sets_name: bool,
    /// The directory of the first Compose file, which `sidecar up` must be able to find even after
    /// a `down`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub directory: Option<String>,
    /// The names of the Compose files and env files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<String>,
    /// The services that the user selected to run on this host.
    pub services: BTreeSet<String>,
    /// Service names that are announced to the cluster, so that other hosts can tell this project
    /// from another with the same name.
    pub announced: BTreeSet<String>,
    /// The services that have an extra stand-in for their callers on this host, or had one before.
    pub doubled: BTreeSet<String>,
    /// The services that run here with the label `SidecarDirect`, now or in an earlier run. Their
    /// callers may have been created without a link to a stand-in.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) direct: BTreeSet<String>,
    /// The services that are replaced by a stand-in on this host, each with that stand-in's
    /// settings.
    pub stand_ins: BTreeMap<String, PersistedStandInSettings>,
    /// The settings that sidecar inferred for the services that run here, including one-off
    /// commands. They are stored because inspecting a container cannot tell them apart from the
    /// settings of its image.
    pub(crate) guesses: BTreeMap<String, InferredServiceSettings>,
    /// The stateful services that the user chose to run here as a second copy, although another
    /// host runs them too.
    pub copies: BTreeSet<String>,
    /// The Compose profiles that the user has given with `--profile`. `None` if version 0.4.0 wrote
    /// the placement.
    pub profiles: Option<BTreeSet<String>>,
    /// The services in active profiles that version 0.4.0 set up on this host as one-off commands
    /// for `docker compose run`, because the user had not selected them. They keep that role until
    /// the user selects them explicitly.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub kept_tools: BTreeSet<String>,
    /// Services that the user has given the proxy mode `http`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub http: BTreeSet<String>,
    /// Whether the user passes the override file explicitly to each Compose command, judging by the
    /// most recent containers.
    pub is_passed: bool,
    /// Whether the current containers were created with the override file without the user passing
    /// it: either `COMPOSE_FILE` listed it, or `sidecar deploy` passed it. Such containers do not
    /// show whether the user's next Compose command will pass the file.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub was_listed: bool,
    /// Services that the user selected, but that the Compose file no longer has, as after a
    /// rollback. They are selected again if they reappear in the file.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub missing: BTreeSet<String>,
    /// The volumes and directories in which services on this host store data, or did so before.
    #[serde(skip_serializing_if = "Vec::is_empty", rename = "usages")]
    pub(crate) records: Vec<DataMountRecord>,
    /// The mounts that look like configuration, but that their service has changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) changed_mounts: Vec<ChangedMount>,
    /// The saved facts about the containers that `sidecar down` has stopped or removed. An entry is
    /// kept until its service runs again.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub saved_containers: Vec<SavedContainerMetadata>,
    /// Failed checks that the user has overridden.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", rename = "overruled")]
    pub(crate) overridden: BTreeSet<PreflightCheckId>,
    /// The failed checks that the user has overridden, as version 0.4.0 has stored them: each
    /// check is identified by a sentence that describes it.
    #[serde(rename = "insisted")]
    pub(crate) overridden_sentences: BTreeSet<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PersistedStandInSettings {
    pub has_check: bool,
    /// Whether the stand-in starts even if its service's profiles are not enabled.
    pub is_active: bool,
    /// The host on which the replaced service was last seen with data. It is stored because the
    /// cluster forgets a stopped instance.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_host: Option<String>,
    /// Ports that the replaced service's image exposes, if a reverse proxy may look for them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub image_ports: BTreeSet<String>,
}

/// Settings of a service that are inferred from the other services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InferredServiceSettings {
    /// The ports that the service does not declare but that others use; see
    /// `Project::undeclared_referenced_ports`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) ports: Vec<String>,
    /// Whether the service looks like a background worker without a health check; see
    /// `Project::is_unchecked_worker`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_worker: bool,
}

impl Placement {
    /// Parses the previous deploy's decisions from the header of an override file. Returns `None`
    /// if sidecar did not write the file.
    pub fn from_override_file(text: &str) -> Option<Self> {
        let placement = text
            .lines()
            .find_map(|line| line.strip_prefix(PLACEMENT_COMMENT_PREFIX))?;
        sys::json::decode(placement).ok()
    }

    /// Returns the placement to store after `sidecar down --volumes`. It keeps only the services
    /// that still have data on this host.
    pub fn retain_with_data(
        mut self,
        remaining: &[Volume],
        is_empty: fn(&MountSource) -> bool,
    ) -> Self {
        let exists = |record: &DataMountRecord| {
            record
                .source
                .volume()
                .is_none_or(|name| remaining.iter().any(|volume| volume.name == name))
        };
        let holds_data = |record: &DataMountRecord| {
            !is_empty(&record.source) && !is_for_logs_or_sockets(&record.path)
        };
        let with_data = self
            .records
            .iter()
            .filter(|record| exists(record) && holds_data(record));
        let with_data = BTreeSet::from_iter(with_data.map(|record| record.service.clone()));
        let remains =
            |record: &DataMountRecord| exists(record) && with_data.contains(&record.service);
        self.records.retain(remains);
        for container in &mut self.saved_containers {
            container.records.retain(remains);
        }
        self.services.retain(|name| {
            self.records
                .iter()
                .any(|record| record.service == *name && !record.is_former)
        });
        Self {
            project: self.project,
            sets_name: self.sets_name,
            directory: self.directory,
            services: self.services,
            records: self.records,
            saved_containers: self.saved_containers,
            profiles: Some(BTreeSet::new()),
            ..Self::default()
        }
    }

    /// Returns the containers that `sidecar down` saved, for those services that have no container
    /// in `present`.
    pub(crate) fn saved_missing_from(&self, present: &[LocalContainer]) -> Vec<LocalContainer> {
        let is_removed = |saved: &&SavedContainerMetadata| {
            present.iter().all(|other| other.service != saved.service)
        };
        self.saved_containers
            .iter()
            .filter(is_removed)
            .map(SavedContainerMetadata::to_container)
            .collect()
    }

    pub(crate) fn is_from_version_0_4_0(&self) -> bool {
        !self.project.is_empty() && self.profiles.is_none()
    }

    /// Records that the user has overridden a check.
    pub fn record_check_overridden(&mut self, check: PreflightCheckId) {
        self.overridden.insert(check);
    }

    pub fn was_failed_check_forced(&self, check: &PreflightCheckId) -> bool {
        let sentence = check.legacy_sentence();
        self.overridden.contains(check)
            || sentence.is_some_and(|sentence| self.overridden_sentences.contains(&sentence))
    }

    /// Warns if the Compose files differ from the previous run's. A forgotten `-f` would replace
    /// production settings with development ones.
    pub fn changed_files_warning(&self, files: &[String]) -> Option<Problem> {
        (!self.files.is_empty() && self.files != files).then(|| {
            Problem::warning(
                "compose",
                format!(
                    "this run uses {}, but the previous one used {}",
                    files.join(" and "),
                    self.files.join(" and ")
                ),
            )
            .with_remedy(
                "if that is a mistake, run the command again with the previous -f and --env-file \
                 flags",
            )
        })
    }

    pub fn override_file_header(&self) -> String {
        let name = if self.sets_name {
            format!("name: {:?}\n", self.project)
        } else {
            String::new()
        };
        format!(
            "{OVERRIDE_HEADER} for this host. Do not edit or commit it.\n\
             # Run the command again after each change of the project.\n{PLACEMENT_COMMENT_PREFIX}{}\n{name}",
            sys::json::encode_to_string(self)
        )
    }
}
