//! An entry of a service's `volumes`, and its classification.

use std::path::{Path, PathBuf};

use catalog::Timestamp;
use discovery::docker::project::is_system_path;
use docker::{is_for_logs_or_sockets, is_temporary_files_path};
use serde::Deserialize;

use crate::project::{
    contents::{may_hold_data, resolve_symlinks},
    sections::{Volumes, unescape_dollars},
    storage::{DataMountRecord, MountSource},
};

/// The purpose of a mount. All decisions about a mount's data or uploaded files are based on its
/// role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MountRole {
    /// The mount is part of the host, such as Docker's socket, or is a tmpfs or scratch space.
    #[default]
    System,
    ReadOnly,
    /// The mount holds a text file or scripts, or lies below `/etc`. Unless its service
    /// [changes it](super::changed_mounts), it is writable only because the user omitted `:ro`.
    Config,
    /// The mount is a directory for logs or sockets, so it need not move with its service.
    Logs,
    Data,
}

impl MountRole {
    /// Classifies a writable bind mount by looking at its files. Being writable does not show that
    /// a mount holds data, since few users mark configuration and sockets as read-only.
    pub(crate) fn from_bind_source(path: &Path) -> Self {
        if is_system_path(path) {
            Self::System
        } else if may_hold_data(path) {
            Self::Data
        } else {
            Self::Config
        }
    }
}

/// Whether a service has data to protect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataPersistence {
    Stateless,
    /// The service has a data mount, but also the label `SidecarData=false`.
    Disposable,
    Stateful,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ServiceMount {
    #[serde(rename = "type")]
    pub(crate) kind: String,
    /// Name of a volume, or a path of the host; empty for an anonymous volume.
    pub source: String,
    pub target: String,
    pub read_only: bool,
    #[serde(skip)]
    pub role: MountRole,
    /// Whether the mount holds source code: it is the project directory or the service's build
    /// context.
    #[serde(skip)]
    pub is_source: bool,
    /// The resolved volume or host path. `None` for anonymous volumes and tmpfs.
    #[serde(skip)]
    pub real_source: Option<MountSource>,
}

impl ServiceMount {
    /// Sets `real_source` and `role`. `volumes` are the project's top-level volumes.
    pub(crate) fn resolve_source_and_role(&mut self, volumes: &Volumes) {
        let path = PathBuf::from(unescape_dollars(&self.source));
        (self.real_source, self.role) = match &*self.kind {
            "volume" if self.is_anonymous() && is_temporary_files_path(&self.target) => {
                (None, MountRole::System)
            }
            "volume" if self.is_anonymous() => (None, MountRole::Data),
            "volume" => {
                let volume = volumes.get(&self.source);
                let name = volume
                    .and_then(|volume| volume.name.as_ref())
                    .unwrap_or(&self.source);
                (Some(MountSource::Volume(name.to_owned())), MountRole::Data)
            }
            "bind" => (
                Some(MountSource::Path(resolve_symlinks(&path))),
                MountRole::from_bind_source(&path),
            ),
            _ => (None, MountRole::System),
        };
        self.role = match self.role {
            MountRole::System => MountRole::System,
            _ if self.read_only => MountRole::ReadOnly,
            MountRole::Data if is_for_logs_or_sockets(&self.target) => MountRole::Logs,
            role => role,
        };
    }

    /// Whether a service may store files in this mount.
    pub(crate) fn may_store_service_files(&self) -> bool {
        matches!(self.role, MountRole::Data | MountRole::Logs)
    }

    /// Whether the mount's target is this container path.
    pub(crate) fn has_target(&self, path: &str) -> bool {
        Path::new(&self.target) == Path::new(path)
    }

    /// Whether `source` may be the volume or directory that this mount used under another project
    /// name or in another project directory, judging by its name.
    pub(crate) fn has_similar_source_name(&self, source: &MountSource) -> bool {
        match source {
            MountSource::Volume(name) => name.ends_with(&format!("_{}", self.source)),
            MountSource::Anonymous(_) => self.is_anonymous(),
            MountSource::Path(path) => path.file_name() == Path::new(&self.source).file_name(),
        }
    }

    /// Whether this mount reaches `source` through a symlink.
    pub(crate) fn is_symlink_to(&self, source: &MountSource) -> bool {
        self.real_source.as_ref() == Some(source)
            && matches!(source, MountSource::Path(path) if path != Path::new(&self.source))
    }

    /// Maps a container path below this bind mount to the host directory behind it.
    pub(crate) fn host_source_of_path(&self, path: &str) -> Option<MountSource> {
        let Some(MountSource::Path(directory)) = &self.real_source else {
            return None;
        };
        Some(MountSource::Path(
            directory.join(Path::new(path).strip_prefix(&self.target).ok()?),
        ))
    }

    pub(crate) fn to_mount_record(
        &self,
        service: &str,
        source: &MountSource,
        since: Timestamp,
    ) -> DataMountRecord {
        DataMountRecord {
            service: service.to_owned(),
            // Docker lists mount paths without a trailing slash.
            path: self.target.trim_end_matches('/').to_owned(),
            source: source.clone(),
            since,
            is_former: false,
        }
    }

    pub(crate) fn display_name_with_path(&self) -> String {
        match &self.real_source {
            Some(source) => format!("{source} at {}", self.target),
            None => self.display_name(),
        }
    }

    pub fn is_named_volume(&self) -> bool {
        self.kind == "volume" && !self.source.is_empty()
    }

    pub(crate) fn is_bind(&self) -> bool {
        self.kind == "bind"
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.kind == "volume" && self.source.is_empty()
    }

    /// Whether this mount's source contains the data of the mount `inner`.
    pub(crate) fn contains(&self, inner: &Self) -> bool {
        self.source.len() > 1
            && inner.may_store_service_files()
            && Path::new(&inner.source).starts_with(&self.source)
    }

    /// Describes the mount for use in a message.
    pub fn display_name(&self) -> String {
        match (&*self.kind, &*self.source) {
            ("bind", path) => path.to_owned(),
            (_, "") => format!("the volume at {}", self.target),
            (_, name) => format!("the volume {name}"),
        }
    }
}
