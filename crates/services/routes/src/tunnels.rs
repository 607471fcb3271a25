//! Decides which ports of other hosts are reached through a tunnel, and which ports of this host
//! tunnels may lead to.
//!
//! A tunnel is used for a private port: one whose address is only valid on its own host. If one of
//! the two hosts is configured as private, a tunnel is used for every port. The connecting host
//! identifies the port by a hash, its [tag](TunneledPort::tag). The receiving host looks that tag
//! up among the ports that it announces itself.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
};

use catalog::{
    AddressOwnership, InstanceRecord, LocalHost, NetworkNamespace, PortReachability, Protocol,
    Snapshot, TunnelAuthConfig, TunnelKey,
};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::ExclusionReason;

/// Where a proxy connects to reach an instance: either the instance's own address, or a tunnel and
/// the port behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Destination {
    /// The instance's address, or the address at which its host accepts tunnels.
    pub address: SocketAddr,
    /// The instance's port at the far end of the tunnel; `None` for a direct connection.
    pub tunnel: Option<TunneledPort>,
    /// If the destination is an unpublished port of a container on this host, identifies the
    /// container that must still have the address.
    pub address_ownership: Option<AddressOwnership>,
}

/// Port of an instance behind a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TunneledPort {
    /// Address of the instance on its own host. For display only.
    pub address: SocketAddr,
    /// Identifies the port to the receiving host. It is a hash of host, service, protocol and
    /// address, and is stable across versions. If a container of another service reuses the
    /// address, its port gets a different tag.
    pub tag: u64,
}

/// The built-in proxy's configuration for tunnels, and for private ports (those that only their own
/// host can reach directly).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelProxyConfig {
    /// The valid tunnel keys, the preferred one first. If there are none, this host uses no
    /// tunnels.
    pub keys: Vec<TunnelKey>,
    /// This host's tunnel key pair, the keys of expelled hosts, and the admitted guests
    /// ([`LocalHost::tunnel_trust`]).
    #[serde(skip_serializing_if = "TunnelAuthConfig::is_empty")]
    pub trust: TunnelAuthConfig,
    /// The ports of this host's instances, keyed by the hash with which a tunnel request names them
    /// ([`TunneledPort::tag`]). Unhealthy instances are included, because another host may still
    /// route to them.
    pub targets: BTreeMap<u64, TunnelTarget>,
    /// Ports that guests (non-member client machines) may use, keyed by the hash with which a
    /// tunnel request names them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub guest_targets: BTreeMap<u64, GuestAccessiblePort>,
    /// Whether this host expects incoming tunnels, because another host or a guest would need a
    /// tunnel to reach one of the `targets`.
    pub is_expected: bool,
    /// The network namespaces of containers that can only be reached from inside, by IP address
    /// ([`LocalHost::isolated_namespaces`]).
    pub namespaces: BTreeMap<IpAddr, NetworkNamespace>,
}

/// A port of an instance on this host, to which incoming tunnels may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelTarget {
    /// The port's protocol.
    pub protocol: Protocol,
    /// The port's address.
    pub address: SocketAddr,
    /// If the target is an unpublished port of a container, identifies the container that must
    /// still have the address.
    #[serde(rename = "residence")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address_ownership: Option<AddressOwnership>,
}

/// A port of an instance that some guest (a client machine outside the cluster) may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestAccessiblePort {
    /// Name of the port's service.
    pub service: String,
    /// Whether the instance belongs to no multi-host project. Targets handed over by a version
    /// 0.4.0 proxy lack this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standalone: bool,
    /// Where to forward to, if the port is on another host. Otherwise it is one of
    /// [`TunnelProxyConfig::targets`].
    pub onward: Option<NextHop>,
}

/// The next hop from this host to a port on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextHop {
    /// The port's protocol.
    pub protocol: Protocol,
    pub(super) address: SocketAddr,
    pub(super) tunnel: Option<TunneledPort>,
}

impl From<NextHop> for Destination {
    fn from(onward: NextHop) -> Self {
        Self {
            tunnel: onward.tunnel,
            ..onward.address.into()
        }
    }
}

impl Destination {
    /// Address of the instance, as its own host sees it.
    pub fn instance_address(self) -> SocketAddr {
        self.tunnel.map_or(self.address, |tunnel| tunnel.address)
    }

    /// Address of the tunnel, if there is one.
    pub fn tunnel_address(self) -> Option<SocketAddr> {
        self.tunnel.map(|_| self.address)
    }
}

impl From<SocketAddr> for Destination {
    fn from(address: SocketAddr) -> Self {
        Self {
            address,
            tunnel: None,
            address_ownership: None,
        }
    }
}

/// A direct connection to a port on this host.
impl From<TunnelTarget> for Destination {
    fn from(target: TunnelTarget) -> Self {
        Self {
            address_ownership: target.address_ownership,
            ..target.address.into()
        }
    }
}

/// Formats as `10.0.0.2:32768`, or `172.17.0.2:80 via 10.0.0.2:7946`.
impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(tunnel) = self.tunnel {
            write!(f, "{} via ", tunnel.address)?;
        }
        write!(f, "{}", self.address)
    }
}

impl TunnelTarget {
    pub(super) fn identity_hash(self, record: &InstanceRecord) -> u64 {
        let (host, name) = (&record.hostname, &record.name);
        // NUL is a safe separator: no field may contain control characters.
        let identity = format!(
            "{host}\0{name}\0{}\0{}",
            self.protocol.as_str(),
            self.address
        );
        xxh3_64(identity.as_bytes())
    }

    /// Returns where this host connects to reach a port on another host: the port itself, or a
    /// tunnel.
    pub(super) fn remote_destination(
        self,
        access: PortReachability,
        record: &InstanceRecord,
        snapshot: &Snapshot,
        host: &LocalHost,
    ) -> Result<Destination, ExclusionReason> {
        let has_keys = !host.tunnel_keys.is_empty() && access != PortReachability::Local;
        let peer = snapshot.tunnel_hosts.get(&*record.hostname);
        let is_required = host.is_private || access != PortReachability::Public;
        match peer.filter(|peer| has_keys && (is_required || peer.is_private)) {
            Some(peer) => Ok(Destination {
                address: peer.address,
                tunnel: Some(TunneledPort {
                    address: self.address,
                    tag: self.identity_hash(record),
                }),
                address_ownership: None,
            }),
            None if !is_required => Ok(self.address.into()),
            None if has_keys => Err(ExclusionReason::NoTunnel),
            None => Err(ExclusionReason::NoKey),
        }
    }
}
