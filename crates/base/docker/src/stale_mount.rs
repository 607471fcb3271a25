//! Detects a stale bind mount of the Docker socket in the agent's container.
//!
//! A bind mount refers to a file, not to its path. A restarted daemon creates a new socket under
//! the old name, but the mount keeps referring to the deleted one until the container is restarted.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

/// Whether a socket that refuses connections is a bind mount of a deleted file, or is inside a bind
/// mount of a deleted directory. The test looks for a link count of zero, which marks a deleted
/// file. Such a file can be reached by a path only if it is mounted there.
pub(crate) fn is_stale_bind_mount(socket: &Path) -> bool {
    let is_deleted = |path: &Path| fs::metadata(path).is_ok_and(|file| file.nlink() == 0);
    is_deleted(socket) || socket.parent().is_some_and(is_deleted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_file_is_no_old_mount() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        assert!(!is_stale_bind_mount(&socket));
        fs::write(&socket, "").unwrap();
        assert!(!is_stale_bind_mount(&socket));
    }

    /// Like a bind mount, a file descriptor keeps a deleted directory reachable.
    #[cfg(target_os = "linux")]
    #[test]
    fn deleted_directory_is_an_old_mount() {
        use std::os::fd::AsRawFd;

        let directory = tempfile::tempdir().unwrap();
        let mounted = fs::File::open(directory.path()).unwrap();
        let socket = format!("/proc/self/fd/{}/docker.sock", mounted.as_raw_fd());
        assert!(!is_stale_bind_mount(Path::new(&socket)));
        directory.close().unwrap();
        assert!(is_stale_bind_mount(Path::new(&socket)));
    }
}
