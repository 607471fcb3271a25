//! Determines the address, number and service port of each port in a container's instance record.
//! Pure.
//!
//! A published port is only announced at a host address on which Docker publishes it. A port
//! published on a wildcard address is announced at the host's advertise address, but only if both
//! are of the same IP family. In the other family, the same port number may belong to another
//! container (since Docker 20.10). A port published without an address (Podman) covers both
//! families.
//!
//! A port that has a service port but is not published is *private*: it is announced with the
//! container's own address and port number. A port that is only published on a loopback address is
//! announced twice: unchanged, and as a private port that other hosts reach through a tunnel. In a
//! multi-host project, each port is also announced as a *named port*, which stand-ins forward to.
//!
//! If a container has several networks, the agent prefers a bridge, then IPv4, then the first by
//! name.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use catalog::{InstanceRecord, Port, PortReachability, Protocol};
use docker::{Container, HostAddress, PublishedPort, without_brackets};

use super::{
    ConversionContext, HOST_NETWORK, NETWORK_LABEL, SERVICE_PORT_LABEL_PREFIX, has_network_label,
    ignored_label_diagnostic, is_unpublished, parse_port_suffix, remedy,
};
use crate::{Diagnostic, binding::PublishedTcpPort, docker::project};

/// Maximum number of a container's IP addresses that its health check may use.
const CHECK_ADDRESSES_MAX: usize = 4;
/// Maximum number of a container's published port bindings that are kept for its health check.
const BINDINGS_MAX: usize = 1024;

/// The ports of one container: those to announce in its instance record, and its published TCP
/// bindings.
#[derive(Debug, Default)]
pub(super) struct ContainerPorts {
    /// The ports of the instance record, without duplicates. They are in Docker's order, except
    /// that private ports (those that only this host can reach) come last.
    pub(super) announced: Vec<Port>,
    /// All TCP bindings, sorted.
    pub(super) bindings: Vec<PublishedTcpPort>,
}

/// Returns the published TCP and UDP ports, or the container's own ports if it has the label
/// `SidecarNetwork`.
pub(super) fn collect_ports(
    container: &Container,
    advertise_ip: IpAddr,
    warnings: &mut Vec<Diagnostic>,
) -> ContainerPorts {
    let mut ports = ContainerPorts::default();
    if let Some(network) = container.label(NETWORK_LABEL) {
        match address_in_network(container, network, advertise_ip) {
            Some(ip) => {
                ports.add_ports_at_container_ip(container, &ip);
                return ports.sorted();
            }
            None => warnings.push(diagnose_unknown_network(container, network)),
        }
    }
    ports.add_published_ports(container, advertise_ip, warnings);
    ports.sorted()
}

/// Returns a container's private ports: those that only this host can reach, at the container's own
/// IP address.
pub(in crate::docker) fn private_ports(
    container: &Container,
    observed: &[(u16, Protocol)],
) -> BTreeSet<(u16, Protocol)> {
    let mut ports = unpublished_ports(container);
    ports.extend(project::forwarded_ports(container, observed));
    ports
}

/// Returns the unpublished ports that have a valid `ServicePort_` label. A port that is not exposed
/// either is assumed to be TCP.
fn unpublished_ports(container: &Container) -> BTreeSet<(u16, Protocol)> {
    let mut private = BTreeSet::new();
    for (label, value) in container.labels() {
        let port = label
            .strip_prefix(SERVICE_PORT_LABEL_PREFIX)
            .and_then(parse_port_suffix);
        let Some(port) = port.filter(|port| {
            service_port(container, *port) != 0
                && is_unpublished(container, *port)
                && remedy::diagnose_port_label(container, *port, value).is_none()
        }) else {
            continue;
        };
        let exposed = container
            .ports()
            .iter()
            .filter(|listed| listed.container_port() == port);
        let mut protocols = exposed.filter_map(|listed| Protocol::parse(listed.protocol_name()));
        private.insert((port, protocols.next().unwrap_or(Protocol::Tcp)));
        private.extend(protocols.map(|protocol| (port, protocol)));
    }
    private
}

/// Returns a copy of the container with ports added from its inspection (`inspected`). If stand-ins
/// forward to the container, all those ports are added. Otherwise only the unpublished ports with a
/// `ServicePort_` label are added.
///
/// Docker's listing omits all ports of a container that is on an internal network or shares another
/// container's network.
pub(in crate::docker) fn with_ports_omitted_from_listing(
    container: &Container,
    inspected: &[PublishedPort],
) -> Container {
    let is_labelled = |port: &PublishedPort| {
        container
            .service_port_label(port.container_port())
            .is_some()
            && port.host_port().is_none()
    };
    container.with_exposed_ports(
        inspected
            .iter()
            .filter(|port| project::is_reachable_via_stand_ins(container) || is_labelled(port)),
    )
}

