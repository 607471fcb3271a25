//! Handles containers that their own host cannot reach at their IP addresses.
//!
//! The kernel passes no packets between a host's interface and the macvlan or ipvlan interfaces on
//! top of it. A host also cannot reach the networks of rootless Docker or bridges without an
//! address, and its firewall may drop the packets.
//!
//! The agent then connects to private (unpublished) ports from inside the container's network
//! namespace; see the `reachability` module. If that fails too, those ports are left out of the
//! instance record. No event reports a firewall change, so reachability is retested every 3 s.
//!
//! Ports that are open to other hosts stay in the record and only get a notice: other hosts can
//! reach them, but health checks from this host fail.
//!
//! A container without a unique address, as with pasta or slirp4netns, is listed with a placeholder
//! from 240.0.0.0/4.

mod reachability;

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use catalog::{AddressOwnership, ContainerWithPrivatePorts, Protocol};
use docker::{
    Container, ContainerDetails, DaemonError, Network, SERVICE_PORT_LABEL_PREFIX, short_id,
};
use problem::Problem;
use tokio::{task::JoinSet, time::Instant};

pub(super) use self::reachability::{ContainerReachability, is_process_in_container};
use self::reachability::{ReachabilityTarget, bridge_addresses};
use super::{
    super::{
        labels,
        observation::{ContainerPort, SocketObserver},
    },
    DockerWatcher, problems,
};
use crate::{ContainerEdit, Diagnostic};
use net::{
    address_ownership::has_lost_address,
    interfaces::{bridge_port, interfaces, source_address_for},
};
use sys::task::sleep_until_or_forever;

/// Network drivers that isolate containers from their host. The names are also the kernel's
/// interface types.
const ISOLATING_DRIVERS: [&str; 2] = ["macvlan", "ipvlan"];
/// The kind of check that always passes.
const ALWAYS_PASSING_CHECK_KIND: &str = "AlwaysSuccessful";

/// Network of a swarm's routing mesh.
const SWARM_INGRESS_NETWORK: &str = "ingress";
/// Podman's user-mode networking modes, in which a container has no address of its own.
const USER_MODE_NETWORK_NAMES: [&str; 2] = ["pasta", "slirp4netns"];
/// Maximum number of a container's addresses that are tested.
const TESTED_IPS_MAX: usize = 4;
/// Timeout of a container's first connection test, which blocks event handling. Over a bridge, the
/// response takes microseconds.
const FIRST_TEST_TIMEOUT: Duration = Duration::from_millis(100);
/// Timeout of the connection tests after a container's first one. It is long enough for one TCP
/// retransmission.
const TEST_TIMEOUT: Duration = Duration::from_millis(1500);
const TEST_INTERVAL: Duration = Duration::from_secs(3);
/// Start of 240.0.0.0/5, the reserved range that provides placeholder addresses for containers
/// without a usable one.
const PLACEHOLDER_IP_START: u32 = 0xf000_0000;
const PLACEHOLDER_IP_COUNT: u32 = 1 << 27;

/// The periodic reachability tests of private ports.
#[derive(Debug, Default)]
pub(super) struct ReachabilityTests {
    running: JoinSet<(ReachabilityTarget, ContainerReachability)>,
    /// When the next round of reachability tests starts; `None` if no round is scheduled.
    next_round: Option<Instant>,
}

/// How this host reaches a container's private (unpublished) ports.
#[derive(Debug, Clone)]
pub(super) struct PrivatePortReachability {
    /// The address in the container's instance record.
    pub(super) ip: IpAddr,
    pub(super) reachability: ContainerReachability,
    pub(super) address_ownership: AddressOwnership,
    pub(super) details: ContainerDetails,
    /// The ports on which the container was seen listening. The reachability test covered these
    /// too.
    pub(super) observed: Vec<ContainerPort>,
    target: ReachabilityTarget,
    daemon_location: DaemonLocation,
}

