//! A port of an instance, and how it is encoded for API clients and older agents.
//!
//! A private port has an address that is valid only on its own host. API clients that are unaware
//! of this must never connect to one, so responses list them under a separate key, `PrivatePorts`.
//!
//! Gossip cannot rely on that key: older agents drop unknown keys when they relay a record, and
//! digests would not show the loss. A private port with a tunnel is therefore gossiped in `Ports`,
//! without a service port and with a type such as `tunnel-tcp-9500`. Every version relays an
//! unknown type, and none routes to it.
//!
//! Go Sidecar leaves out an instance that has more `Ports` than the others of its service. This
//! encoding does not trigger that: Go Sidecar has no gossip keys, so in its clusters private ports
//! have no tunnel and stay in `PrivatePorts`.
//!
//! A port whose service port is held by another service is gossiped with a type such as
//! `waiting-tcp-9500`, so that no version routes to it. The API lists it as a normal port with the
//! additional key `Standing`. Uncontested ports have neither the type prefix nor that key.

use std::{borrow::Cow, net::IpAddr};

use serde::{Deserialize, Serialize};

/// Prefix of a tunnelled port's type in gossip.
const TUNNEL_PORT_TYPE_PREFIX: &str = "tunnel-";
/// Prefix of a port's type in gossip while the port cannot use its service port because of a
/// conflict ([`ServicePortOwnership::Waiting`]). If the type also has [`TUNNEL_PORT_TYPE_PREFIX`],
/// this prefix comes first.
const WAITING_PORT_TYPE_PREFIX: &str = "waiting-";

/// Whether a published port lies in the ephemeral range, from which Docker assigns ports by default.
/// A record does not say whether Docker or the user chose it.
pub fn is_ephemeral_port(number: u16) -> bool {
    const EPHEMERAL_PORT_MIN: u16 = 32_768;
    number >= EPHEMERAL_PORT_MIN
}

/// Transport protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// `tcp`.
    Tcp,
    /// `udp`.
    Udp,
}

impl Protocol {
    /// Parses `tcp` or `udp`, ignoring case and surrounding white space.
    pub fn parse(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().as_str() {
            "tcp" => Some(Self::Tcp),
            "udp" => Some(Self::Udp),
            _ => None,
        }
    }

    /// Returns the protocol's name in JSON records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// One port of an instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Port {
    /// The protocol: `tcp` or `udp`. Any other value from a peer is kept, but no traffic is routed
    /// to such a port.
    pub kind: String,
    /// Actual port of the instance at [`Port::ip`].
    pub port: u16,
    /// The service port: the well-known port at which the proxy serves clients; 0 if there is none.
    pub service_port: u16,
    /// IP address or DNS name at which the instance listens; empty in records of very old peers.
    pub ip: String,
    /// How other hosts can reach the port.
    pub reachability: PortReachability,
    /// State of the port's service port claim, as decided by the instance's own host.
    pub claim_state: ServicePortOwnership,
}

/// Whether a service gets to use the service port that it claims. The variants are ordered from
/// strongest to weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum ServicePortOwnership {
    /// The service owns the service port. Claims from older agents and Go Sidecar always have this
    /// state.
    #[default]
    Holding,
    /// The service uses the service port temporarily, until the previous owner's host returns.
    ///
    /// Such a port is gossiped as an ordinary port, because older agents must route it too. Those
    /// agents drop this state when they relay the record.
    Acting,
    /// The claim has no effect, because another service owns the service port, or other instances
    /// of this service use a different proxy mode.
    Waiting,
}

impl ServicePortOwnership {
    /// Returns the value of the JSON key `Standing`, which says whether the service gets to use its
    /// service port. Returns `None` if the service owns the service port, because the key is then
    /// omitted.
    pub(crate) fn name(self) -> Option<&'static str> {
        match self {
            Self::Holding => None,
            Self::Acting => Some("acting"),
            Self::Waiting => Some("waiting"),
        }
    }

    /// The inverse of [`Self::name`]. An unknown name counts as absent.
    pub(crate) fn from_name(name: Option<&str>) -> Self {
        let mut named = [Self::Acting, Self::Waiting].into_iter();
        let claim_state = named.find(|claim_state| claim_state.name() == name);
        claim_state.unwrap_or_default()
    }
}

