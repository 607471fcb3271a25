//! Mount points of cgroup v2.

use std::{fs, io, path::PathBuf};

/// Returns the cgroup v2 mount points, in the kernel's order. A container may have the host's
/// hierarchy mounted in addition to its own.
///
/// # Errors
/// If this process's mounts cannot be read, as on systems other than Linux.
pub fn mount_points() -> io::Result<Vec<PathBuf>> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    Ok(mounts.lines().filter_map(parse_cgroup2_mount).collect())
}

/// Parses a line of `mountinfo`, see proc_pid_mountinfo(5). Returns `None` for another file system.
fn parse_cgroup2_mount(line: &str) -> Option<PathBuf> {
    // The number of fields before the separator varies.
    let (mount, file_system) = line.split_once(" - ")?;
    let path = mount.split(' ').nth(4)?;
    file_system.starts_with("cgroup2 ").then(|| path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_mounts_of_version_2_are_found_beside_those_of_version_1() {
        let mounts = "25 24 0:22 / /sys/fs/cgroup rw shared:4 - tmpfs tmpfs rw,mode=755\n\
                      26 25 0:23 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
                      27 25 0:24 / /sys/fs/cgroup/unified rw,nosuid shared:5 - cgroup2 cgroup2 rw\n\
                      28 24 0:24 /../.. /host/cgroup ro - cgroup2 none rw\n";
        let paths: Vec<PathBuf> = mounts.lines().filter_map(parse_cgroup2_mount).collect();
        let expected = ["/sys/fs/cgroup/unified", "/host/cgroup"].map(PathBuf::from);
        assert_eq!(paths, expected);
    }
}
