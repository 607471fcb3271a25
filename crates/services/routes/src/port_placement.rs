//! Placement of a service port on this host: which proxy serves it, and how clients reach that
//! proxy.
//!
//! The first matching row decides:
//!
//! | the port | [`PortProxyPlacement`] | [`InterceptionMode`] without steering |
//! |---|---|---|
//! | a local container publishes the same port number, and packets cannot be redirected | `Unserved` | none |
//! | a local container publishes the same port number, or an instance listens on it | `Builtin` | `Redirected` |
//! | it was redirected before, and its route has existed ever since | `Builtin` | `Redirected` |
//! | it is TCP, the host uses HAProxy or Envoy, and the route has a private instance or `LoadBalancingSettings` settings | `Builtin` | `Redirected` |
//! | the route has a private instance, or has `LoadBalancingSettings` settings on a host with HAProxy or Envoy | `Builtin` | `Direct` |
//! | any other | `AnyProxy` | `Direct` |
//!
//! A host that cannot redirect packets skips the rows with `Redirected`.
//!
//! Where the host allows it, the built-in proxy prefers to *steer* its TCP ports with BPF, and then
//! does not bind the port number at all.
//!
//! The order in which proxies release and take over a port is decided in `drivers::takeover`.
//!
//! A service that begins to use tunnels moves from HAProxy or Envoy to the built-in proxy, and back
//! at a later restart of the agent.
//!
//! A new `InterceptionMode` needs a rule here, a socket in `proxy::builtin::listen::socket_opener`,
//! and a flag in `wire_format` that a released proxy can ignore.

use catalog::{InstanceRecord, LocalHost, Protocol};
use serde::{Deserialize, Serialize};

use super::{Destination, LoadBalancingSettings, PortKey, is_loopback};

/// How clients' connections to a ServicePort reach the proxy's socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "Intake")]
pub enum InterceptionMode {
    /// The socket is bound to the port number itself, which no other process can then use.
    Direct,
    /// nftables redirects the packets to the port that the socket is bound to.
    Redirected,
    /// A BPF program steers connections to the socket, without rewriting any packet.
    Steered,
}

/// Which proxy of this host serves a port, and how clients reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortProxyPlacement {
    /// No proxy serves the port: a local container or process needs the port number, and packets
    /// cannot be redirected.
    Unserved,
    /// HAProxy or Envoy, if the host has one and the port is TCP. Otherwise the built-in proxy.
    AnyProxy {
        /// The built-in proxy's preferred interception mode. Its fallback is
        /// [`InterceptionMode::Direct`].
        preferred: InterceptionMode,
    },
    /// The built-in proxy, even if HAProxy or Envoy is in use.
    Builtin {
        /// The interception mode to try first: [`InterceptionMode::Steered`], or the same as
        /// `fallback`.
        preferred: InterceptionMode,
        /// The interception mode to use if BPF steering is unavailable, because the kernel refuses
        /// it or the proxy process is too old to support it.
        fallback: InterceptionMode,
    },
    /// HAProxy or Envoy serves the port. In the routes sent to the built-in proxy, this value
    /// replaces `AnyProxy`. The built-in proxy then uses the route only for the connections that it
    /// already has open.
    External,
}

impl Default for PortProxyPlacement {
    fn default() -> Self {
        Self::AnyProxy {
            preferred: InterceptionMode::Direct,
        }
    }
}

impl PortProxyPlacement {
    /// Returns a placement in which the built-in proxy serves the port, with `mode` as both its
    /// preferred and its fallback interception mode.
    pub fn builtin_proxy(mode: InterceptionMode) -> Self {
        Self::Builtin {
            preferred: mode,
            fallback: mode,
        }
    }

    /// Makes steering by a BPF program the preferred way for connections to reach the proxy's
    /// socket, if the built-in proxy opens a socket for the port.
    #[must_use]
    pub fn with_bpf_steering(mut self) -> Self {
        if let Self::AnyProxy { preferred } | Self::Builtin { preferred, .. } = &mut self {
            *preferred = InterceptionMode::Steered;
        }
        self
    }

    /// The interception mode that the built-in proxy tries first; `None` if it opens no socket.
    pub fn preferred_interception(self) -> Option<InterceptionMode> {
        match self {
            Self::AnyProxy { preferred } | Self::Builtin { preferred, .. } => Some(preferred),
            Self::Unserved | Self::External => None,
        }
    }