/// Where the Docker daemon's bridges are, relative to this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DaemonLocation {
    Host,
    Rootless,
    Remote,
    /// The location is unknown, because the daemon did not respond.
    Unknown,
}

/// The next step of the reachability tests: a new round is due, or one test has finished. Handled
/// by [`DockerWatcher::on_reachability_event`].
pub(super) enum ReachabilityTestEvent {
    Round,
    Tested(Box<(ReachabilityTarget, ContainerReachability)>),
}

impl ReachabilityTests {
    /// Waits until the next round of reachability tests is due, or a running test has finished.
    /// Cancel safe.
    pub(super) async fn next_event(&mut self) -> ReachabilityTestEvent {
        tokio::select! {
            () = sleep_until_or_forever(self.next_round), if self.running.is_empty() => ReachabilityTestEvent::Round,
            Some(tested) = self.running.join_next() => {
                tested.map_or(ReachabilityTestEvent::Round, |tested| ReachabilityTestEvent::Tested(Box::new(tested)))
            }
        }
    }
}

impl PrivatePortReachability {
    /// Returns what routing needs to reach the container: its IP address, the evidence that the
    /// address still belongs to this container, and its network namespace.
    pub(super) fn to_private_address(&self) -> ContainerWithPrivatePorts {
        ContainerWithPrivatePorts {
            ip: self.ip,
            address_ownership: self.address_ownership,
            namespace: self.reachability.namespace,
        }
    }

    /// Whether to determine again which container owns the IP address. That is needed if the
    /// recorded owner has lost the address, or if a detail that was unknown, such as the bridge
    /// port, is now available.
    fn is_ownership_stale(&self) -> bool {
        match self.address_ownership {
            AddressOwnership::Unknown => !self.reachability.ip.is_unspecified(),
            AddressOwnership::Known { port: None, .. }
                if self
                    .reachability
                    .directly_reachable_bridge_ip()
                    .and_then(bridge_port)
                    .is_some() =>
            {
                true
            }
            known @ AddressOwnership::Known { .. } => has_lost_address(known),
        }
    }

    /// Whether the fix for the unreachable ports is to publish them with `-p`.
    fn is_fixed_by_publishing(&self, container: &Container) -> bool {
        let is_elsewhere = matches!(
            self.daemon_location,
            DaemonLocation::Rootless | DaemonLocation::Remote
        );
        let is_task = container.label(labels::SWARM_SERVICE_LABEL).is_some();
        (is_elsewhere || is_task)
            && !self.reachability.is_bridged
            && container.network_namespace_owner().is_none()
    }

    /// Returns the `-p` options that would make the unreachable ports reachable.
    pub(super) fn port_publishing_edits(&self, container: &Container) -> Vec<ContainerEdit> {
        let mut ports = labels::private_ports(container, &[]);
        ports.retain(|(port, _)| {
            self.reachability.unreachable.contains(port) && self.is_fixed_by_publishing(container)
        });
        let publish = |(port, protocol)| match protocol {
            Protocol::Tcp => ContainerEdit::Publish(port, port.to_string()),
            Protocol::Udp => ContainerEdit::Publish(port, format!("{port}/udp")),
        };
        ports.into_iter().map(publish).collect()
    }

