//! The image of a random service. Pure.

use std::collections::BTreeMap;

/// The mount point of all volumes that count as data.
pub(in crate::spread) const DATA: &str = "/data";

/// The settings that an image adds to the program.
#[derive(Debug, Clone, Default)]
pub(super) struct Recipe {
    /// Whether Compose builds it. Otherwise the test imports it, in place of a pull.
    pub(super) is_built: bool,
    pub(super) exposed: Vec<&'static str>,
    pub(super) volume: Option<&'static str>,
    pub(super) variables: BTreeMap<&'static str, String>,
}

impl Recipe {
    /// Lines of a Dockerfile.
    pub(super) fn instructions(&self) -> Vec<String> {
        let ports = self.exposed.iter().map(|port| format!("EXPOSE {port}"));
        let volume = self.volume.map(|path| format!("VOLUME {path}"));
        let variables = self.variables.iter();
        let variables = variables.map(|(name, value)| format!("ENV {name}={value}"));
        ports.chain(volume).chain(variables).collect()
    }

    pub(super) fn has_data(&self) -> bool {
        self.volume == Some(DATA)
    }
}
