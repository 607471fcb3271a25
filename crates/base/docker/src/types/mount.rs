//! The mounts of a container, and those of them that are certain to hold no data.

use std::path::Path;

use serde::Deserialize;
use serde_json::Value;

/// Length of the name that the engine gives to an anonymous volume.
const VOLUME_ID_DIGITS: usize = 64;

/// An entry of `Mounts`, in a listing or an inspection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerMount {
    /// `volume`, `bind` or `tmpfs`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// Name of a volume.
    pub name: String,
    /// Path on the host.
    pub source: String,
    /// Path in the container.
    pub destination: String,
    /// Whether the container may write to it.
    #[serde(rename = "RW")]
    pub is_writable: bool,
}

impl ContainerMount {
    /// Reads the entries that have the usual form.
    pub(super) fn list(mounts: &Value) -> Vec<Self> {
        let entries = mounts.as_array().into_iter().flatten();
        entries
            .filter_map(|entry| Self::deserialize(entry).ok())
            .collect()
    }

    /// Whether it is a volume that the user has not named.
    pub fn is_anonymous(&self) -> bool {
        is_anonymous_volume(&self.name)
    }

    /// Whether it is a volume in which the container may store data.
    pub fn is_data_volume(&self) -> bool {
        let is_scratch = self.is_anonymous() && is_scratch_path(&self.destination);
        self.kind == "volume" && self.is_writable && !is_scratch
    }

    /// Whether it is a path of the host to which the container may write.
    pub fn is_writable_bind(&self) -> bool {
        self.kind == "bind" && self.is_writable
    }
}

/// Whether the engine has chosen the name of a volume.
pub fn is_anonymous_volume(name: &str) -> bool {
    name.len() == VOLUME_ID_DIGITS && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether an anonymous volume at this path of a container is scratch space. Whoever names a volume wants to keep it.
pub fn is_scratch_path(path: &str) -> bool {
    // Not the paths below these: Kafka keeps its messages in `/tmp/kafka-logs`.
    let is_temporary = ["/tmp", "/var/tmp"]
        .map(Path::new)
        .contains(&Path::new(path));
    is_temporary || is_for_logs_or_sockets(path) || Path::new(path).ends_with("node_modules")
}

/// Whether a path of a container is for files that its program does not need at its next start.
pub fn is_for_logs_or_sockets(path: &str) -> bool {
    ["/run", "/var/run", "/var/log"]
        .iter()
        .any(|tree| Path::new(path).starts_with(tree))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_anonymous_volume_at_a_certain_path_is_scratch_space() {
        let anonymous = "0f".repeat(32);
        for (name, path, is_data) in [
            (&*anonymous, "/tmp/", false),
            (&anonymous, "/var/log/nginx", false),
            (&anonymous, "/app/node_modules", false),
            (&anonymous, "/tmp/kafka-logs", true),
            (&anonymous, "/runner", true),
            ("shop_uploads", "/tmp", true),
        ] {
            let listed = json!(["other form", { "Type": "volume", "Name": name, "Destination": path, "RW": true }]);
            assert_eq!(
                ContainerMount::list(&listed)[0].is_data_volume(),
                is_data,
                "{path}"
            );
        }
    }
}
