//! Port of an instance.
//!
//! Programs that do not know private ports must never connect to one, so documents of the API list them under a key of
//! their own, `PrivatePorts`. That is not enough for gossip: older agents pass records on without unknown keys, and digests
//! would not show the loss. So a port with a tunnel travels in `Ports`, without a ServicePort and with a type that every
//! version keeps and none routes: `tunnel-tcp-9500`. Go Sidecar leaves out an instance with more `Ports` than the others of
//! its service, but it has no keys: in its clusters, private ports have no tunnel and stay in `PrivatePorts`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

/// Beginning of the type of a port with a tunnel, in gossip.
const TUNNEL: &str = "tunnel-";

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
    /// `tcp` or `udp`, in any case and with blanks around it.
    pub fn parse(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().as_str() {
            "tcp" => Some(Self::Tcp),
            "udp" => Some(Self::Udp),
            _ => None,
        }
    }

    /// Name on the wire.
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
    /// `tcp`, `udp`, or any other text from an old peer (kept, never routed).
    pub kind: String,
    /// Actual port of the instance at [`Port::ip`].
    pub port: u16,
    /// Well-known port for clients; 0 means not offered through the proxy.
    pub service_port: u16,
    /// Address of the real port; empty in records of very old peers.
    pub ip: String,
    /// Hosts that can connect to it.
    pub access: Access,
}

/// Way to a port from other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum Access {
    /// Every host can connect to its address.
    #[default]
    Public,
    /// It is private, and other hosts reach it through a tunnel.
    Tunnel,
    /// It is private, and its host has no key for tunnels. Such ports are the last ones of a record.
    Local,
}

impl Port {
    /// Transport protocol, if it is a known one.
    pub fn protocol(&self) -> Option<Protocol> {
        Protocol::parse(&self.kind)
    }

    /// Whether its address is valid only on its own host, as that of a container without a published port.
    pub fn is_private(&self) -> bool {
        self.access != Access::Public
    }

    /// Returns its entry in the `Ports` of gossip, if it has one.
    pub(crate) fn gossiped(&self) -> Option<Cow<'_, Self>> {
        match self.access {
            Access::Public => Some(Cow::Borrowed(self)),
            Access::Tunnel => Some(Cow::Owned(Self {
                kind: format!("{TUNNEL}{}-{}", self.kind, self.service_port),
                service_port: 0,
                access: Access::Public,
                ..self.clone()
            })),
            Access::Local => None,
        }
    }

    /// Returns the port for an entry in `Ports`: the inverse of [`Self::gossiped`].
    pub(crate) fn of_gossip(entry: Self) -> Self {
        let tunneled = || {
            let (kind, service_port) = entry.kind.strip_prefix(TUNNEL)?.split_once('-')?;
            let port = Self {
                kind: kind.to_owned(),
                service_port: service_port.parse().ok()?,
                access: Access::Tunnel,
                ..entry.clone()
            };
            // Any other spelling stays as it is, so that the record is passed on unchanged.
            (*port.gossiped()? == entry).then_some(port)
        };
        tunneled().unwrap_or(entry)
    }
}
