//! Inspects the addresses on which a container listens, to explain why it is unreachable.
//!
//! Many servers listen on 127.0.0.1 by default. They look fine from inside: their log says so, and
//! a HEALTHCHECK passes. A container's sockets can be read without privileges from `/proc` of any
//! of its processes. An agent that cannot see those processes only knows that connections are
//! refused.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use catalog::{InstanceRecord, Port, Protocol};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

use discovery::Instance;
use net::{container_sockets::ContainerPid, half_open};
use sys::{backoff::Backoff, text::format_list_up_to};

/// Initial and maximum delay between reads of a container's listening sockets. Reads are spaced out
/// because each one makes the kernel scan all its connections.
const SOCKET_SCAN_BACKOFF_MIN: Duration = Duration::from_secs(1);
const SOCKET_SCAN_BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Connect timeout. Over a local Docker bridge, connecting takes microseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of a container's ports that are examined. Also limits how many of its other
/// listening ports a message lists.
const DIAGNOSED_PORTS_MAX: usize = 8;

/// A container whose listening sockets are examined, to explain why it refuses connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RefusingContainer {
    id: String,
    /// The container's address, preferably IPv4.
    ip: IpAddr,
    ports: Vec<OfferedPort>,
}

/// A TCP port that a container offers to clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct OfferedPort {
    /// The number inside the container.
    number: u16,
    service_port: u16,
    is_published: bool,
}

/// Reason why a port of a container refuses connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConnectionRefusalCause {
    pub(super) cause: String,
    pub(super) remedy: String,
    /// Whether the server has already opened the port on a wrong address, so that waiting will not
    /// help.
    pub(super) is_certain: bool,
}

/// The result of examining a container's listening sockets. `generation` identifies the check task
/// that it belongs to.
#[derive(Debug)]
pub(super) struct ListenDiagnosis {
    pub(super) id: String,
    pub(super) generation: u64,
    pub(super) refusal_cause: Option<ConnectionRefusalCause>,
}

/// Whether a container listens correctly on one of its ports.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PortListenState {
    /// The port is open, or its state cannot be determined.
    Settled,
    /// The container is not listening yet.
    NotListening,
    Faulty(ConnectionRefusalCause),
}

impl RefusingContainer {
    /// Collects the address and TCP ports of the instance's container, so that its sockets can be
    /// examined. Returns `None` unless the instance is a container that has its own address and
    /// offers a TCP port to clients.
    pub(super) fn from_instance(instance: &Instance) -> Option<Self> {
        let addresses = instance.own_network.as_ref()?.addresses.iter();
        let ip = *addresses.min_by_key(|ip| ip.is_ipv6())?;
        let ports = instance.record.port_list().iter();
        let ports = ports
            .filter(|port| port.is_routable() && port.protocol() == Some(Protocol::Tcp))
            .map(|port| OfferedPort {
                number: container_port(instance, port),
                service_port: port.service_port,
                is_published: !port.has_host_only_address()
                    && InstanceRecord::port_ip_address(port) != Some(ip),
            });
        let ports = Vec::from_iter(ports);

        let id = instance.record.id.clone();
        (!ports.is_empty()).then_some(Self { id, ip, ports })
    }

    /// Returns why a container of a multi-host project refuses connections, judging by the
    /// `listeners` that discovery has observed. The only cause reported is that the container
    /// listens on nothing but loopback addresses. A declared port without a listener is not
    /// reported, because it may be unused on purpose.
    pub(super) fn find_loopback_only_fault(
        &self,
        listeners: &[SocketAddr],
    ) -> Option<ConnectionRefusalCause> {
        if listeners
            .iter()
            .any(|listener| !listener.ip().to_canonical().is_loopback())
        {
            return None;
        }
        let port = listeners
            .iter()
            .find_map(|listener| self.offered_port(listener.port()))?;
        match self.classify_listen_state(port, listeners) {
            PortListenState::Faulty(refusal_cause) => Some(refusal_cause),
            PortListenState::Settled | PortListenState::NotListening => None,
        }
    }