    /// Describes the unreachable ports as a problem, if there are any. `remedy` and `command` are
    /// the suggested fix for the container's configuration, in words and as a shell command.
    pub(super) fn unreachable_problem(
        &self,
        container: &Container,
        remedy: &str,
        command: &str,
    ) -> Option<Problem> {
        let ContainerReachability {
            ip,
            unreachable,
            namespace_error,
            ..
        } = &self.reachability;
        let ports: Vec<String> = unreachable.iter().map(u16::to_string).collect();
        if ports.is_empty() {
            return None;
        }
        let fault = format!(
            "this host cannot connect to its unpublished port {}",
            ports.join(", ")
        );
        let problem = problems::container_warning(container, &fault);
        // The fix command is confidential: it repeats the container's whole configuration,
        // including its health checks.
        let problem = problem.clone().confidential(&problem.what);
        if self.target.addresses.is_empty() && self.daemon_location != DaemonLocation::Remote {
            return Some(
                problem
                    .with_cause("the container has no address")
                    .with_remedy("run it in a bridge network"),
            );
        }
        // Do not advise granting the agent more privileges if the container is a Swarm task that is
        // only on the ingress network. They would not make it reachable.
        let is_behind_mesh = container
            .addresses_by_network()
            .map(|(name, _)| name)
            .eq([SWARM_INGRESS_NETWORK]);
        let namespace_error = namespace_error
            .filter(|_| self.daemon_location != DaemonLocation::Remote && !is_behind_mesh);
        let (cause, direct) = match self.daemon_location {
            _ if self.reachability.is_bridged => (
                format!("{ip} does not answer"),
                format!("allow traffic from this host to {ip} in the firewall"),
            ),
            _ if is_behind_mesh => (
                format!("{ip} serves only the swarm's routing mesh"),
                "publish the port with mode=host".to_owned(),
            ),
            DaemonLocation::Rootless => (
                "Docker is rootless".to_owned(),
                "publish the port".to_owned(),
            ),
            DaemonLocation::Remote => (
                "Docker runs on another host".to_owned(),
                "publish the port".to_owned(),
            ),
            DaemonLocation::Host | DaemonLocation::Unknown => (
                format!("{ip} is not on a bridge of this host"),
                "connect the container to a bridge network that is not isolated".to_owned(),
            ),
        };
        let (direct, command) = match self.is_fixed_by_publishing(container) {
            true => (remedy, command),
            false => (direct.as_str(), ""),
        };
        let problem = match namespace_error {
            Some(namespace_error) => problem
                .with_cause(format!("{cause}, and the agent cannot enter the container's network namespace: {namespace_error}"))
                .with_remedy(format!(
                    "give the agent CAP_SYS_ADMIN, CAP_SYS_PTRACE and the host's PID namespace (docs/reference/security.md), or {direct}"
                )),
            None => problem.with_cause(cause).with_remedy(direct),
        };
        Some(problem.with_command(command))
    }
}

impl DockerWatcher {
    /// Determines how this host can reach a container's private (unpublished) ports, and records
    /// that the container owns its IP address. Returns `None` if the container is hidden or has no
    /// private ports. A stopping or paused container (`is_leaving`) keeps its previous result for
    /// as long as it owns its address.
    pub(super) async fn resolve_private_access(
        &mut self,
        container: &Container,
        is_leaving: bool,
    ) -> Option<PrivatePortReachability> {
        let id = short_id(&container.id);
        if labels::is_hidden_from_discovery(container) || !labels::may_have_private_ports(container)
        {
            self.tracked.entry(id).private = None;
            return None;
        }
        let previous = self.tracked.entry(id).private.clone();
        let mut private = match previous {
            Some(previous) if is_leaving && !has_lost_address(previous.address_ownership) => {
                previous
            }
            previous => self.test_private_ports(container, previous).await,
        };
        private.ip = self.ip_to_announce(id, &private.reachability);
        self.tracked.entry(id).private = Some(private.clone());
        let next_round = &mut self.reachability_tests.next_round;
        next_round.get_or_insert_with(|| Instant::now() + TEST_INTERVAL);
        Some(private)
    }

