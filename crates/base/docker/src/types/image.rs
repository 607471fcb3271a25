//! Description of an image (`GET /images/json`, `GET /images/NAME/json`).

use serde::Deserialize;

use super::description::ContainerConfig;

/// A Docker image, as returned by a list or inspect request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Image {
    #[serde(default)]
    pub id: String,
    repo_tags: Option<Vec<String>>,
    /// The image's digests, as `REPOSITORY@DIGEST`, one for each registry that has the image.
    pub repo_digests: Option<Vec<String>>,
    config: Option<ContainerConfig>,
}

impl Image {
    /// A label of an inspected image.
    pub fn label(&self, name: &str) -> Option<&str> {
        self.config.as_ref()?.label(name)
    }

    /// The environment variables of an inspected image, as `NAME=value`.
    pub fn environment(&self) -> &[String] {
        self.config.as_ref().map_or(&[], |config| &config.env)
    }

    pub fn is_tagged(&self) -> bool {
        self.repo_tags.iter().any(|tags| !tags.is_empty())
    }

    pub(crate) fn into_repo_tags(self) -> Vec<String> {
        self.repo_tags.unwrap_or_default()
    }
}
