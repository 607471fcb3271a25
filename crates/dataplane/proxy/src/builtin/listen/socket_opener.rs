//! Opens the sockets of service ports. Clients reach a socket in one of three ways
//! ([`InterceptionMode`]): the socket is bound to the port directly, a BPF program steers clients
//! to it, or nftables redirects them to it.
//!
//! A [`PortProxyPlacement`] names the preferred mode, and the fallback for kernels without BPF
//! steering.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use catalog::Protocol;
use routes::{InterceptionMode, PortKey, PortProxyPlacement};
use tracing::{debug, warn};

use super::listener::{self, LISTEN_BACKLOG, OpenSocket};
#[cfg(not(target_os = "linux"))]
use crate::builtin::non_linux::{Redirects, SteeringBpfProgram};
use crate::builtin::{ListenError, udp::ServiceSocket};
#[cfg(target_os = "linux")]
use crate::{nft::redirects::Redirects, steering::SteeringBpfProgram};

/// To make the kernel refuse a port's clients, they are redirected to this port number. No socket
/// can be bound to port 0.
const REFUSING_PORT: u16 = 0;

/// Opens the sockets of service ports, and sets up steering and redirects for them in the kernel.
#[derive(Debug)]
pub(super) struct ServicePortSocketOpener {
    bind: IpAddr,
    steering: BpfSteeringAttachState,
    pub(super) redirects: Redirects,
    /// Whether this proxy has set up BPF steering and nftables redirects for its ports. Until it
    /// has, it keeps any nftables tables that a killed proxy left behind, so that no other process
    /// gets the services' clients.
    pub(super) has_synced_kernel: bool,
}

#[derive(Debug)]
enum BpfSteeringAttachState {
    /// No port has needed steering yet.
    Unneeded,
    Attached(Box<SteeringBpfProgram>),
    /// The kernel has rejected the BPF program, or the next proxy has taken over the ports.
    Unavailable,
}

/// Where the kernel should deliver the traffic of a port.
#[derive(Debug, Clone, Copy)]
pub(super) enum PortTrafficDestination {
    /// Deliver to the socket that is bound to this local port number. The mode says how clients
    /// reach that socket.
    Socket(InterceptionMode, u16),
    /// There is no socket to deliver to, because the port's service has no instance.
    Vacant,
}

impl ServicePortSocketOpener {
    pub(super) fn new(bind: IpAddr, gossip_port: u16) -> Self {
        Self {
            bind,
            steering: BpfSteeringAttachState::Unneeded,
            redirects: Redirects::new(bind, gossip_port),
            has_synced_kernel: false,
        }
    }

    /// Returns how the clients of a port are to reach its socket: by a direct bind, BPF steering or
    /// an nftables redirect. Returns `None` if the port gets no socket.
    pub(super) fn interception_mode(
        &mut self,
        placement: PortProxyPlacement,
    ) -> Option<InterceptionMode> {
        match placement.preferred_interception() {
            Some(InterceptionMode::Steered) if self.get_or_attach_steering().is_none() => {
                placement.mode_without_bpf()
            }
            preferred => preferred,
        }
    }

    /// Opens the socket for a port. A redirected socket gets clients only after the next
    /// [`Self::sync_interception`].
    pub(super) fn open(
        &mut self,
        port: PortKey,
        interception: InterceptionMode,
    ) -> Result<OpenSocket, ListenError> {
        let (protocol, number) = port;
        let opened = match interception {
            InterceptionMode::Direct => self.bind(protocol, number),
            InterceptionMode::Redirected => {
                // Prefer the port number of the previous redirect target: conntrack entries of
                // existing UDP senders still point to it.
                let former = self.redirects.last_target(port).unwrap_or(0);
                self.bind(protocol, former)
                    .or_else(|_| self.bind(protocol, 0))
            }
            InterceptionMode::Steered => match self.get_or_attach_steering() {
                Some(steering) => steering
                    .listen(number, LISTEN_BACKLOG)
                    .map(Arc::new)
                    .map(OpenSocket::Tcp),
                None => Err(io::ErrorKind::Unsupported.into()),
            },
        };
        opened.map_err(|error| ListenError::new(SocketAddr::new(self.bind, number), &error))
    }

    /// Stops the BPF program from steering new connections for this port to its socket.
    pub(super) fn stop_steering(&mut self, number: u16) {
        if let BpfSteeringAttachState::Attached(steering) = &mut self.steering {
            steering.stop_steering_port(number);
        }
    }

