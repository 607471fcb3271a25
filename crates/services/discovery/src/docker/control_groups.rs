//! Finds the cgroups (v2) of containers, by the container ID in the cgroup's directory name.
//!
//! Docker names the directory `<ID>` or `docker-<ID>.scope`, and Podman `libpod-<ID>` or
//! `libpod-<ID>.scope`, under any parent. The search needs neither the Docker API nor access to the
//! containers' processes. A cgroup's ID is the inode of its directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::LazyLock,
};

/// The cgroup mount points. A containerised agent may see the host's as well as its own.
static CGROUP_MOUNT_POINTS: LazyLock<Vec<PathBuf>> =
    LazyLock::new(|| sys::process::cgroups::mount_points().unwrap_or_default());
/// Maximum number of cgroups that one search visits, and that it returns for one container.
const VISITED_CGROUPS_MAX: usize = 16_384;
const CGROUPS_PER_CONTAINER_MAX: usize = 64;
/// Length of a full container ID.
const CONTAINER_ID_DIGITS: usize = 64;

/// Returns the IDs of each container's cgroups, including nested ones, by full container ID. Blocks
/// for about a millisecond.
pub(super) fn find_cgroup_ids(ids: &BTreeSet<String>) -> BTreeMap<String, Vec<u64>> {
    find_cgroup_ids_below(&CGROUP_MOUNT_POINTS, ids)
}

fn find_cgroup_ids_below(roots: &[PathBuf], ids: &BTreeSet<String>) -> BTreeMap<String, Vec<u64>> {
    let mut by_container = BTreeMap::<String, Vec<u64>>::new();
    let mut parents: Vec<(PathBuf, Option<&String>)> =
        roots.iter().map(|root| (root.clone(), None)).collect();
    let mut visited = 0;
    while let Some((parent, outer)) = parents.pop() {
        let entries = fs::read_dir(parent).into_iter().flatten().flatten();
        let groups = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        for group in groups.take(VISITED_CGROUPS_MAX - visited) {
            visited += 1;
            let name = group.file_name();
            let owner = match name.to_str().and_then(parse_container_id) {
                Some(id) => match ids.get(id).or(outer) {
                    None => continue,
                    owner => owner,
                },
                None => outer,
            };
            let Ok(metadata) = group.metadata() else {
                continue;
            };
            if let Some(owner) = owner {
                let groups = by_container.entry(owner.clone()).or_default();
                if groups.len() == CGROUPS_PER_CONTAINER_MAX {
                    continue;
                }
                groups.push(metadata.ino());
            }
            // A directory with a link count of two has no subdirectories.
            if metadata.nlink() != 2 {
                parents.push((group.path(), owner));
            }
        }
    }
    by_container
}

/// Extracts the container ID from a cgroup name. Podman's monitor, `libpod-conmon-<ID>.scope`, is
/// not a container.
fn parse_container_id(name: &str) -> Option<&str> {
    let name = name.strip_suffix(".scope").unwrap_or(name);
    let id = name.split_once('-').map_or(name, |(_, id)| id);
    (id.len() == CONTAINER_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
        .then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_nested_groups_of_all_drivers() {
        let root = tempfile::tempdir().unwrap();
        let make = |path: String| {
            let path = root.path().join(path);
            fs::create_dir_all(&path).unwrap();
            fs::metadata(path).unwrap().ino()
        };
        let [plain, systemd, podman, other, absent] =
            ["a", "b", "c", "d", "e"].map(|digit| digit.repeat(CONTAINER_ID_DIGITS));
        let user = "user.slice/user-1000.slice/user@1000.service/user.slice";
        make(format!("{user}/libpod-conmon-{podman}.scope"));
        make(format!("docker/{other}"));
        let of_podman = vec![
            make(format!("{user}/libpod-{podman}.scope")),
            make(format!("{user}/libpod-{podman}.scope/container")),
        ];
        let of_plain = vec![make(format!("docker/{plain}"))];
        let of_systemd = vec![make(format!("system.slice/docker-{systemd}.scope"))];
        let roots = [root.path().to_owned()];
        let ids = [&plain, &systemd, &podman, &absent].map(String::clone);
        let expected = [
            (plain, of_plain),
            (systemd, of_systemd),
            (podman, of_podman),
        ];
        assert_eq!(find_cgroup_ids_below(&roots, &ids.into()), expected.into());
    }
}
