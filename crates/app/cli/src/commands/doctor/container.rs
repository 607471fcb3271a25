//! Checks for an agent that runs in a container without `--network host`. Processes on the host
//! cannot reach services through such an agent, and it advertises the container's address to other
//! hosts.

use config::Config;
use problem::Problem;

/// Returns a problem if the agent is known to have its own network namespace instead of the host's.
/// `is_in_other_netns` is true if an agent is running, and in a different network namespace than
/// this process.
pub(super) fn check_host_networking(config: &Config, is_in_other_netns: bool) -> Option<Problem> {
    if !is_in_other_netns && !is_in_container_netns() {
        return None;
    }
    let problem = Problem::failed("network", "the agent does not use the host network")
        .with_remedy("start its container with docker run --network host");
    Some(match config.advertise_ip {
        None => problem.with_cause(
            "its container was started without --network host, and it advertises the container's address",
        ),
        // Report a warning instead of a failure, because the container's published ports may make
        // the agent reachable.
        Some(ip) => problem.into_warning().with_cause(format!(
            "its container was started without --network host; other hosts reach it at {ip} only if the \
             gossip port is published, and programs on this host cannot reach services through it"
        )),
    })
}

/// Returns whether this process runs in a container with its own network namespace.
fn is_in_container_netns() -> bool {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    is_hostname_container_id(&sys::hostname(), &mounts)
}

/// Returns whether the host name is the start of the ID of the container in which this process
/// runs. Docker and Podman give a container such a host name unless it uses `--network host`.
fn is_hostname_container_id(hostname: &str, mounts: &str) -> bool {
    hostname.len() == 12
        && sys::process::container::id_from_mountinfo(mounts)
            .is_some_and(|id| id.starts_with(hostname))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_network_is_detected_by_the_hostname() {
        let id = "5f0c3a9e1b22".repeat(6)[..64].to_owned();
        let mounts = format!(
            "700 699 0:50 / /proc rw - proc proc rw\n\
             710 699 254:1 /lib/docker/containers/{id}/hostname /etc/hostname rw - ext4 /dev/vda rw\n"
        );
        assert!(is_hostname_container_id("5f0c3a9e1b22", &mounts));
        // In a container with the host's network, and on the host itself.
        assert!(!is_hostname_container_id("web-01", &mounts));
        assert!(!is_hostname_container_id("5f0c3a9e1b22", ""));
    }
}