    /// Chooses the IP address for a container's instance record. This is the container's own
    /// address, unless another container may have the same one; then it is a placeholder address.
    /// The placeholder is derived from the container ID, so that it survives an agent restart.
    fn ip_to_announce(&self, id: &str, reachability: &ContainerReachability) -> IpAddr {
        let Some(namespace) = reachability.namespace.filter(|_| !reachability.is_bridged) else {
            return reachability.ip;
        };
        let is_free = |ip: &IpAddr| {
            let others = self.tracked.iter().filter(|(other_id, _)| *other_id != id);
            let mut others = others.filter_map(|(_, other)| other.private.as_ref());
            others.all(|other| {
                let inode = other
                    .reachability
                    .namespace
                    .map(|namespace| namespace.inode);
                other.ip != *ip || inode.is_none_or(|inode| inode == namespace.inode)
            })
        };
        let mix = |hash: u32, byte: u8| hash.wrapping_mul(31).wrapping_add(byte.into());
        let first = id.bytes().fold(0, mix) % PLACEHOLDER_IP_COUNT;
        let placeholders = (first..2 * PLACEHOLDER_IP_COUNT - 1)
            .map(|number| Ipv4Addr::from(PLACEHOLDER_IP_START + number).into());
        let own = (!reachability.is_ambiguous).then_some(reachability.ip);
        own.into_iter()
            .chain(placeholders)
            .find(is_free)
            .unwrap_or(reachability.ip)
    }

    /// Tests how this host can reach the container's private (unpublished) ports. Reuses the
    /// `previous` result instead if there is one and the container has not changed.
    async fn test_private_ports(
        &mut self,
        container: &Container,
        previous: Option<PrivatePortReachability>,
    ) -> PrivatePortReachability {
        let mut addresses: Vec<_> = container.addresses_with_prefix().collect();
        // Try the ingress network last: a swarm task's address there drops even the task's own
        // connections.
        addresses.sort_by_key(|(network, address)| {
            (*network == SWARM_INGRESS_NETWORK, address.addr().is_ipv6())
        });
        let ips: Vec<IpAddr> = addresses
            .iter()
            .map(|(_, address)| address.addr())
            .collect();
        let observation = self.tracked.entry(&container.id).socket_observer.as_ref();
        let observed = observation
            .map(SocketObserver::observed_listening_ports)
            .unwrap_or_default();
        let inspected = match &previous {
            Some(previous)
                if previous.reachability.is_directly_reachable()
                    && previous.target.addresses == ips
                    && previous.observed == observed
                    && !previous.is_ownership_stale() =>
            {
                return previous.clone();
            }
            _ => self
                .client
                .inspect_container_details(&container.id)
                .await
                .unwrap_or_default(),
        };
        let daemon_location = self
            .daemon_location()
            .await
            .unwrap_or(DaemonLocation::Unknown);
        let mut target = ReachabilityTarget {
            id: container.id.clone(),
            process: inspected.process,
            ports: Vec::new(),
            addresses: ips,
            bridged: Vec::new(),
        };
        if let Some(previous) = &previous
            && (inspected.process.is_none() || daemon_location == DaemonLocation::Unknown)
            && previous.target.process.is_some()
        {
            // The container has just exited, or Docker is not responding. Keep the previous result.
            return previous.clone();
        }
        let ports = labels::private_ports(
            &labels::with_ports_omitted_from_listing(container, &inspected.ports),
            &observed,
        );
        target.ports.extend(ports.into_iter().map(|(port, _)| port));
        target.ports.dedup();
        for (network, address) in addresses {
            // Treat an empty driver name as a possible bridge, since a Docker socket proxy may deny
            // the inspection of the network.
            if daemon_location == DaemonLocation::Host
                && target.bridged.len() < TESTED_IPS_MAX
                && ["bridge", ""].contains(&&*self.cached_network(network).await.driver)
            {
                target.bridged.push(address);
            }
        }
        if target.addresses.is_empty() && self.has_user_mode_network(&inspected).await {
            target.addresses.push(Ipv4Addr::LOCALHOST.into());
        }
        let reachability = match previous {
            Some(previous)
                if previous.target == target && !has_lost_address(previous.address_ownership) =>
            {
                previous.reachability
            }
            previous => {
                let current = previous.map(|previous| previous.reachability.ip);
                target
                    .test_reachability(current, &bridge_addresses(), FIRST_TEST_TIMEOUT)
                    .await
            }
        };
        PrivatePortReachability {
            ip: reachability.ip,
            address_ownership: self
                .ownership_evidence(&container.id, inspected.process, &reachability)
                .await,
            reachability,
            details: inspected,
            observed,
            target,
            daemon_location,
        }
    }

