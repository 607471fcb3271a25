//! The facts that `sidecar down` saves about a container, so that the data checks of the next
//! deploy can treat the container as merely stopped. The facts are stored with the host's list of
//! services. Other versions of sidecar read them too, so JSON keys may be added but never changed
//! or removed.

use std::collections::BTreeMap;

use catalog::Timestamp;
use serde::{Deserialize, Serialize};

use super::{
    container::LocalContainer,
    contents::is_empty_bind,
    storage::{DataMountRecord, MountSource},
};

/// The saved subset of a [`LocalContainer`]. The fields have the same meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedContainerMetadata {
    pub(crate) id: String,
    pub(crate) service: String,
    created: String,
    pub(crate) last_run: Option<Timestamp>,
    image: Option<String>,
    image_id: String,
    pub records: Vec<DataMountRecord>,
    path_variables: Vec<(String, String)>,
    binds: BTreeMap<String, String>,
    /// The bind mounts that held no data when the container was saved. If they are still empty
    /// later, that does not indicate data loss.
    pub(crate) empty_binds: Vec<MountSource>,
}

impl SavedContainerMetadata {
    /// Takes the facts to save from a stopped container. It also scans the container's bind mounts,
    /// to record which of them are empty.
    pub fn from_container(mut container: LocalContainer) -> Self {
        // Save only variables that point into a data mount. Any other value may be a secret that
        // happens to begin with a slash.
        container
            .path_variables
            .retain(|(_, path)| container.records.iter().any(|record| record.contains(path)));
        let sources = container.records.iter().map(|record| record.source.clone());
        Self {
            empty_binds: sources.filter(is_empty_bind).collect(),
            id: container.id,
            service: container.service,
            created: container.created,
            last_run: container.last_run,
            image: container.image,
            image_id: container.image_id,
            records: container.records,
            path_variables: container.path_variables,
            binds: container.binds,
        }
    }

    pub(crate) fn to_container(&self) -> LocalContainer {
        let saved = self.clone();
        LocalContainer {
            id: saved.id,
            service: saved.service,
            created: saved.created,
            last_run: saved.last_run,
            image: saved.image,
            image_id: saved.image_id,
            records: saved.records,
            path_variables: saved.path_variables,
            binds: saved.binds,
            ..LocalContainer::default()
        }
    }

    /// Whether the service has been started or recreated since these facts were saved.
    pub(crate) fn is_superseded_by(&self, containers: &[LocalContainer]) -> bool {
        containers.iter().any(|container| {
            container.service == self.service
                && (container.is_running || container.created.parse().ok() > self.last_run)
        })
    }
}
