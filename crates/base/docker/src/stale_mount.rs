//! Detects a stale bind mount of the Docker socket in the agent's container.
//!
//! A bind mount refers to a file, not to its path. A restarted daemon creates a new socket under
//! the old name, but the mount keeps referring to the deleted one until the container is restarted.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// Mounts of this process, proc_pid_mountinfo(5).
const MOUNTINFO_PATH: &str = "/proc/self/mountinfo";
/// Files that Docker and Podman mount into each container, from a directory named after the
/// container's ID.
const ENGINE_MOUNTED_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];
/// Length of a container's ID, and of its displayed prefix, in hex digits.
const CONTAINER_ID_DIGITS: usize = 64;
const SHORT_ID_DIGITS: usize = 12;

/// Whether a socket that refuses connections is a bind mount of a deleted file, or is inside a bind
/// mount of a deleted directory. Only through a mount can a path lead to a file without links.
pub(crate) fn is_stale_mount(socket: &Path) -> bool {
    let is_deleted = |path: &Path| fs::metadata(path).is_ok_and(|file| file.nlink() == 0);
    is_deleted(socket) || socket.parent().is_some_and(is_deleted)
}

/// The short ID of the container in which this process runs.
pub(crate) fn own_container_id() -> Option<String> {
    container_id_from_mounts(&fs::read_to_string(MOUNTINFO_PATH).ok()?).map(str::to_owned)
}

/// The short ID of the container that has these mounts.
fn container_id_from_mounts(mounts: &str) -> Option<&str> {
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(3);
        let (root, mount_point) = (fields.next()?, fields.next()?);
        if !ENGINE_MOUNTED_FILES.contains(&mount_point) {
            return None;
        }
        let is_id = |part: &&str| {
            part.len() == CONTAINER_ID_DIGITS && part.bytes().all(|byte| byte.is_ascii_hexdigit())
        };
        root.split('/').find(is_id)?.get(..SHORT_ID_DIGITS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_container_is_found_from_its_mounts() {
        let id = "3eadbec0201bd48e4a77e771d133e04a7343611d94af90eadc4906a84140d741";
        let other = id.replace('3', "4");
        for (mounts, expected) in [
            (
                format!(
                    "110 98 8:1 /data/{other}/x /data rw - ext4 /dev/vda rw\n\
                     111 98 8:1 /var/lib/docker/containers/{id}/hosts /etc/hosts rw - ext4 /dev/vda rw\n"
                ),
                Some("3eadbec0201b"),
            ),
            (
                format!(
                    "111 98 0:25 /containers/storage/overlay-containers/{id}/userdata/hostname /etc/hostname rw - tmpfs \
                     tmpfs rw"
                ),
                Some("3eadbec0201b"),
            ),
            ("22 1 254:0 / / rw - ext4 /dev/vda rw".to_owned(), None),
            ("22 1\n\n".to_owned(), None),
        ] {
            assert_eq!(container_id_from_mounts(&mounts), expected, "{mounts}");
        }
    }

    #[test]
    fn existing_file_is_no_old_mount() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        assert!(!is_stale_mount(&socket));
        fs::write(&socket, "").unwrap();
        assert!(!is_stale_mount(&socket));
    }

    /// Like a bind mount, a file descriptor keeps a deleted directory reachable.
    #[cfg(target_os = "linux")]
    #[test]
    fn deleted_directory_is_an_old_mount() {
        use std::os::fd::AsRawFd;

        let directory = tempfile::tempdir().unwrap();
        let mounted = fs::File::open(directory.path()).unwrap();
        let socket = format!("/proc/self/fd/{}/docker.sock", mounted.as_raw_fd());
        assert!(!is_stale_mount(Path::new(&socket)));
        directory.close().unwrap();
        assert!(is_stale_mount(Path::new(&socket)));
    }
}