    async fn daemon_location(&mut self) -> Result<DaemonLocation, DaemonError> {
        Ok(if !self.client.is_daemon_on_this_host() {
            DaemonLocation::Remote
        } else if self.client.is_rootless().await? {
            DaemonLocation::Rootless
        } else {
            DaemonLocation::Host
        })
    }

    /// Whether a container, or its Podman pod, uses user-mode networking
    /// ([`USER_MODE_NETWORK_NAMES`]).
    async fn has_user_mode_network(&self, inspected: &ContainerDetails) -> bool {
        let mode = match inspected.network_mode.strip_prefix("container:") {
            Some(owner) => {
                let owner = self.client.inspect_container_or_log(owner).await;
                owner.unwrap_or_default().network_mode
            }
            None => inspected.network_mode.clone(),
        };
        USER_MODE_NETWORK_NAMES
            .iter()
            .any(|name| mode.starts_with(name))
    }

    /// If a round of reachability tests is due, starts it. If a test has finished and the
    /// container's reachability has changed, schedules a refresh of the container.
    pub(super) fn on_reachability_event(&mut self, step: ReachabilityTestEvent) {
        let ReachabilityTestEvent::Tested(tested) = step else {
            return self.start_reachability_tests();
        };
        let (target, reachability) = *tested;
        let id = short_id(&target.id);
        if let Some(private) = &mut self.tracked.entry(id).private
            && private.reachability.open_ports != reachability.open_ports
        {
            private.reachability.open_ports = reachability.open_ports;
            // The number of open ports changed. A port that closed may have been replaced by
            // another, so reread the container's sockets.
            self.schedule_socket_reread(id);
        }
        let is_serving = self
            .announced
            .get(id)
            .is_some_and(|instance| !instance.is_leaving);
        if is_serving
            && let Some(private) = &mut self.tracked.entry(id).private
            && private.target == target
            && (private.reachability != reachability || private.is_ownership_stale())
        {
            private.reachability = reachability;
            // Refresh after a delay, so that the exit event arrives first if the container has
            // exited.
            self.refreshes.schedule(&target.id, Instant::now());
        }
    }

    fn start_reachability_tests(&mut self) {
        let targets = self
            .announced_private_access()
            .map(|(_, private)| (private.target.clone(), private.reachability.ip));
        let targets: Vec<_> = targets.collect();
        self.reachability_tests.next_round =
            (!targets.is_empty()).then(|| Instant::now() + TEST_INTERVAL);
        let bridges = Arc::new(bridge_addresses());
        for (target, current) in targets {
            let bridges = Arc::clone(&bridges);
            self.reachability_tests.running.spawn(async move {
                let reachability = target
                    .test_reachability(Some(current), &bridges, TEST_TIMEOUT)
                    .await;
                (target, reachability)
            });
        }
    }

    /// The announced containers with private ports, by short ID.
    pub(super) fn announced_private_access(
        &self,
    ) -> impl Iterator<Item = (&str, &PrivatePortReachability)> {
        let announced = self
            .tracked
            .iter()
            .filter(|(id, _)| self.announced.contains_key(*id));
        announced.filter_map(|(id, tracked)| Some((id, tracked.private.as_ref()?)))
    }

    /// Returns the network with this name, cached. Its driver is empty if the inspection fails.
    async fn cached_network(&mut self, name: &str) -> &Network {
        if !self.networks.contains_key(name) {
            // A Docker socket proxy may deny the request, so a failure is only logged.
            let network = self
                .client
                .inspect_network(name)
                .await
                .unwrap_or_else(|error| {
                    tracing::debug!(network = name, %error, "cannot inspect a network");
                    Network::default()
                });
            self.networks.insert(name.to_owned(), network);
        }
        &self.networks[name]
    }