    fn offered_port(&self, number: u16) -> Option<&OfferedPort> {
        self.ports.iter().find(|port| port.number == number)
    }

    /// Evaluates one of the container's ports against the listening sockets in its network namespace.
    fn classify_listen_state(
        &self,
        offered: &OfferedPort,
        listeners: &[SocketAddr],
    ) -> PortListenState {
        let (port, endpoint) = (offered.number, SocketAddr::new(self.ip, offered.number));
        let is_local = |listener: &SocketAddr| listener.ip().to_canonical().is_loopback();
        let is_wrong_family = |listener: &SocketAddr| listener.is_ipv4() && endpoint.is_ipv6();
        let (own, others): (Vec<SocketAddr>, Vec<SocketAddr>) =
            listeners.iter().partition(|other| other.port() == port);
        if own
            .iter()
            .any(|own| !is_local(own) && !is_wrong_family(own))
        {
            return PortListenState::Settled;
        }
        if let Some(listener) = own.first() {
            let effect = match is_local(listener) {
                true => "which is reachable only inside the container",
                false => "but the container has no IPv4 address",
            };
            return PortListenState::Faulty(ConnectionRefusalCause {
                cause: format!("its program listens on {listener}, {effect}"),
                remedy: wildcard_bind_remedy(endpoint),
                is_certain: true,
            });
        }
        let others = others.iter().filter(|other| !is_local(other));
        let others = BTreeSet::from_iter(others.map(SocketAddr::port));
        if others.is_empty() {
            return PortListenState::NotListening;
        }
        let remedy = match others
            .iter()
            .find(|other| self.offered_port(**other).is_none())
        {
            Some(other) => offered.relabel_remedy(*other),
            None => wildcard_bind_remedy(endpoint),
        };
        let others = format_list_up_to(others, DIAGNOSED_PORTS_MAX);
        PortListenState::Faulty(ConnectionRefusalCause {
            cause: format!("its program listens on port {others}, not on {port}"),
            remedy,
            is_certain: false,
        })
    }

    /// Examines the container until all its ports are open.
    pub(super) async fn diagnose_until_open(
        self,
        generation: u64,
        examined_tx: mpsc::Sender<ListenDiagnosis>,
    ) {
        let mut pauses = Backoff::new(SOCKET_SCAN_BACKOFF_MIN, SOCKET_SCAN_BACKOFF_MAX);
        let mut process = None;
        loop {
            sleep(pauses.next_delay()).await;
            let state = self.diagnose_closed_port(&mut process).await;
            let is_settled = state == PortListenState::Settled;
            let refusal_cause = match state {
                PortListenState::Faulty(refusal_cause) => Some(refusal_cause),
                PortListenState::Settled | PortListenState::NotListening => None,
            };
            let examined = ListenDiagnosis {
                id: self.id.clone(),
                generation,
                refusal_cause,
            };
            if examined_tx.send(examined).await.is_err() || is_settled {
                return;
            }
        }
    }

    /// Returns the state of the first port that is not open. `process` caches one of the
    /// container's processes between calls.
    async fn diagnose_closed_port(&self, process: &mut Option<ContainerPid>) -> PortListenState {
        for port in self.ports.iter().take(DIAGNOSED_PORTS_MAX) {
            let endpoint = SocketAddr::new(self.ip, port.number);
            let is_refused = match timeout(CONNECT_TIMEOUT, half_open::probe(endpoint)).await {
                Ok(Ok(())) => continue,
                Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
                Err(_) => false,
            };
            let (id, known) = (self.id.clone(), *process);
            let found = sys::task::spawn_blocking(move || find_listening_sockets(&id, known)).await;
            let state = match found.ok().flatten() {
                Some((found, listeners)) => {
                    *process = Some(found);
                    self.classify_listen_state(port, &listeners)
                }
                None if is_refused => PortListenState::Faulty(guess_refusal_cause(endpoint)),
                None => PortListenState::Settled,
            };
            if state != PortListenState::Settled {
                return state;
            }
        }
        PortListenState::Settled
    }
}