/// Whether the container may have private ports, which only this host can reach. That is the case
/// if a `ServicePort_` label names an unpublished port, or if stand-ins forward to the container's
/// ports.
pub(in crate::docker) fn may_have_private_ports(container: &Container) -> bool {
    let labels = container.labels();
    let mut ports = labels
        .filter_map(|(label, _)| parse_port_suffix(label.strip_prefix(SERVICE_PORT_LABEL_PREFIX)?));
    ports.any(|port| is_unpublished(container, port))
        || project::is_reachable_via_stand_ins(container)
}

/// Returns the ports with a `ServicePort_` label that are not published in the IP family of the
/// advertise address, and that adding a `-p` option may not fix.
///
/// Docker ignores `-p` for an IP family in which the container has no address, except for IPv6 with
/// the userland proxy. Since Docker 27, it also ignores `-p` if the network's gateway mode is
/// `routed`. Listings then show the port with an address but no host port.
pub(in crate::docker) fn unpublishable_ports(
    container: &Container,
    advertise_ip: IpAddr,
) -> Vec<u16> {
    let is_of_family = |ip: IpAddr| ip.is_ipv4() == advertise_ip.to_canonical().is_ipv4();
    let is_routed = |port: &PublishedPort| {
        port.host_port().is_none() && without_brackets(port.ip()).parse().is_ok_and(is_of_family)
    };
    let lacks_family =
        container.addresses().next().is_some() && !container.addresses().any(is_of_family);
    if has_network_label(container) || !(lacks_family || container.ports().iter().any(is_routed)) {
        return Vec::new();
    }
    let published = container
        .ports()
        .iter()
        .filter(|port| port.host_port().is_some());
    let labelled = published.filter(|port| service_port(container, port.container_port()) != 0);
    let (open, closed): (Vec<_>, Vec<_>) =
        labelled.partition(|port| announced_ip(port, advertise_ip).is_some());
    let mut ports = BTreeSet::from_iter(closed.into_iter().map(PublishedPort::container_port));
    ports.retain(|number| open.iter().all(|port| port.container_port() != *number));
    ports.into_iter().collect()
}

impl ContainerPorts {
    /// Adds the container's [`private_ports`], which only this host can reach, to the ports to
    /// announce. A crashed container has no IP address, so its ports get `0.0.0.0`.
    pub(super) fn add_private_ports(
        &mut self,
        container: &Container,
        context: ConversionContext<'_>,
    ) {
        let ip = context.private_ip.or_else(|| container.addresses().next());
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        let access = match context.has_gossip_key {
            true => PortReachability::Tunnel,
            false => PortReachability::Local,
        };
        let labelled = unpublished_ports(container).into_iter();
        let labelled =
            labelled.map(|(port, protocol)| (port, protocol, service_port(container, port)));
        let named = project::forwarded_ports(container, context.observed)
            .map(|(port, protocol)| (port, protocol, 0));
        for (port, protocol, service_port) in labelled.chain(named) {
            if context.unreachable.contains(&port) {
                continue;
            }
            self.announced.push(Port {
                kind: protocol.as_str().to_owned(),
                port,
                service_port,
                ip: ip.to_string(),
                reachability: access,
                claim_state: catalog::ServicePortOwnership::Holding,
            });
        }
    }

    /// For each service port that is only published on a loopback address, adds a port entry that
    /// other hosts reach through a tunnel.
    pub(super) fn tunnel_loopback_ports(&mut self) {
        let is_loopback =
            |port: &Port| InstanceRecord::port_ip_address(port).is_some_and(|ip| ip.is_loopback());
        for port in self.announced.clone() {
            let is_same =
                |other: &&Port| other.service_port == port.service_port && other.kind == port.kind;
            let is_host_only = self.announced.iter().filter(is_same).all(is_loopback);
            if port.service_port != 0 && is_host_only {
                self.add_unless_duplicate(Port {
                    reachability: PortReachability::Tunnel,
                    ..port
                });
            }
        }
    }

    fn add_published_ports(
        &mut self,
        container: &Container,
        advertise_ip: IpAddr,
        warnings: &mut Vec<Diagnostic>,
    ) {
        for listed in container.ports() {
            let (Some(port), Some(protocol)) =
                (listed.host_port(), Protocol::parse(listed.protocol_name()))
            else {
                continue;
            };
            let private = listed.container_port();
            let service_port = service_port(container, private);
            if let Some(host) = HostAddress::parse(listed.ip())
                && protocol == Protocol::Tcp
            {
                self.bindings.push(PublishedTcpPort {
                    container_port: private,
                    host,
                    port,
                    container_ips: container_ips(container, host, advertise_ip),
                });
            }
            let Some(ip) = announced_ip(listed, advertise_ip) else {
                if service_port != 0 && !has_announced_sibling(container, listed, advertise_ip) {
                    warnings.push(remedy::diagnose_wrong_ip_family(
                        container,
                        listed,
                        advertise_ip,
                    ));
                }
                continue;
            };
            self.add_unless_duplicate(Port {
                kind: protocol.as_str().to_owned(),
                port,
                service_port,
                ip,
                reachability: PortReachability::Public,
                claim_state: catalog::ServicePortOwnership::Holding,
            });
        }
    }

