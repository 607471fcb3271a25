//! The mount sources in which the services of this host keep data, and the results of scanning
//! them.

use std::path::{Path, PathBuf};

use catalog::Timestamp;
use serde::{Deserialize, Serialize};

use crate::options::ChangedMount;

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(rename_all = "kebab-case")]
pub enum MountSource {
    /// A named volume, by its name in Docker.
    #[display("the volume {_0}")]
    Volume(String),
    /// An anonymous volume, by its ID. Compose passes it from one container of a service to the
    /// next, and loses it with `down`.
    #[display("the anonymous volume {_0}")]
    Anonymous(String),
    /// A directory or file of the host, without symbolic links.
    #[display("{}", _0.display())]
    Path(PathBuf),
}

/// A record that a service uses a mount source for data. It is derived from a container, and stored
/// with the host's list of services, so that it survives when `down` removes the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataMountRecord {
    pub service: String,
    /// The mount's path in the container.
    pub path: String,
    #[serde(rename = "place")]
    pub source: MountSource,
    pub since: Timestamp,
    /// Whether the service has since moved to another mount source or host.
    #[serde(default)]
    pub is_former: bool,
}

/// Result of scanning a volume or bind mount.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScannedMountSummary {
    pub files: MountFilesKind,
    /// Whether there is evidence that the source was really used, rather than just copied here:
    /// Compose created the volume, or a process wrote the data in place.
    pub shows_use: bool,
    /// When the source was created or filled.
    pub(crate) filled_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum MountFilesKind {
    /// The mount source does not exist.
    #[default]
    Missing,
    None,
    /// The source has files, such as configuration or scripts, but no sign that a container wrote
    /// them.
    Unwritten,
    Data,
}

/// The scan results for the mount sources that matter to this run.
#[derive(Debug, Default)]
pub struct MountScanResults {
    /// The time of the scan.
    pub(crate) at: Option<Timestamp>,
    pub(crate) contents: Vec<(MountSource, ScannedMountSummary)>,
    /// The directories that a service stops mounting, and that hold only logs.
    pub(crate) log_directories: Vec<MountSource>,
    /// The mounts that look like configuration, but that their service has changed.
    pub(crate) changed_mounts: Vec<ChangedMount>,
    pub(crate) foreign_mounts: Vec<ForeignMount>,
    /// The names of the containers in other projects that have the same services as this one.
    pub(crate) similar_containers: Vec<String>,
}

/// A data mount of a running container of another project.
#[derive(Debug)]
pub struct ForeignMount {
    pub(crate) project: String,
    pub(crate) container: String,
    pub(crate) record: DataMountRecord,
}

/// Adds `record` to `records`. If the same mount is already recorded, marks it as in use again
/// instead.
pub(crate) fn upsert_record(records: &mut Vec<DataMountRecord>, record: &DataMountRecord) {
    match records.iter_mut().find(|known| known.is_same_mount(record)) {
        Some(known) => known.is_former = false,
        None => records.push(record.clone()),
    }
}

impl MountScanResults {
    pub(crate) fn contents_of(&self, source: Option<&MountSource>) -> ScannedMountSummary {
        let found = self
            .contents
            .iter()
            .find(|(known, _)| Some(known) == source);
        found.map(|(_, contents)| *contents).unwrap_or_default()
    }
}

impl ScannedMountSummary {
    pub(crate) fn has_files(self) -> bool {
        self.files > MountFilesKind::None
    }
}

impl From<MountFilesKind> for ScannedMountSummary {
    fn from(files: MountFilesKind) -> Self {
        Self {
            files,
            ..Self::default()
        }
    }
}

impl DataMountRecord {
    /// Whether a path of the container lies in this mount.
    pub(crate) fn contains(&self, path: &str) -> bool {
        Path::new(path).starts_with(&self.path)
    }

    pub(crate) fn is_same_mount(&self, other: &Self) -> bool {
        (&self.service, &self.path, &self.source) == (&other.service, &other.path, &other.source)
    }
}

impl MountSource {
    /// The volume's name in Docker; `None` for a bind mount.
    pub fn volume(&self) -> Option<&str> {
        match self {
            Self::Volume(name) | Self::Anonymous(name) => Some(name),
            Self::Path(_) => None,
        }
    }

    /// The volume's name or the path, as `docker run --volume` takes it.
    pub fn name(&self) -> String {
        match self {
            Self::Volume(name) | Self::Anonymous(name) => name.clone(),
            Self::Path(path) => path.display().to_string(),
        }
    }

    pub fn is_anonymous(&self) -> bool {
        matches!(self, Self::Anonymous(_))
    }
}
