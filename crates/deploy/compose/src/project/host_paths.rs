//! Recognises mounts that expose the host itself to a container. They are meant to differ between
//! hosts, so `sidecar up` never copies them.

use std::{fs::Metadata, path::Path};

use super::{ComposeService, MountRole, ServiceMount, contents::has_log_directory_name};

/// Files that describe or configure the host itself, such as its CA certificates. They are matched
/// against the end of a mount's source path.
const SYSTEM_FILE_SUFFIXES: [&str; 11] = [
    "certs/ca-certificates.crt",
    "group",
    "hostname",
    "hosts",
    "localtime",
    "machine-id",
    "os-release",
    "passwd",
    "resolv.conf",
    "ssl/certs",
    "timezone",
];

/// Directories that belong to the host when mounted as a whole. Paths below them may belong to a
/// project.
const HOST_DIRECTORIES: [&str; 10] = [
    "/etc", "/home", "/media", "/mnt", "/opt", "/root", "/srv", "/tmp", "/var", "/var/lib",
];
/// Directories that belong to the operating system or to Docker, together with everything below
/// them.
const SYSTEM_DIRECTORY_TREES: [&str; 8] = [
    "/boot",
    "/usr/bin",
    "/usr/lib",
    "/usr/share/zoneinfo",
    "/usr/src",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/kubelet",
];

/// Temporary directories shared by all processes on a host.
const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];

impl ServiceMount {
    /// Whether the mount's source is `/tmp` or `/var/tmp`. Every process may write there, so the
    /// files are no evidence that the service has data.
    pub(crate) fn is_temporary_directory(&self) -> bool {
        TEMPORARY_DIRECTORIES
            .map(Path::new)
            .contains(&Path::new(&self.source))
    }
}

impl ComposeService {
    /// Whether `mount` exposes the host itself rather than project files. Certificates under `/etc`
    /// count as project files.
    pub fn mount_exposes_host(&self, mount: &ServiceMount, project_directory: &Path) -> bool {
        let path = Path::new(&mount.source);
        mount.role == MountRole::Logs
            || has_log_directory_name(path)
            || (mount.is_bind()
                && !path.starts_with(project_directory)
                && self.is_part_of_host(mount))
    }

    /// Gives the role [`MountRole::Config`] to the writable mounts below `/etc` that are no part of
    /// the host, such as the directory in which a VPN server keeps its accounts.
    pub(super) fn mark_own_system_mounts(&mut self) {
        for position in 0..self.volumes.len() {
            let mount = &self.volumes[position];
            let is_special_file = |file: Metadata| !file.is_file() && !file.is_dir();
            if mount.role == MountRole::System
                && mount.is_bind()
                && !mount.read_only
                && !self.is_part_of_host(mount)
                && !Path::new(&mount.source)
                    .metadata()
                    .is_ok_and(is_special_file)
            {
                self.volumes[position].role = MountRole::Config;
            }
        }
    }

    fn is_part_of_host(&self, mount: &ServiceMount) -> bool {
        let path = Path::new(&mount.source);
        let is_monitor = self
            .volumes
            .iter()
            .any(|own| ["/", "/proc", "/sys"].contains(&&*own.source));
        (mount.role == MountRole::System && !path.starts_with("/etc"))
            || (is_monitor && !path.is_file())
            || SYSTEM_FILE_SUFFIXES.iter().any(|name| path.ends_with(name))
            || HOST_DIRECTORIES
                .iter()
                .any(|directory| path == Path::new(directory))
            || SYSTEM_DIRECTORY_TREES
                .iter()
                .any(|tree| path.starts_with(tree))
    }
}