    /// Returns the interception mode that the built-in proxy uses if BPF steering is unavailable;
    /// `None` if that proxy opens no socket for the port.
    pub fn mode_without_bpf(self) -> Option<InterceptionMode> {
        match self {
            Self::AnyProxy { .. } => Some(InterceptionMode::Direct),
            Self::Builtin { fallback, .. } => Some(fallback),
            Self::Unserved | Self::External => None,
        }
    }

    /// Whether HAProxy and Envoy must leave this TCP port to the built-in proxy. That includes the
    /// ports that no proxy can serve, since the built-in proxy reports those.
    pub fn needs_builtin_proxy(self) -> bool {
        matches!(self, Self::Builtin { .. } | Self::Unserved)
    }
}

/// An existing instance that claims the port.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServicePortClaimant<'a> {
    pub(super) record: &'a InstanceRecord,
    pub(super) destination: Destination,
    /// Whether the instance runs on this host.
    pub(super) is_here: bool,
    /// Whether this instance forces the built-in proxy to serve the route. It does if the
    /// service port is assigned to its service, and its port either needs a tunnel or is only
    /// reachable from its own host.
    pub(super) makes_private: bool,
}

/// Whether an instance uses the service port's number as its real port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PortOverlap {
    /// The instance has a different real port, or its own IP address.
    None,
    /// An instance listens on the service port's number on its host. Instances on other hosts count
    /// too, because a similar instance may later start on this host.
    OnHost,
    /// The instance listens on the very IP address and port of the service port. If the proxy
    /// intercepted that address, it could not connect to the instance.
    AtBindAddress,
}

/// Decides which proxy serves `port`, and how clients reach it. `previous` is the earlier decision,
/// from the port's current route, if it has one.
pub(super) fn decide_placement(
    port: PortKey,
    claimants: &[ServicePortClaimant<'_>],
    host: &LocalHost,
    previous: Option<PortProxyPlacement>,
) -> PortProxyPlacement {
    let lacks_balancing = host.has_other_proxy
        && LoadBalancingSettings::from_instances(claimants.iter().map(|claimant| claimant.record))
            .is_some();
    let needs_builtin = is_route_private(claimants, host) || lacks_balancing;
    let uses = claimants.iter();
    let uses = uses.map(|claimant| find_overlap(port.1, claimant, host));
    let number_use = uses.max().unwrap_or(PortOverlap::None);
    // Leave the port number free if a container publishes it, even a stopped one: the container
    // must be able to start again at any time.
    let is_published =
        host.published_ports.contains(&port) && number_use != PortOverlap::AtBindAddress;
    // When the built-in proxy takes over a port, HAProxy or Envoy may keep listening on that port
    // until it has received the new routes, or even longer.
    let is_held_by_other_proxy = needs_builtin && host.has_other_proxy && port.0 == Protocol::Tcp;
    // A port that was redirected stays redirected, because the container that needed the port
    // number has probably only stopped briefly.
    let was_redirected = previous.and_then(PortProxyPlacement::mode_without_bpf)
        == Some(InterceptionMode::Redirected);
    let is_needed = is_published
        || number_use == PortOverlap::OnHost
        || is_held_by_other_proxy
        || was_redirected;
    let placement = match (is_needed, host.can_redirect_ports) {
        (true, true) => PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected),
        (true, false) if is_published => PortProxyPlacement::Unserved,
        _ if needs_builtin => PortProxyPlacement::builtin_proxy(InterceptionMode::Direct),
        _ => PortProxyPlacement::default(),
    };
    // Do not use BPF steering if it would divert connections that are meant for the agent's own
    // port, or for an instance that listens on the service port's address.
    let is_taken = host.agent_ports.contains(&port.1) || number_use == PortOverlap::AtBindAddress;
    match host.can_steer_connections && port.0 == Protocol::Tcp && !is_taken {
        true => placement.with_bpf_steering(),
        false => placement,
    }
}

