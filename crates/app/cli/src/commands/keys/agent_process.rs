//! Checks whether this process and the running agent see the same files.
//!
//! They may not if the agent runs in a container: its state directory then has the same path as the
//! host's, but can be a different directory.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use config::Config;

/// The process ID of the running agent.
#[derive(Debug, Clone, Copy)]
pub(super) struct AgentProcess(u32);

impl AgentProcess {
    /// Finds the agent by looking up which process has bound the gossip port. Returns `None` if
    /// that process is not visible to this user, or from this container.
    pub(super) fn find(config: &Config) -> Option<Self> {
        // Look up the UDP gossip port. The TCP port with the same number may be held by the proxy
        // process instead of the agent.
        let owner = net::port_owner::find_owner(catalog::Protocol::Udp, config.gossip_bind)?;
        Some(Self(owner.pid))
    }

    /// Returns whether the absolute `path` refers to the same file for this process as for the
    /// agent. Returns `None` if the agent has no such file.
    pub(super) fn is_same_file_for_agent(self, path: &Path) -> Option<bool> {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let of_agent = format!("/proc/{}/root{}", self.0, path.display());
        Some(Some(identity(of_agent.as_ref())?) == identity(path))
    }

    /// Returns the start of a `docker exec` or `podman exec` command that runs a program in the
    /// agent's container. The container's ID is read from the agent's cgroup.
    pub(super) fn container_exec_prefix(self) -> Option<String> {
        exec_prefix_from_cgroups(&fs::read_to_string(format!("/proc/{}/cgroup", self.0)).ok()?)
    }
}

fn exec_prefix_from_cgroups(groups: &str) -> Option<String> {
    let mut numbers = groups.rsplit(|char: char| !char.is_ascii_hexdigit());
    let id = numbers.find(|number| number.len() == 64)?;
    let is_podman = groups.contains("libpod");
    let program = if is_podman { "podman" } else { "docker" };
    Some(format!("{program} exec {}", &id[..12]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_is_named_by_the_control_group() {
        let id = &"5f0c3a9e1b22".repeat(6)[..64];
        for (groups, program) in [
            (format!("0::/system.slice/docker-{id}.scope\n"), "docker"),
            (format!("3:cpu:/docker/{id}\n0::/\n"), "docker"),
            (format!("0::/machine.slice/libpod-{id}.scope\n"), "podman"),
        ] {
            assert_eq!(
                exec_prefix_from_cgroups(&groups),
                Some(format!("{program} exec 5f0c3a9e1b22"))
            );
        }
        assert_eq!(
            exec_prefix_from_cgroups("0::/system.slice/sidecar.service\n"),
            None
        );
    }
}