    /// Adds the ports that the container exposes or that have a `ServicePort_` label. They are
    /// announced at the container's own IP address.
    fn add_ports_at_container_ip(&mut self, container: &Container, ip: &str) {
        let exposed = container.ports().iter().filter_map(|listed| {
            let protocol = Protocol::parse(listed.protocol_name())?;
            (listed.container_port() != 0).then(|| (protocol, listed.container_port()))
        });
        let mut own: Vec<(Protocol, u16)> = exposed.collect();
        for (label, _) in container.labels() {
            let named = label
                .strip_prefix(SERVICE_PORT_LABEL_PREFIX)
                .and_then(parse_port_suffix);
            if let Some(port) =
                named.filter(|port| own.iter().all(|(_, own_port)| own_port != port))
            {
                own.push((Protocol::Tcp, port));
            }
        }
        for (protocol, port) in own {
            if let Some(host @ HostAddress::One(address)) = HostAddress::parse(ip)
                && protocol == Protocol::Tcp
            {
                self.bindings.push(PublishedTcpPort {
                    container_port: port,
                    host,
                    port,
                    container_ips: vec![address],
                });
            }
            self.add_unless_duplicate(Port {
                kind: protocol.as_str().to_owned(),
                port,
                service_port: service_port(container, port),
                ip: ip.to_owned(),
                reachability: PortReachability::Public,
                claim_state: catalog::ServicePortOwnership::Holding,
            });
        }
    }

    /// Sorts, deduplicates and caps the bindings, so that they do not depend on Docker's listing
    /// order.
    fn sorted(mut self) -> Self {
        self.bindings.sort_unstable();
        self.bindings.dedup();
        self.bindings.truncate(BINDINGS_MAX);
        self
    }

    /// Adds a port unless it is a duplicate: Docker may list a published port several times.
    fn add_unless_duplicate(&mut self, port: Port) {
        if !self.announced.contains(&port) {
            self.announced.push(port);
        }
    }
}

/// Returns the address to announce for a published port; `None` for a wildcard binding that does
/// not cover the advertise address.
fn announced_ip(listed: &PublishedPort, advertise_ip: IpAddr) -> Option<String> {
    match HostAddress::parse(listed.ip()) {
        None | Some(HostAddress::One(_)) => Some(without_brackets(listed.ip()).to_owned()),
        Some(wildcard) => wildcard
            .accepts_connections_to(advertise_ip)
            .then(|| advertise_ip.to_string()),
    }
}

/// Whether another binding of the same container port is announced.
fn has_announced_sibling(
    container: &Container,
    port: &PublishedPort,
    advertise_ip: IpAddr,
) -> bool {
    container.ports().iter().any(|other| {
        other.container_port() == port.container_port()
            && other.protocol_name() == port.protocol_name()
            && other.host_port().is_some()
            && announced_ip(other, advertise_ip).is_some()
    })
}

/// Returns the container IPs that Docker forwards a binding to: those of the binding's IP family,
/// or of the other family if there are none.
fn container_ips(container: &Container, host: HostAddress, advertise_ip: IpAddr) -> Vec<IpAddr> {
    let is_ipv6 = match host {
        HostAddress::All => advertise_ip.is_ipv6(),
        HostAddress::AllIpv4 => false,
        HostAddress::AllIpv6 => true,
        HostAddress::One(address) => address.is_ipv6(),
    };
    let all: BTreeSet<IpAddr> = container.addresses().collect();
    let (same, other): (Vec<IpAddr>, Vec<IpAddr>) =
        all.into_iter().partition(|ip| ip.is_ipv6() == is_ipv6);
    let mut ips = if same.is_empty() { other } else { same };
    ips.truncate(CHECK_ADDRESSES_MAX);
    ips
}

/// Returns the container's address in `network`. With host networking, that is the advertise
/// address.
fn address_in_network(
    container: &Container,
    network: &str,
    advertise_ip: IpAddr,
) -> Option<String> {
    let mut networks = container.addresses_by_network();
    let (_, address) = networks.find(|(name, _)| *name == network)?;
    match address {
        None if network == HOST_NETWORK => Some(advertise_ip.to_string()),
        address => address.map(str::to_owned),
    }
}

fn diagnose_unknown_network(container: &Container, wanted: &str) -> Diagnostic {
    let names: Vec<_> = container
        .addresses_by_network()
        .map(|(name, _)| name)
        .collect();
    let names = if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    };
    let reason = format!(
        "has no effect, because the container has no address in a network of that name (it has {names})"
    );
    ignored_label_diagnostic(NETWORK_LABEL, wanted, &reason)
}

/// Returns the service port that a `ServicePort_` label assigns to a container port; 0 if the label
/// is missing or invalid.
fn service_port(container: &Container, private: u16) -> u16 {
    let value = container.service_port_label(private);
    value.and_then(|value| value.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests;
