//! Facts about the local host that are needed to compute its routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use crate::{
    AddressOwnership, ComposeIssues, ContainerWithPrivatePorts, Homes, InstanceRecord,
    NetworkNamespace, Port, PortConfirmations, Protocol, TunnelAuthConfig, TunnelKey,
};

/// The addresses, ports, keys and containers of the local host, as inputs for deriving routes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalHost {
    /// The address that this host advertises to the cluster, if known.
    pub address: Option<IpAddr>,
    /// For a host behind NAT: maps each port that is announced at the public `address` to the local
    /// interface address at which this host must connect to it.
    pub nat_local_addresses: BTreeMap<(Protocol, u16), IpAddr>,
    /// Ports that this host announces at `address`, but must itself connect to over loopback, each
    /// with that loopback address. These are the ports that the static services file lists under
    /// one of `own_dns_names`. Their servers may accept local clients only over loopback.
    pub loopback_ports: BTreeMap<(Protocol, u16), IpAddr>,
    /// The bind address, at which each host serves the service ports locally.
    pub bind: Option<IpAddr>,
    /// Addresses of bridges inside this host. Other hosts may use the same addresses.
    pub bridge_addresses: BTreeSet<IpAddr>,
    /// Ports that this host's containers publish. Includes stopped containers, which need their
    /// ports free to start again.
    pub published_ports: BTreeSet<(Protocol, u16)>,
    /// Whether the agent is still waiting for Docker's list of published ports. Routes computed
    /// without that list could let HAProxy or Envoy bind a port that a container needs.
    pub awaits_published_ports: bool,
    /// The service ports of containers that are about to start. Such a container might publish a
    /// host port with the same number as its service port. Each service port stays in this set
    /// until the container's published ports are known.
    pub pending_service_ports: BTreeSet<u16>,
    /// Whether packets to a port of the bind address can be redirected to another port.
    pub can_redirect_ports: bool,
    /// Whether the kernel can steer connections on the bind address to a proxy socket that listens
    /// on a different port.
    pub can_steer_connections: bool,
    /// The ports on which the agent itself listens. Containers may connect to them at the bind
    /// address.
    pub agent_ports: Vec<u16>,
    /// Names of the members to which this host cannot connect.
    pub unreachable_members: BTreeSet<String>,
    /// The response to the built-in proxy's confirmation requests; `None` if there is none, as on a guest.
    pub port_confirmations: Option<Arc<PortConfirmations>>,
    /// Whether HAProxy or Envoy runs in addition to the built-in proxy. That other proxy may have
    /// bound the service ports.
    pub has_other_proxy: bool,
    /// Tunnel keys, one derived from each valid gossip key, in keyring order.
    pub tunnel_keys: Vec<TunnelKey>,
    /// This host's identity in tunnels, and the peers that it rejects.
    pub tunnel_trust: TunnelAuthConfig,
    /// Whether this host connects to other hosts only through tunnels (`SIDECAR_PRIVATE`).
    pub is_private: bool,
    /// The containers that have a port whose address is valid only on this host, by instance ID.
    pub containers: BTreeMap<String, ContainerWithPrivatePorts>,
    /// The address that this host announces for each DNS name in its static services file, by
    /// lower-case name.
    pub static_addresses: BTreeMap<String, IpAddr>,
    /// The DNS names in `static_addresses` that refer to this host itself and resolve to a loopback
    /// address.
    pub own_dns_names: BTreeSet<String>,
    /// The addresses at which unhealthy static instances with DNS names failed their latest health
    /// check, by instance ID.
    pub failing_targets: BTreeMap<String, Vec<IpAddr>>,
    /// Services on this host that were started with Docker Compose directly, without the override
    /// file that `sidecar compose` generates. Each is named `PROJECT/SERVICE`.
    pub plain_compose_services: BTreeSet<String>,
    /// The data homes (the host that holds each stateful service's data), as far as this host knows
    /// them.
    pub homes: Arc<Homes>,
    /// Whether the agent has just started, and has not yet asked the other members whether a
    /// service's data has moved to another host.
    pub awaits_homes: bool,
    /// The Compose containers on this host that may need an operator's attention. A service that is
    /// reported here is not also listed in `plain_compose_services`.
    pub compose_issues: ComposeIssues,
}

impl LocalHost {
    /// Whether `ip` is the bind address or the address of a local bridge. Such an address does not
    /// identify this host, because other hosts may have the same one.
    pub fn is_bind_or_bridge_address(&self, ip: IpAddr) -> bool {
        self.address != Some(ip) && (self.bind == Some(ip) || self.bridge_addresses.contains(&ip))
    }

    /// Whether `ip` is this host's advertised address or, on a host behind NAT, the local interface
    /// address that corresponds to it.
    pub fn is_own_address(&self, ip: IpAddr) -> bool {
        self.address == Some(ip) || self.nat_local_addresses.values().any(|local| *local == ip)
    }

    /// Returns the address at which this host reaches a port that one of its own instances
    /// announces.
    pub fn local_address_for(&self, protocol: Protocol, announced: SocketAddr) -> SocketAddr {
        let port = (protocol, announced.port());
        let local = self
            .loopback_ports
            .get(&port)
            .or_else(|| self.nat_local_addresses.get(&port));
        let local = local.filter(|_| self.address == Some(announced.ip()));
        local.map_or(announced, |ip| SocketAddr::new(*ip, announced.port()))
    }

    /// Returns the evidence that the container behind a local instance's port still owns its
    /// address; `None` for a port of the host itself.
    pub fn address_ownership(
        &self,
        record: &InstanceRecord,
        port: &Port,
    ) -> Option<AddressOwnership> {
        let ip = InstanceRecord::port_ip_address(port)
            .filter(|ip| port.has_host_only_address() && !ip.is_loopback())?;
        let container = self.containers.get(&record.id);
        let container = container.filter(|container| container.ip == ip);
        Some(container.map_or(AddressOwnership::Unknown, |container| {
            container.address_ownership
        }))
    }

    /// Returns the local containers that can only be reached from inside their own network
    /// namespace, as pairs of announced address and namespace.
    pub fn isolated_namespaces(&self) -> impl Iterator<Item = (IpAddr, NetworkNamespace)> {
        let containers = self.containers.values();
        containers.filter_map(|container| Some((container.ip, container.namespace?)))
    }
}
