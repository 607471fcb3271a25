//! Description of a volume (`GET /volumes`).

use serde::Deserialize;

use super::container::Labels;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Volumes {
    pub(crate) volumes: Option<Vec<Volume>>,
}

/// A volume, listed or inspected.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Volume {
    #[serde(default)]
    pub name: String,
    /// In RFC 3339.
    pub created_at: Option<String>,
    /// Its directory on the engine's host.
    pub mountpoint: Option<String>,
    labels: Option<Labels>,
}

impl Volume {
    pub fn label(&self, name: &str) -> Option<&str> {
        self.labels.as_ref()?.get(name)?.as_deref()
    }
}