/// Whether a route is private, so that only the built-in proxy can serve it
/// ([`Route::is_private`](super::Route::is_private)). That is the case if this host reaches all
/// other hosts through tunnels. It is also the case if an instance of the routed service needs a
/// tunnel, or has a port that only its own host can reach.
pub(super) fn is_route_private(claimants: &[ServicePortClaimant<'_>], host: &LocalHost) -> bool {
    host.is_private || claimants.iter().any(|claimant| claimant.makes_private)
}

fn find_overlap(number: u16, claimant: &ServicePortClaimant<'_>, host: &LocalHost) -> PortOverlap {
    let address = claimant.destination.instance_address();
    let mut public_ports = claimant.record.public_ports();
    if address.port() != number || public_ports.all(|real| real.port != number) {
        return PortOverlap::None;
    }
    let ip = address.ip();
    if claimant.is_here && host.bind == Some(ip) {
        PortOverlap::AtBindAddress
    } else if !claimant.is_here || host.is_own_address(ip) || is_loopback(&ip) {
        PortOverlap::OnHost
    } else {
        PortOverlap::None
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::{
        InterceptionMode::{Direct, Redirected, Steered},
        *,
    };
    use crate::tests::instance;

    const PORT: PortKey = (Protocol::Tcp, 80);

    /// Returns the placement of port 80 for one instance at `address`. `facts` is a space-separated
    /// list of flags for the other inputs.
    fn place(address: &str, facts: &str) -> PortProxyPlacement {
        let has = |fact: &str| facts.split(' ').any(|word| word == fact);
        let address: SocketAddr = address.parse().unwrap();
        let record = instance("any", "1", "web", 1, &[(PORT.1, address.port())]);
        let claimant = ServicePortClaimant {
            record: &record,
            destination: address.into(),
            is_here: !has("remote"),
            makes_private: has("private"),
        };
        let host = LocalHost {
            address: Some([10, 0, 0, 1].into()),
            bind: Some([192, 168, 168, 168].into()),
            published_ports: has("published").then_some(PORT).into_iter().collect(),
            can_redirect_ports: !has("unprivileged"),
            can_steer_connections: !has("no-bpf"),
            agent_ports: has("agent").then_some(PORT.1).into_iter().collect(),
            has_other_proxy: has("haproxy"),
            ..LocalHost::default()
        };
        let previous = has("was-redirected").then(|| PortProxyPlacement::builtin_proxy(Redirected));
        let port = if has("udp") {
            (Protocol::Udp, 80)
        } else {
            PORT
        };
        decide_placement(port, &[claimant], &host, previous)
    }

    #[test]
    fn number_is_left_to_containers_and_programs_that_may_need_it() {
        let [direct, redirected] = [Direct, Redirected].map(PortProxyPlacement::builtin_proxy);
        let any = PortProxyPlacement::default();
        for (address, facts, expected) in [
            ("10.0.0.1:8080", "", any),
            ("10.0.0.1:80", "", redirected),
            ("127.0.0.1:80", "", redirected),
            ("10.0.0.2:80", "remote", redirected),
            ("10.0.0.2:80", "remote unprivileged", any),
            ("172.18.0.2:80", "", any),
            ("10.0.0.1:8080", "haproxy", any),
            ("192.168.168.168:80", "published", any),
            ("10.0.0.1:8080", "published", redirected),
            ("10.0.0.1:8080", "published udp", any),
            (
                "10.0.0.1:8080",
                "published unprivileged",
                PortProxyPlacement::Unserved,
            ),
            ("10.0.0.1:8080", "was-redirected", redirected),
            ("10.0.0.1:8080", "was-redirected unprivileged", any),
            ("172.18.0.2:8080", "private", direct),
            ("172.18.0.2:8080", "private haproxy", redirected),
            ("172.18.0.2:8080", "private haproxy udp", direct),
            ("172.18.0.2:8080", "private haproxy unprivileged", direct),
        ] {
            let placement = place(address, &format!("{facts} no-bpf"));
            assert_eq!(placement, expected, "{address} {facts}");
        }
    }

    #[test]
    fn tcp_ports_are_steered_unless_the_bind_address_has_their_owner() {
        for (address, facts, expected) in [
            ("10.0.0.1:8080", "", true),
            ("10.0.0.1:80", "published", true),
            ("10.0.0.1:8080", "udp", false),
            ("10.0.0.1:8080", "no-bpf", false),
            ("10.0.0.1:8080", "agent", false),
            ("192.168.168.168:80", "", false),
        ] {
            assert_eq!(
                place(address, facts).preferred_interception() == Some(Steered),
                expected,
                "{address} {facts}"
            );
        }
    }

    #[test]
    fn steering_changes_neither_the_proxy_nor_the_fallback() {
        for (facts, preferred, fallback, needs_builtin) in [
            ("", Some(Steered), Some(Direct), false),
            ("private", Some(Steered), Some(Direct), true),
            ("published", Some(Steered), Some(Redirected), true),
            ("published unprivileged", None, None, true),
        ] {
            let placement = place("10.0.0.1:8080", facts);
            assert_eq!(placement.preferred_interception(), preferred, "{facts}");
            assert_eq!(placement.mode_without_bpf(), fallback, "{facts}");
            assert_eq!(placement.needs_builtin_proxy(), needs_builtin, "{facts}");
        }
    }
}
