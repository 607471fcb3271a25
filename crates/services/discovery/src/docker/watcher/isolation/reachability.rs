//! Determines by connection tests how this host can reach a container's private (unpublished)
//! ports.
//!
//! Only addresses on this host's bridges are tested directly, since any other may belong to another
//! machine. A refused connection proves that packets arrive, so UDP ports are also tested over TCP.
//!
//! A server with a full accept queue times out just like one behind a firewall. The two are told
//! apart by connecting to a closed port, which the kernel still refuses.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use catalog::NetworkNamespace;
use futures_util::future::join_all;
use ipnet::IpNet;
use tokio::time::timeout;

use net::{
    half_open,
    interfaces::{interfaces, source_address_for},
    namespace,
};
use sys::process::descriptors::is_resource_exhaustion;

/// Maximum number of a container's ports that are tested.
const TESTED_PORTS_MAX: usize = 16;
/// A port number on which no process can listen, so that the kernel always refuses connections to
/// it.
const ALWAYS_REFUSED_PORT: u16 = 0;

/// A container whose private ports are to be tested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::docker::watcher) struct ReachabilityTarget {
    /// The container's full ID.
    pub(super) id: String,
    /// The PID of the container's main process, in the Docker daemon's PID namespace.
    pub(super) process: Option<u32>,
    /// The container's private (unpublished) ports.
    pub(super) ports: Vec<u16>,
    /// The container's IP addresses, in order of preference.
    pub(super) addresses: Vec<IpAddr>,
    /// Those of the container's addresses that are on a bridge network. Empty unless the Docker
    /// daemon runs in this host's network namespace.
    pub(super) bridged: Vec<IpNet>,
}

/// How this host can reach a container, according to the connection tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::docker::watcher) struct ContainerReachability {
    /// Address of the container; unspecified if it has none.
    pub(super) ip: IpAddr,
    /// Whether `ip` is on a bridge of this host.
    pub(super) is_bridged: bool,
    /// Whether, from this host, `ip` leads somewhere other than the container: to the host itself,
    /// or to a container of another daemon.
    pub(super) is_ambiguous: bool,
    /// The container's network namespace, if connections must be made from inside it.
    pub(super) namespace: Option<NetworkNamespace>,
    /// Number of ports that have accepted a direct connection.
    pub(super) open_ports: usize,
    /// Ports that cannot be reached.
    pub(in crate::docker::watcher) unreachable: Vec<u16>,
    /// Why the namespace cannot be entered. Only set if some ports are unreachable.
    pub(super) namespace_error: Option<EnterNamespaceError>,
}

/// Reason why the namespace of a container cannot be entered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum EnterNamespaceError {
    #[error("it does not see the container's process")]
    NoProcess,
    #[error("it lacks the privileges")]
    NoPrivileges,
}

/// Result of a connection test, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectOutcome {
    Silent,
    /// The connection timed out, but packets do reach the container.
    Busy,
    Refused,
    Accepted,
}

impl ContainerReachability {
    /// Whether all ports are reachable without entering the container's namespace.
    pub(super) fn is_directly_reachable(&self) -> bool {
        self.is_bridged && self.namespace.is_none() && self.unreachable.is_empty()
    }

    /// Returns the container's IP address, if this host connects to it directly over a local
    /// bridge.
    pub(in crate::docker::watcher) fn directly_reachable_bridge_ip(&self) -> Option<IpAddr> {
        (self.is_bridged && self.namespace.is_none()).then_some(self.ip)
    }
}