/// Returns the container port that `port` is published from. Bindings are matched by port number
/// only, since a binding's address may be one that other hosts cannot use.
fn container_port(instance: &Instance, port: &Port) -> u16 {
    let mut bindings = instance.bindings.iter();
    match bindings.find(|binding| binding.port == port.port) {
        Some(binding) if !port.has_host_only_address() => binding.container_port,
        _ => port.port,
    }
}

/// Finds a process of the container, and reads the listening TCP sockets in its network namespace.
fn find_listening_sockets(
    id: &str,
    known: Option<ContainerPid>,
) -> Option<(ContainerPid, Vec<SocketAddr>)> {
    let process = ContainerPid::find(id, known)?;
    Some((process, process.bound_sockets(id)?.tcp))
}

impl OfferedPort {
    /// Returns the remedy that offers the container's port `other` instead of this one.
    fn relabel_remedy(&self, other: u16) -> String {
        let Self {
            number,
            service_port,
            is_published,
        } = self;
        let mut remedy = format!(
            "recreate it with the label ServicePort_{other}={service_port} instead of ServicePort_{number}"
        );
        if *is_published {
            remedy += &format!(", and publish port {other} instead of {number}");
        }
        remedy
    }
}

/// Guesses why a container refuses connections, for when the agent cannot see its processes.
fn guess_refusal_cause(endpoint: SocketAddr) -> ConnectionRefusalCause {
    ConnectionRefusalCause {
        cause: "if its program has started, it probably listens on 127.0.0.1, which is reachable only inside the container"
            .to_owned(),
        remedy: wildcard_bind_remedy(endpoint),
        is_certain: false,
    }
}

fn wildcard_bind_remedy(endpoint: SocketAddr) -> String {
    let all = if endpoint.is_ipv4() {
        "0.0.0.0"
    } else {
        "[::]"
    };
    let port = endpoint.port();
    format!("make the program listen on {all}:{port}, with an option such as --host or --bind")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_judged_by_the_sockets_of_its_container() {
        let (ipv4, ipv6) = ("172.17.0.2:80", "[fd00::2]:80");
        for (endpoint, listeners, expected) in [
            (ipv4, "127.0.0.1:80 0.0.0.0:80", "settled"),
            (ipv4, "[::]:80", "settled"),
            (ipv4, "172.18.0.2:80", "settled"),
            // Docker's embedded DNS server.
            (ipv4, "127.0.0.11:40347", "awaited"),
            (
                ipv4,
                "127.0.0.1:80",
                "container: make the program listen on 0.0.0.0:80",
            ),
            (ipv4, "[::1]:80", "listens on [::1]:80, which is"),
            (ipv4, "[::ffff:127.0.0.1]:80", "only inside the container"),
            (
                ipv6,
                "0.0.0.0:80",
                "no IPv4 address: make the program listen on [::]:80",
            ),
            (ipv4, "0.0.0.0:8080 [::]:8080", "on port 8080, not on 80"),
            (
                ipv4,
                "0.0.0.0:8080",
                "ServicePort_8080=9601 instead of ServicePort_80",
            ),
            (
                ipv4,
                "0.0.0.0:443",
                "not on 80: make the program listen on 0.0.0.0:80",
            ),
        ] {
            let sockets = Vec::from_iter(listeners.split(' ').map(|text| text.parse().unwrap()));
            let port = |number| OfferedPort {
                number,
                service_port: 9601,
                is_published: false,
            };
            let container = RefusingContainer {
                id: String::new(),
                ip: endpoint.parse::<SocketAddr>().unwrap().ip(),
                ports: vec![port(80), port(443)],
            };
            let state = match container.classify_listen_state(&port(80), &sockets) {
                PortListenState::Settled => "settled".to_owned(),
                PortListenState::NotListening => "awaited".to_owned(),
                PortListenState::Faulty(refusal_cause) => {
                    format!("{}: {}", refusal_cause.cause, refusal_cause.remedy)
                }
            };
            assert!(state.contains(expected), "{listeners}: {state}");
        }
    }
}
