//! Description of an image (`GET /images/json`, `GET /images/NAME/json`).

use serde::Deserialize;
use sys::text::invisible::is_invisible;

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

    /// The labels of an inspected image, without the invisible characters around their names and
    /// values, as in a listed container. Of two with the same name, the container has the later one.
    pub fn trimmed_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        let labels = self.config.iter().flat_map(|config| &config.labels);
        labels.flatten().map(|(name, value)| {
            let value = value.as_deref().unwrap_or_default();
            (
                name.trim_matches(is_invisible),
                value.trim_matches(is_invisible),
            )
        })
    }

    /// The image's names, with their tags or digests.
    pub fn references(&self) -> impl Iterator<Item = &String> {
        self.repo_tags.iter().chain(&self.repo_digests).flatten()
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