impl ReachabilityTarget {
    /// Tests how the container can be reached. Keeps the `current` address unless another one is
    /// better. `bridges` are the [`bridge_addresses`], and `limit` is the timeout of each test.
    pub(super) async fn test_reachability(
        &self,
        current: Option<IpAddr>,
        bridges: &[IpAddr],
        limit: Duration,
    ) -> ContainerReachability {
        let direct = self.best_direct_address(current, bridges, limit).await;
        let listed = current.filter(|ip| self.addresses.contains(ip));
        let listed = listed.or_else(|| self.addresses.first().copied());
        let ip = direct.as_ref().map(|(ip, _)| *ip).or(listed);
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let mut reachability = ContainerReachability {
            ip,
            is_bridged: direct.is_some(),
            is_ambiguous: direct.is_none()
                && (ip.is_loopback()
                    || source_address_for(ip)
                        .is_some_and(|source| source == ip || bridges.contains(&source))),
            namespace: None,
            open_ports: 0,
            unreachable: Vec::new(),
            namespace_error: None,
        };
        let outcomes = direct.map(|(_, outcomes)| outcomes);
        let accepted = outcomes
            .iter()
            .flatten()
            .filter(|outcome| **outcome == ConnectOutcome::Accepted);
        reachability.open_ports = accepted.count();
        if outcomes.as_deref().is_some_and(all_connections_accepted) {
            return reachability;
        }
        match (self.find_namespace(ip), outcomes) {
            (Ok(netns), None) => {
                reachability.namespace = Some(netns);
                // Also test the ports from inside the container's network namespace, because the
                // container's own firewall may drop the packets. That happens on a Swarm routing
                // mesh.
                let inside = self.test_ports(ip, Some(netns), limit).await;
                reachability.unreachable = self.unresponsive_ports(&inside);
            }
            (Ok(netns), Some(mut outcomes)) => {
                let inside = self.test_ports(ip, Some(netns), limit).await;
                let is_better = |direct: &[ConnectOutcome]| {
                    inside
                        .iter()
                        .zip(direct)
                        .any(|(inside, direct)| inside > direct)
                };
                if is_better(&outcomes) && !outcomes.contains(&ConnectOutcome::Silent) {
                    // Connections from inside the namespace had better outcomes than direct ones.
                    // Either a firewall rejects direct connections, or the server started listening
                    // between the two tests. Repeat the direct test to find out which.
                    outcomes = self.test_ports(ip, None, limit).await;
                }
                reachability.namespace = is_better(&outcomes).then_some(netns);
            }
            (Err(error), outcomes) => {
                reachability.unreachable = match outcomes {
                    Some(outcomes) => self.unresponsive_ports(&outcomes),
                    None => self.ports.clone(),
                };
                reachability.namespace_error =
                    (!reachability.unreachable.is_empty()).then_some(error);
            }
        }
        reachability
    }

    /// Returns the ports whose connection test got no response. A port that was not tested counts
    /// as having the same outcome as the last tested port.
    fn unresponsive_ports(&self, outcomes: &[ConnectOutcome]) -> Vec<u16> {
        let is_silent = |index: usize| {
            outcomes.get(index).or_else(|| outcomes.last()) == Some(&ConnectOutcome::Silent)
        };
        let ports = self.ports.iter().enumerate();
        ports
            .filter(|(index, _)| is_silent(*index))
            .map(|(_, port)| *port)
            .collect()
    }

    /// Tests the container's addresses that are on a bridge of this host, and returns the one with
    /// the best results, together with those results. Returns `None` if there is no such address.
    async fn best_direct_address(
        &self,
        current: Option<IpAddr>,
        bridges: &[IpAddr],
        limit: Duration,
    ) -> Option<(IpAddr, Vec<ConnectOutcome>)> {
        let is_on_bridge = |address: &&IpNet| {
            let source = source_address_for(address.addr());
            source.is_some_and(|source| {
                bridges.contains(&source) && address.contains(&source) && source != address.addr()
            })
        };
        let mut ips: Vec<IpAddr> = self
            .bridged
            .iter()
            .filter(is_on_bridge)
            .map(IpNet::addr)
            .collect();
        ips.sort_by_key(|ip| Some(*ip) != current);
        let faults = |outcomes: &[ConnectOutcome]| {
            [
                ConnectOutcome::Silent,
                ConnectOutcome::Busy,
                ConnectOutcome::Refused,
            ]
            .map(|fault| outcomes.iter().filter(|outcome| **outcome == fault).count())
        };
        let mut best: Option<(IpAddr, Vec<ConnectOutcome>)> = None;
        for ip in ips {
            let outcomes = self.test_ports(ip, None, limit).await;
            if all_connections_accepted(&outcomes) {
                return Some((ip, outcomes));
            } else if best
                .as_ref()
                .is_none_or(|(_, best)| faults(&outcomes) < faults(best))
            {
                best = Some((ip, outcomes));
            }
        }
        best
    }

