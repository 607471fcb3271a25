//! A path in the project directory that is mounted into a container.

use std::{path::Path, time::SystemTime};

use serde::{Deserialize, Serialize};

/// A bind mount, secret or config whose source is inside the project directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountInProjectDirectory {
    pub service: String,
    /// The path relative to the project directory; empty for that directory itself.
    pub path: String,
    /// Whether the service may store data in the mount.
    pub is_writable: bool,
    /// Whether the path exists neither on the host nor in the upload.
    pub is_missing: bool,
    /// Whether an empty directory is acceptable as the mount's source. This is true for any mount
    /// without `:ro`.
    pub may_be_empty: bool,
    /// When a container on this host first mounted this path.
    pub in_use_since: Option<SystemTime>,
}

impl MountInProjectDirectory {
    pub fn contains(&self, path: &str) -> bool {
        Path::new(path).starts_with(&self.path)
    }

    /// Returns the mount through which a service may write to a file. The innermost mount decides,
    /// so read-only configuration can be nested in a data directory.
    pub fn find_writable<'a>(mounts: &'a [Self], path: &str) -> Option<&'a Self> {
        let around = mounts.iter().filter(|mount| mount.contains(path));
        around
            .max_by_key(|mount| (mount.path.len(), mount.is_writable))
            .filter(|mount| mount.is_writable)
    }
}
