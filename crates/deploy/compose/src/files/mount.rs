//! A path of the project that a container sees. Pure.

use std::{path::Path, time::SystemTime};

use serde::{Deserialize, Serialize};

/// A bind mount, a secret or a config.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Mount {
    pub service: String,
    /// Below the project's directory; empty for that itself.
    pub path: String,
    /// Whether the service may store data in it.
    pub is_writable: bool,
    /// Whether neither the host nor the release has it.
    pub is_missing: bool,
    /// Whether it lacks `:ro`, so that an empty directory in its place can be of use.
    pub may_be_empty: bool,
    /// When a container on this host first got the mount.
    pub in_use_since: Option<SystemTime>,
}

impl Mount {
    pub fn contains(&self, path: &str) -> bool {
        Path::new(path).starts_with(&self.path)
    }

    /// The mount through which a service may write to a file. The innermost decides, so settings can lie among data.
    pub fn writable<'a>(mounts: &'a [Self], path: &str) -> Option<&'a Self> {
        let around = mounts.iter().filter(|mount| mount.contains(path));
        around
            .max_by_key(|mount| (mount.path.len(), mount.is_writable))
            .filter(|mount| mount.is_writable)
    }
}