    /// Tests the ports concurrently, and returns the outcomes in port order.
    async fn test_ports(
        &self,
        ip: IpAddr,
        netns: Option<NetworkNamespace>,
        limit: Duration,
    ) -> Vec<ConnectOutcome> {
        let test = |port| test_port(SocketAddr::new(ip, port), netns, limit);
        let ports = self.ports.iter().copied().take(TESTED_PORTS_MAX);
        join_all(ports.map(|port| async move {
            match test(port).await {
                ConnectOutcome::Silent
                    if test(ALWAYS_REFUSED_PORT).await != ConnectOutcome::Silent =>
                {
                    ConnectOutcome::Busy
                }
                outcome => outcome,
            }
        }))
        .await
    }

    /// Finds the container's network namespace, and verifies that it can be entered and has the
    /// address `ip`.
    fn find_namespace(&self, ip: IpAddr) -> Result<NetworkNamespace, EnterNamespaceError> {
        use std::os::unix::fs::MetadataExt as _;

        let to_namespace_error = |error: io::Error| match error.kind() {
            io::ErrorKind::PermissionDenied => EnterNamespaceError::NoPrivileges,
            _ => EnterNamespaceError::NoProcess,
        };
        let process = self
            .process
            .filter(|process| !ip.is_unspecified() && is_process_in_container(*process, &self.id));
        let process = process.ok_or(EnterNamespaceError::NoProcess)?;
        let inode = fs::metadata(format!("/proc/{process}/ns/net"))
            .map_err(to_namespace_error)?
            .ino();
        let inside = namespace::run_in_namespace(process, inode, || Ok(interfaces()))
            .map_err(to_namespace_error)?;
        let has_address = inside
            .iter()
            .any(|interface| interface.addresses.contains(&ip));
        has_address
            .then_some(NetworkNamespace { process, inode, ip })
            .ok_or(EnterNamespaceError::NoProcess)
    }
}

async fn test_port(
    address: SocketAddr,
    netns: Option<NetworkNamespace>,
    limit: Duration,
) -> ConnectOutcome {
    match timeout(limit, half_open::probe_in_namespace(address, netns)).await {
        Ok(Ok(())) => ConnectOutcome::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            ConnectOutcome::Refused
        }
        // This host has run out of sockets or local ports. Count the container's port as reachable,
        // so that it is not withdrawn.
        Ok(Err(error))
            if is_resource_exhaustion(&error)
                || error.kind() == io::ErrorKind::AddrNotAvailable =>
        {
            ConnectOutcome::Refused
        }
        _ => ConnectOutcome::Silent,
    }
}

/// Whether this PID belongs to the container. Docker's PIDs may refer to another PID namespace or
/// another host.
pub(in crate::docker::watcher) fn is_process_in_container(process: u32, id: &str) -> bool {
    // A rootless container may have no cgroup, so also search the process's mounts. The container
    // ID always appears in the source path of a mount such as `/etc/hostname`.
    ["cgroup", "mountinfo"].iter().any(|file| {
        let content = fs::read_to_string(format!("/proc/{process}/{file}"));
        content.is_ok_and(|content| content.contains(id))
    })
}

fn all_connections_accepted(outcomes: &[ConnectOutcome]) -> bool {
    outcomes
        .iter()
        .all(|outcome| *outcome == ConnectOutcome::Accepted)
}

/// The addresses of this host on its bridges.
pub(super) fn bridge_addresses() -> Vec<IpAddr> {
    let bridges = interfaces()
        .into_iter()
        .filter(|interface| interface.kind == "bridge");
    bridges.flat_map(|bridge| bridge.addresses).collect()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unrelated_listener_and_process_are_not_the_container() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let target = ReachabilityTarget {
            id: "a1b2c3d4".repeat(8),
            process: Some(std::process::id()),
            ports: vec![address.port()],
            addresses: vec![address.ip()],
            bridged: vec![IpNet::new(address.ip(), 8).unwrap()],
        };
        let reachability = target
            .test_reachability(None, &[], Duration::from_secs(30))
            .await;
        assert_eq!(reachability.unreachable, [address.port()]);
        assert_eq!(
            reachability.namespace_error,
            Some(EnterNamespaceError::NoProcess)
        );
        assert!(reachability.is_ambiguous);
    }
}