    /// Diagnoses a container that is announced at its own address in a macvlan or ipvlan network.
    /// If this host has no interface in that network, it cannot connect to the container, and a
    /// notice says so. The notice includes a fix if the health check needs a connection.
    ///
    /// If the network is a bridge in gateway mode `routed`, returns the result of
    /// [`diagnose_routed_bridge`] instead.
    pub(super) async fn diagnose_isolated_network(
        &mut self,
        container: &Container,
    ) -> Option<Diagnostic> {
        let network = container.label(labels::NETWORK_LABEL)?;
        let mut networks = container.addresses_by_network();
        let address = networks.find(|(name, _)| *name == network)?.1?;
        let address: IpAddr = address.parse().ok()?;
        let described = self.cached_network(network).await;
        if described.has_routed_gateway_mode(address) {
            return diagnose_routed_bridge(container, network);
        }
        let driver = described.driver.as_str();
        let is_isolated = ISOLATING_DRIVERS.contains(&driver) && !is_routed_via(driver, address);
        let diagnostic = Diagnostic::new(format!(
            "a host cannot connect to its own containers in a {driver} network such as {network:?}: for other \
             hosts to use the service, set HealthCheck=Docker, or AlwaysSuccessful if the container has no \
             HEALTHCHECK; for this host to use it, add a {driver} interface with a route to {address}"
        ));
        let kind = container
            .label(labels::CHECK_KIND_LABEL)
            .unwrap_or_default();
        let is_kind = |passive: &&str| passive.eq_ignore_ascii_case(kind);
        is_isolated.then(|| match container.healthcheck_result() {
            _ if [labels::DOCKER_HEALTH_CHECK_KIND, ALWAYS_PASSING_CHECK_KIND]
                .iter()
                .any(is_kind) =>
            {
                diagnostic
            }
            Some(_) => {
                diagnostic.set_label(labels::CHECK_KIND_LABEL, labels::DOCKER_HEALTH_CHECK_KIND)
            }
            None => diagnostic.set_label(labels::CHECK_KIND_LABEL, ALWAYS_PASSING_CHECK_KIND),
        })
    }
}

/// Returns a diagnostic if the container is on a bridge in gateway mode `routed`, and Docker's
/// firewall blocks other hosts from a port that has a `ServicePort_` label.
fn diagnose_routed_bridge(container: &Container, network: &str) -> Option<Diagnostic> {
    let suffixes = container
        .labels()
        .filter_map(|(label, _)| label.strip_prefix(SERVICE_PORT_LABEL_PREFIX));
    let mut edits = Vec::new();
    for port in suffixes.filter_map(|suffix| suffix.parse::<u16>().ok()) {
        let mut listed = container
            .ports()
            .iter()
            .filter(|listed| listed.container_port() == port);
        // On a routed bridge, Docker lists a port that has a `-p` option with a host address but no
        // host port. A port that is listed without any host address therefore still lacks its `-p`
        // option.
        if listed.clone().all(|listed| listed.ip().is_empty()) {
            let is_udp = listed
                .next()
                .is_some_and(|listed| listed.protocol_name() == "udp");
            let suffix = if is_udp { "/udp" } else { "" };
            edits.push(ContainerEdit::Publish(port, format!("{port}{suffix}")));
        }
    }
    let text = format!(
        "its network {network:?} has the gateway mode routed, in which Docker lets other hosts reach only the ports \
         that -p names"
    );
    (!edits.is_empty()).then_some(Diagnostic { text, edits })
}

/// Whether packets to the address leave through an interface of this kind.
fn is_routed_via(kind: &str, address: IpAddr) -> bool {
    let source = source_address_for(address);
    let all = interfaces();
    let mut through = all.iter().filter(|interface| interface.kind == kind);
    through.any(|interface| interface.addresses.iter().any(|ip| Some(*ip) == source))
}
