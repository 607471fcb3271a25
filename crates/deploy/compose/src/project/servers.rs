//! Knowledge about specific server images, such as Redis, that the data-loss checks use.

use crate::project::ComposeService;

/// Paths at which many unrelated images store data. Any other path, such as `/var/lib/mysql`,
/// identifies the application.
const APP_AGNOSTIC_DATA_PATHS: [&str; 6] = [
    "/app/data",
    "/config",
    "/data",
    "/srv",
    "/storage",
    "/var/data",
];
/// Redis-compatible servers. They may not write their first snapshot until they stop.
const REDIS_COMPATIBLE_IMAGES: [&str; 4] = ["dragonfly", "keydb", "redis", "valkey"];

/// A service that the project no longer has.
pub(crate) struct RemovedService<'a> {
    /// The container path at which the service stored its data.
    pub(crate) path: &'a str,
    pub(crate) image: Option<&'a str>,
    /// Whether the removed service is still assigned to a host or still has a container. Both are
    /// typical while a service is being renamed.
    pub(crate) is_recent: bool,
}

impl ComposeService {
    /// Whether this service looks like the service `removed` under a new name.
    pub(crate) fn may_be_rename_of(&self, removed: &RemovedService<'_>) -> bool {
        let images = removed.image.zip(self.image.as_deref());
        let has_other_program =
            images.is_some_and(|(old, new)| application_name(old) != application_name(new));
        self.has_data_mount_at(removed.path)
            && (!APP_AGNOSTIC_DATA_PATHS.contains(&removed.path)
                || (removed.is_recent && !has_other_program))
    }

    /// Whether the server may have data in memory while its volume is still empty.
    pub(crate) fn may_save_data_on_exit(&self, name: &str) -> bool {
        let args = Vec::from_iter(
            self.command
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(|arg| arg.as_str()),
        );
        let mut hints = [Some(name), self.image.as_deref(), args.first().copied()]
            .into_iter()
            .flatten();
        hints.any(|hint| application_name(hint) == "redis")
            && !args.windows(2).any(|pair| pair == ["--save", ""])
    }
}

/// Returns the last path component of an image name, without the tag. Returns `redis` for all
/// Redis-compatible servers.
fn application_name(image: &str) -> &str {
    let last = image.rsplit('/').next().unwrap_or(image);
    let name = last.split([':', '@']).next().unwrap_or(last);
    if REDIS_COMPATIBLE_IMAGES
        .iter()
        .any(|server| name.contains(server))
    {
        "redis"
    } else {
        name
    }
}
