//! Removes namespaces, processes and files of killed test runs.
//!
//! Everything that the lab creates outside its own process has a tag `bb<process>x<number>`. Child processes die with
//! the test, except for daemons. Namespaces, control groups and directories remain, too. The next lab removes them if
//! the process in their tag is gone.

use std::{
    fs,
    hash::{BuildHasher as _, RandomState},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::{
    mount::{UnmountFlags, unmount},
    process::{Pid, Signal, kill_process},
};

use crate::{control_group, tools};

const PREFIX: &str = "bb";

/// The number is random, since process IDs repeat within one run of the suite, and a control group may outlast its lab.
pub(crate) fn new_tag() -> String {
    let number = RandomState::new().hash_one(()) % 1_000_000;
    format!("{PREFIX}{}x{number}", std::process::id())
}

/// Removes the remains of runs that are over.
pub(crate) fn remove() {
    let places = [PathBuf::from("/run/netns"), std::env::temp_dir()];
    for tag in places
        .into_iter()
        .chain(control_group::mount_point())
        .flat_map(names)
    {
        if let Some(process) = owner(&tag)
            && !Path::new(&format!("/proc/{process}")).exists()
        {
            remove_tagged(tag.split('-').next().unwrap_or(&tag));
        }
    }
}

/// Removes the namespaces, control groups and directories of one lab.
pub(crate) fn remove_tagged(tag: &str) {
    for namespace in names("/run/netns").filter(|name| belongs(name, tag)) {
        end_processes(&namespace);
        remove_programs(&namespace);
        // Another process may have removed it already.
        tools::output(&["ip", "netns", "delete", &namespace]);
    }
    control_group::remove(|name| belongs(name, tag));
    let root = Path::new("/sys/fs/cgroup");
    remove_groups(&root.join(tag));
    for hierarchy in names(root) {
        remove_groups(&root.join(hierarchy).join(tag));
    }
    for dir in names(&std::env::temp_dir()).filter(|name| belongs(name, tag)) {
        let dir = std::env::temp_dir().join(dir);
        // Another process may have removed it already.
        let _ = unmount(&dir, UnmountFlags::DETACH);
        let _ = fs::remove_dir_all(dir);
    }
}

/// Kills daemons that outlive their parent, as proxies outlive agents.
pub(crate) fn end_processes(namespace: &str) {
    for pid in tools::pids(namespace).into_iter().filter_map(Pid::from_raw) {
        // The process may have ended already.
        let _ = kill_process(pid, Signal::KILL);
    }
}

/// Removes the BPF programs that an agent has left in the kernel.
pub(crate) fn remove_programs(namespace: &str) {
    for dir in pins(namespace) {
        let _ = fs::remove_dir_all(dir);
    }
}

/// Directories in which the agents of a namespace have pinned BPF programs.
pub(crate) fn pins(namespace: &str) -> Vec<PathBuf> {
    let Ok(file) = fs::metadata(format!("/run/netns/{namespace}")) else {
        return Vec::new();
    };
    let prefix = format!("sidecar-{}-", file.ino());
    let root = Path::new("/sys/fs/bpf");
    let names = names(root).filter(|name| name.starts_with(&prefix));
    names.map(|name| root.join(name)).collect()
}

fn belongs(name: &str, tag: &str) -> bool {
    name.strip_prefix(tag)
        .is_some_and(|rest| rest.starts_with('-'))
}

fn owner(name: &str) -> Option<u32> {
    let (process, _) = name.strip_prefix(PREFIX)?.split_once('x')?;
    process.parse().ok()
}

fn names(dir: impl AsRef<Path>) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok())
}

/// Control groups are removed from the leaves up. Their files need no removal.
fn remove_groups(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_groups(&entry.path());
        }
    }
    let _ = fs::remove_dir(dir);
}
