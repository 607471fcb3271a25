//! Description of a volume (`GET /volumes`).

use serde::Deserialize;

use super::container::Labels;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct VolumeListResponse {
    pub(crate) volumes: Option<Vec<Volume>>,
}

/// A Docker volume, as returned by a list or inspect request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    #[serde(default)]
    pub name: String,
    /// Creation time, in RFC 3339.
    pub created_at: Option<String>,
    /// The volume's directory on the Docker daemon's host.
    pub mountpoint: Option<String>,
    driver: Option<String>,
    options: Option<Labels>,
    labels: Option<Labels>,
}

impl Volume {
    /// Whether the volume uses the `local` driver without options. The files of such a volume are
    /// in its `mountpoint` even while no container uses it.
    pub fn is_plain_local(&self) -> bool {
        self.driver.as_deref() == Some("local") && self.options.iter().all(Labels::is_empty)
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name)?.as_deref()
    }
}