/// How other hosts can reach a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum PortReachability {
    /// Every host can connect to the port's address.
    #[default]
    Public,
    /// The port is private, and other hosts reach it through a tunnel.
    Tunnel,
    /// The port is reachable only on its own host: it is private, and that host has no gossip key
    /// to set up tunnels. Such ports are listed last in a record.
    Local,
}

impl Port {
    /// Whether the text in [`Self::ip`] is a DNS name. A mistyped address such as `10.0.0.300` is
    /// not.
    pub fn is_dns_name(ip: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        let mut labels = ip.strip_suffix('.').unwrap_or(ip).split('.');
        labels.all(|label| !label.is_empty() && label.bytes().all(is_allowed))
            && ip.bytes().any(|byte| byte.is_ascii_alphabetic())
    }

    /// Transport protocol, if it is a known one.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::parse(&self.kind)
    }

    /// Whether the port is published in the [ephemeral range](is_ephemeral_port).
    pub fn is_ephemeral(&self) -> bool {
        !self.has_host_only_address() && is_ephemeral_port(self.port)
    }

    /// Whether the port's address is valid only on the instance's own host. An example is a
    /// container port that Docker does not publish.
    pub fn has_host_only_address(&self) -> bool {
        self.reachability != PortReachability::Public
    }

    /// Whether this is a tunnel to a port that is published only on a loopback address.
    pub fn is_tunnel_to_loopback(&self) -> bool {
        let is_loopback = || self.ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.reachability == PortReachability::Tunnel && self.service_port != 0 && is_loopback()
    }

    /// Whether clients reach this port by the service's name, as `SERVICE:PORT`. That applies to a
    /// port that has no service port and whose address is valid only on its own host. A stand-in
    /// container on the client's host forwards the connection. Older versions do not route such
    /// ports.
    pub fn is_routed_by_name(&self) -> bool {
        self.has_host_only_address() && self.service_port == 0
    }

    /// Whether proxies route clients to this port, by a service port or by name.
    pub fn is_routable(&self) -> bool {
        self.service_port != 0 || self.is_routed_by_name()
    }

    /// Returns the entry that represents this port in the gossiped `Ports` list. Returns `None` for
    /// a port that only its own host can reach, because such a port is sent in `PrivatePorts`.
    pub(crate) fn to_gossip_port_entry(&self) -> Option<Cow<'_, Self>> {
        let tunnel = match self.reachability {
            PortReachability::Public if self.claim_state != ServicePortOwnership::Waiting => {
                return Some(Cow::Borrowed(self));
            }
            PortReachability::Public => "",
            PortReachability::Tunnel => TUNNEL_PORT_TYPE_PREFIX,
            PortReachability::Local => return None,
        };
        let (waiting, claim_state) = match self.claim_state {
            ServicePortOwnership::Waiting => {
                (WAITING_PORT_TYPE_PREFIX, ServicePortOwnership::Holding)
            }
            claim_state => ("", claim_state),
        };
        Some(Cow::Owned(Self {
            kind: format!("{waiting}{tunnel}{}-{}", self.kind, self.service_port),
            service_port: 0,
            reachability: PortReachability::Public,
            claim_state,
            ..self.clone()
        }))
    }

    /// Returns the port for an entry in `Ports`: the inverse of [`Self::to_gossip_port_entry`].
    pub(crate) fn from_gossip_port_entry(entry: Self) -> Self {
        let unwrapped = || {
            let (claim_state, kind) = match entry.kind.strip_prefix(WAITING_PORT_TYPE_PREFIX) {
                Some(kind) => (ServicePortOwnership::Waiting, kind),
                None => (entry.claim_state, &*entry.kind),
            };
            let (access, kind) = match kind.strip_prefix(TUNNEL_PORT_TYPE_PREFIX) {
                Some(kind) => (PortReachability::Tunnel, kind),
                None => (PortReachability::Public, kind),
            };
            let (kind, service_port) = kind.split_once('-')?;
            let port = Self {
                kind: kind.to_owned(),
                service_port: service_port.parse().ok()?,
                reachability: access,
                claim_state,
                ..entry.clone()
            };
            // Decode the entry only if encoding the port reproduces it exactly. Otherwise keep it
            // as it is, so that the record is relayed unchanged.
            (*port.to_gossip_port_entry()? == entry).then_some(port)
        };
        unwrapped().unwrap_or(entry)
    }
}

/// Returns `host:port`, with brackets around an IPv6 address.
pub fn join_host_port(host: &str, port: impl std::fmt::Display) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
