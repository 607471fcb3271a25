//! Control groups of hosts. All hosts of a lab share one kernel, and its BPF programs recognise a host's programs by
//! their group.
//!
//! The groups are threaded: the threads of a test that open sockets on a host are in its group as well.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Type of the file system.
const KIND: &str = "cgroup2";

/// Creates a group below that of this process.
///
/// # Panics
/// When no control groups of version 2 are mounted, or the system refuses.
pub(crate) fn create(name: &str) -> PathBuf {
    let root = root().expect(
        "control groups of version 2 are mounted: mount -t cgroup2 none /sys/fs/cgroup/unified",
    );
    let group = root.join(name);
    let made =
        fs::create_dir(&group).and_then(|()| fs::write(group.join("cgroup.type"), "threaded"));
    made.unwrap_or_else(|error| panic!("{}: {error}", group.display()));
    group
}

/// Adds the calling thread.
///
/// # Panics
/// When the system refuses.
pub(crate) fn enter(group: &Path) {
    let thread = rustix::thread::gettid().as_raw_nonzero().to_string();
    fs::write(group.join("cgroup.threads"), thread)
        .unwrap_or_else(|error| panic!("cannot enter {}: {error}", group.display()));
}

/// Removes the groups whose name satisfies a condition. None may have a process.
pub(crate) fn remove(is_wanted: impl Fn(&str) -> bool) {
    let entries = root().and_then(|root| fs::read_dir(root).ok());
    for entry in entries.into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(&is_wanted) {
            // A process may end a moment later. The next run tries again.
            let _ = fs::remove_dir(entry.path());
        }
    }
}

/// Mount point of the groups.
pub(crate) fn mount_point() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/mounts").ok()?;
    mounts.lines().find_map(|line| {
        let mut fields = line.split(' ').skip(1);
        let (path, kind) = (fields.next()?, fields.next()?);
        (kind == KIND).then(|| PathBuf::from(path))
    })
}

/// Group of this process.
fn root() -> Option<PathBuf> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    Some(mount_point()?.join(own))
}
