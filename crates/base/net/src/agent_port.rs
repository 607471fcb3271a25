//! Diagnoses failures to bind the agent's own ports.

use std::{
    io,
    net::{SocketAddr, TcpListener, UdpSocket},
};

use catalog::Protocol;
use problem::Problem;

use super::port_owner::{self, PortOwner};

/// The standard DNS port. Most resolvers cannot be configured to use another.
const STANDARD_DNS_PORT: u16 = 53;
/// How many ports above an occupied one are searched for a free port to suggest.
const FREE_PORT_SEARCH_RANGE: u16 = 20;

/// One of the ports on which the agent itself listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentListenerKind {
    Gossip,
    Api,
    Dns,
    Xds,
}

impl AgentListenerKind {
    /// Returns four strings for error messages about this listener:
    /// 1. the component name for a [`Problem`];
    /// 2. the display name of the port;
    /// 3. the environment variable that sets the port number;
    /// 4. the environment variable that sets the address.
    pub fn names_for_error_messages(self) -> [&'static str; 4] {
        match self {
            Self::Gossip => [
                "gossip",
                "gossip",
                "SIDECAR_BIND_PORT",
                "SIDECAR_GOSSIP_BIND_IP",
            ],
            Self::Api => ["api", "API", "SIDECAR_HTTP_BIND", "SIDECAR_HTTP_BIND"],
            Self::Dns => ["dns", "DNS", "SIDECAR_DNS_BIND", "SIDECAR_DNS_BIND"],
            Self::Xds => ["envoy", "xDS", "ENVOY_GRPC_PORT", "ENVOY_BIND_IP"],
        }
    }

    /// Builds the problem report for the `error` from binding `address`. If the port is in use,
    /// blocks while it searches this host's processes for the owner.
    pub fn bind_failure_problem(self, address: SocketAddr, error: &io::Error) -> Problem {
        let [part, name, of_number, of_address] = self.names_for_error_messages();
        let what = format!("{name} port {address} cannot be opened");
        let problem = Problem::failed(part, what).with_cause(error);
        match error.kind() {
            io::ErrorKind::AddrInUse => {
                self.port_in_use_problem(address, self.find_port_owner(address))
            }
            io::ErrorKind::AddrNotAvailable => problem.with_remedy(format!(
                "set {of_address} to an address that `ip address` shows"
            )),
            _ => problem.with_remedy(format!(
                "run as root, or choose another port with {of_number}"
            )),
        }
    }

    /// Returns the program that keeps the agent from opening `address`. Blocks while it searches
    /// the processes of this host.
    pub fn find_port_owner(self, address: SocketAddr) -> Option<PortOwner> {
        let mut protocols = self.protocols().iter();
        protocols.find_map(|protocol| port_owner::find_owner(*protocol, address))
    }

    /// Builds the problem report for a port that another process has bound.
    pub fn port_in_use_problem(self, address: SocketAddr, owner: Option<PortOwner>) -> Problem {
        let [part, name, of_number, of_address] = self.names_for_error_messages();
        let owner = owner.map(|owner| owner.to_string());
        let owner = owner.as_deref();
        let owner = owner.unwrap_or("another program, of another user or container");
        let problem = Problem::failed(part, format!("{name} port {address} is in use"))
            .with_cause(format!("{owner} holds it"));
        if self == Self::Dns && address.port() == STANDARD_DNS_PORT {
            return problem.with_remedy(
                "set SIDECAR_DNS_BIND to port 53 of another address, such as the bind address",
            );
        }
        let setting = self
            .suggest_free_port(address)
            .map(|free| match of_number == of_address {
                true => format!("{of_number}={free}"),
                false => format!("{of_number}={}", free.port()),
            });
        problem
            .with_remedy("start the agent with another port")
            .with_command(setting.unwrap_or_default())
    }

    /// Tests whether `address` is free, by binding it with each protocol that this listener uses
    /// and closing it again.
    ///
    /// # Errors
    /// If the port cannot be bound.
    pub fn try_bind(self, address: SocketAddr) -> io::Result<()> {
        self.protocols()
            .iter()
            .try_for_each(|protocol| match protocol {
                Protocol::Tcp => TcpListener::bind(address).map(drop),
                Protocol::Udp => UdpSocket::bind(address).map(drop),
            })
    }

    fn protocols(self) -> &'static [Protocol] {
        match self {
            Self::Gossip | Self::Dns => &[Protocol::Udp, Protocol::Tcp],
            Self::Api | Self::Xds => &[Protocol::Tcp],
        }
    }

    /// Finds a free port to suggest instead of the occupied `address`. The port directly above it
    /// is never suggested, because the agent may need that one itself: the default ports of xDS and
    /// the API are adjacent.
    fn suggest_free_port(self, address: SocketAddr) -> Option<SocketAddr> {
        let ports = (2..FREE_PORT_SEARCH_RANGE).filter_map(|step| address.port().checked_add(step));
        let mut addresses = ports.map(|port| SocketAddr::new(address.ip(), port));
        addresses.find(|address| self.try_bind(*address).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_port_names_its_owner_and_a_free_one() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let problem = AgentListenerKind::Api
            .bind_failure_problem(address, &TcpListener::bind(address).unwrap_err());
        assert_eq!(problem.what, format!("API port {address} is in use"));
        let owner = format!("(pid {})", std::process::id());
        assert!(cfg!(not(target_os = "linux")) || problem.cause.contains(&owner));
        let free = problem.command.strip_prefix("SIDECAR_HTTP_BIND=").unwrap();
        assert!(free.parse::<SocketAddr>().unwrap().port() > address.port());
    }

    #[test]
    fn udp_socket_takes_only_the_ports_that_need_udp() {
        let taken = UdpSocket::bind("127.0.0.245:0").unwrap();
        let address = taken.local_addr().unwrap();
        AgentListenerKind::Api.try_bind(address).unwrap();
        AgentListenerKind::Gossip.try_bind(address).unwrap_err();
    }

    #[test]
    fn foreign_address_names_the_variable_of_the_address() {
        let address = "192.0.2.1:7946".parse().unwrap();
        let problem = AgentListenerKind::Gossip
            .bind_failure_problem(address, &io::ErrorKind::AddrNotAvailable.into());
        assert!(problem.remedy.starts_with("set SIDECAR_GOSSIP_BIND_IP"));
    }
}
