//! What earlier deploys on this host recorded for later ones, such as each service's ports and IP
//! addresses. It is stored together with the placement (the record of which services run on this
//! host). Does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use discovery::docker::placement::PlacementLabelBody;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{ports::PortUsage, snapshots::ContainerSnapshot};
use crate::project::hooks::Hook;

/// Per-service state that one deploy leaves for the next.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StateForNextDeploy {
    /// The ports of each service's last working version. The next version is checked against them,
    /// even if no old container is left.
    pub(crate) ports: BTreeMap<String, PortUsage>,
    /// The services whose new containers have neither passed their checks nor been rolled back.
    /// Each maps to the IDs of its *predecessors*: the containers that served before, which a
    /// rollback restores.
    pub(crate) unfinished: BTreeMap<String, Vec<String>>,
    /// The last IP addresses of each service. Docker forgets them when a container stops.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The IP addresses of each service's old containers, which its new containers are to take
    /// over. An entry is kept while temporary containers serve in between, until the replacement is
    /// complete or rolled back.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// For each service, the names of the old containers that had the IP addresses in
    /// `pending_addresses`. An entry is valid only while the service is listed there.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending_names: BTreeMap<String, BTreeSet<String>>,
    /// For each service, the ID of the image that its last build has superseded.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) previous_images: BTreeMap<String, String>,
    /// The IDs of superseded images that could not be removed at the last build because they were
    /// still in use.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) superseded_images: BTreeSet<String>,
    /// Tags whose pulled image was overwritten by a local build, with the ID of the built image.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) overwritten_tags: BTreeMap<String, String>,
    /// The `post_start` of each service's last working version, which a rollback runs again.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) start_hooks: BTreeMap<String, StartHooks>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StartHooks {
    /// Compose's hash of that version. Plain Compose may have replaced its containers since.
    pub(crate) config_hash: String,
    pub(crate) hooks: Vec<Hook>,
}

impl StateForNextDeploy {
    /// Reads the stored record, or rebuilds it from container snapshots. There is no stored record
    /// if version 0.5.0 deployed last, or if the volume that held it was pruned.
    pub(crate) fn read(body: Option<&PlacementLabelBody>, snapshots: &[ContainerSnapshot]) -> Self {
        if let Some(record) =
            body.and_then(|body| sys::json::decode(&body.releases.to_string()).ok())
        {
            return record;
        }
        let mut record = Self::default();
        for ContainerSnapshot { container, .. } in snapshots {
            record
                .unfinished
                .entry(container.service.clone())
                .or_default()
                .push(container.id.clone());
        }
        record
    }

    pub(super) fn write_to(&self, body: &mut PlacementLabelBody) {
        body.releases = json!(self);
        body.portless = self
            .ports
            .keys()
            .filter(|service| self.is_known_portless(service))
            .cloned()
            .collect();
    }

    pub(crate) fn is_known_portless(&self, service: &str) -> bool {
        self.ports
            .get(service)
            .is_some_and(|ports| ports.open.is_empty() && ports.declared.is_empty())
    }

    pub(crate) fn rollback_container_ids(&self, service: &str) -> &[String] {
        self.unfinished.get(service).map_or(&[], Vec::as_slice)
    }
}