    /// Configures BPF steering and nftables redirects for all ports at once. One nftables
    /// transaction per port would take seconds for a large port range.
    pub(super) fn sync_interception(
        &mut self,
        ports: &[(PortKey, PortProxyPlacement, PortTrafficDestination)],
    ) {
        let mut targets = BTreeMap::new();
        let (mut steered, mut refused) = (BTreeSet::new(), BTreeSet::new());
        let mut needs_table = false;
        for &(port, placement, receiver) in ports {
            let target = match receiver {
                // If BPF steers the port's connections, add an nftables redirect from the port to
                // itself. If a container publishes the same port, this keeps Docker's DNAT rule
                // from taking the connections.
                PortTrafficDestination::Socket(InterceptionMode::Steered, _) => {
                    steered.insert(port.1);
                    port.1
                }
                PortTrafficDestination::Socket(InterceptionMode::Redirected, number) => {
                    needs_table = true;
                    number
                }
                // A directly bound UDP port needs no redirect. List it among the redirect targets
                // anyway, so that conntrack entries from an earlier redirect get cleaned up.
                PortTrafficDestination::Socket(InterceptionMode::Direct, number)
                    if port.0 == Protocol::Udp =>
                {
                    number
                }
                PortTrafficDestination::Socket(InterceptionMode::Direct, _) => continue,
                PortTrafficDestination::Vacant => match self.interception_mode(placement) {
                    Some(InterceptionMode::Steered) => {
                        steered.insert(port.1);
                        refused.insert(port.1);
                        port.1
                    }
                    Some(InterceptionMode::Redirected) => REFUSING_PORT,
                    Some(InterceptionMode::Direct) | None => continue,
                },
            };
            targets.insert(port, target);
            needs_table |= placement.mode_without_bpf() == Some(InterceptionMode::Redirected);
        }
        if let BpfSteeringAttachState::Attached(steering) = &mut self.steering {
            steering.bind_pasta_markers();
            if let Err(error) = steering.set_refused_ports(refused) {
                debug!(%error, "cannot refuse the clients of vacant ports");
            }
        }
        self.redirects.set_targets(targets, steered, needs_table);
        self.has_synced_kernel = true;
    }

    /// Repairs steering and redirects after changes by other processes.
    pub(super) fn repair_interception(&mut self) {
        if let BpfSteeringAttachState::Attached(steering) = &mut self.steering {
            steering.bind_pasta_markers();
        }
        if self.has_synced_kernel {
            self.redirects.create_or_repair_table();
        }
    }

    /// Number of file descriptors that the ports take besides their sockets.
    pub(super) fn extra_descriptor_count(&self) -> usize {
        match &self.steering {
            BpfSteeringAttachState::Attached(steering) => steering.extra_descriptor_count(),
            BpfSteeringAttachState::Unneeded | BpfSteeringAttachState::Unavailable => 0,
        }
    }

    /// Detaches the BPF steering program, so that no further connection is steered to this proxy.
    pub(super) fn detach_steering(&mut self) {
        self.steering = BpfSteeringAttachState::Unavailable;
    }

    /// Returns the BPF steering program, which is attached on first use; `None` if it is
    /// unavailable.
    fn get_or_attach_steering(&mut self) -> Option<&mut SteeringBpfProgram> {
        if matches!(self.steering, BpfSteeringAttachState::Unneeded) {
            self.steering = match SteeringBpfProgram::attach(self.bind) {
                Ok(steering) => BpfSteeringAttachState::Attached(Box::new(steering)),
                Err(error) => {
                    warn!(%error, "cannot steer connections; service ports take their numbers from this host");
                    BpfSteeringAttachState::Unavailable
                }
            };
        }
        match &mut self.steering {
            BpfSteeringAttachState::Attached(steering) => Some(steering),
            BpfSteeringAttachState::Unneeded | BpfSteeringAttachState::Unavailable => None,
        }
    }

    fn bind(&self, protocol: Protocol, number: u16) -> io::Result<OpenSocket> {
        bind(protocol, SocketAddr::new(self.bind, number))
    }
}

/// Opens a socket that is bound directly to `address`.
pub(super) fn bind(protocol: Protocol, address: SocketAddr) -> io::Result<OpenSocket> {
    Ok(match protocol {
        Protocol::Tcp => OpenSocket::Tcp(Arc::new(listener::bind(address)?)),
        Protocol::Udp => OpenSocket::Udp(Arc::new(ServiceSocket::bind(address)?)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_that_cannot_be_steered_gets_its_fallback() {
        let mut opener = ServicePortSocketOpener::new([127, 0, 0, 1].into(), 0);
        opener.detach_steering();
        for (placement, expected) in [
            (
                PortProxyPlacement::default(),
                Some(InterceptionMode::Direct),
            ),
            (
                PortProxyPlacement::builtin_proxy(InterceptionMode::Direct),
                Some(InterceptionMode::Direct),
            ),
            (
                PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected),
                Some(InterceptionMode::Redirected),
            ),
            (PortProxyPlacement::Unserved, None),
            (PortProxyPlacement::External, None),
        ] {
            assert_eq!(opener.interception_mode(placement), expected);
            assert_eq!(
                opener.interception_mode(placement.with_bpf_steering()),
                expected
            );
        }
    }
}
