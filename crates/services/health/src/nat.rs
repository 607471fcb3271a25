//! Determines how a host behind NAT reaches its own instances. Such a host's advertised address is
//! on none of its interfaces.
//!
//! The host's records hold the advertised address, which may or may not work from the host itself.
//! On a cloud machine it goes through the provider's firewall, which may only admit gossip. In
//! other setups it is the only route: the agent may run in a bridged container, or a router may
//! forward the port to another machine.
//!
//! Each TCP port is therefore tested. The host uses a local address if one of its processes listens
//! on the port and the advertised address does not respond. Once either address works, the host
//! keeps using it, since servers and checks may depend on the addresses of their connections.
//!
//! UDP cannot be tested by connecting. A UDP port is reached at a local address if it has a local
//! socket, unless the TCP port of the same number leads to another machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use catalog::{InstanceRecord, LocalHost, Protocol};
use discovery::{Instance, webhook_url};
use net::{
    bind_address, connector::Address, hairpin, half_open, http_client::url_host_and_port,
    interfaces::source_address_for,
};
use sys::{backoff::Backoff, process::descriptors::is_resource_exhaustion};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::check::{self, Check, CheckDefaults, CheckPlan};

/// Connect timeout when testing a port that has never responded. The timeout is short because the
/// instance's first health check waits for this test. It is still long enough, since the NAT router
/// is only milliseconds away.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(250);
/// Connect timeout when testing a port that has responded before. It is long enough for Linux to
/// retransmit a lost SYN after 1 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Backoff between the tests of a port. The first delays are short, since a newly started server
/// will probably listen soon.
const PORT_TEST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));

/// The protocol and number of a port on the advertised address.
type PortKey = (Protocol, u16);

/// How this host reaches one of its own ports. All variants but `Local` use the advertised address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathToOwnPort {
    /// The port's first connection test has not finished yet.
    Untested,
    /// No process on this host is known to listen on the port.
    Unlistened,
    /// The advertised address leads back to this host.
    Hairpin,
    /// The advertised address may lead to another machine. The port stays in this state: if that
    /// machine fails, its clients must not be sent to a local process on the same port.
    Forwarded,
    /// The advertised address does not respond, and the server listens on this local address.
    Local(IpAddr),
}

/// Result of a connection to the advertised address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectOutcome {
    None,
    FromHere,
    FromElsewhere,
}

impl PathToOwnPort {
    /// Returns the path to a port, updated with the result of a connection test. `listener` is the
    /// local address on which a process listens on the port, if any.
    fn updated_by_port_test(
        self,
        protocol: Protocol,
        listener: Option<IpAddr>,
        reply: ConnectOutcome,
    ) -> Self {
        match (protocol, listener, reply) {
            (.., ConnectOutcome::FromElsewhere) => Self::Forwarded,
            (Protocol::Tcp, _, ConnectOutcome::FromHere) => Self::Hairpin,
            (_, Some(ip), _) => Self::Local(ip),
            // Nothing listens at the moment. For a TCP port, keep using the same address, since its
            // server may be restarting. For a UDP port, forget the address, since the socket seen
            // earlier may have belonged to a client.
            (Protocol::Tcp, None, _) if self != Self::Untested => self,
            (_, None, _) => Self::Unlistened,
        }
    }
}

/// Tests and tracks all instances' ports on the advertised address. Empty unless the host is behind
/// NAT.
pub(super) struct NatPortTracker {
    /// The advertised address, if it is on no local interface. Such an address can only be
    /// configured explicitly, so it never changes.
    public: Option<IpAddr>,
    host_tx: watch::Sender<LocalHost>,
    paths_tx: watch::Sender<BTreeMap<PortKey, PathToOwnPort>>,
    paths_rx: watch::Receiver<BTreeMap<PortKey, PathToOwnPort>>,
    tests: BTreeMap<PortKey, OwnPortTestTask>,
}

struct OwnPortTestTask {
    /// IDs of the instances that use the port.
    users: BTreeSet<String>,
    _task: AbortOnDropHandle<()>,
}

impl NatPortTracker {
    pub(super) fn new(advertised: IpAddr, host_tx: watch::Sender<LocalHost>) -> Self {
        let (paths_tx, paths_rx) = watch::channel(BTreeMap::new());
        Self {
            public: Some(advertised).filter(|ip| !bind_address::host_has_address(*ip)),
            host_tx,
            paths_tx,
            paths_rx,
            tests: BTreeMap::new(),
        }
    }

    /// Starts testing the ports that an instance offers, and those that its health check and its
    /// webhook use.
    pub(super) fn start_testing(&mut self, instance: &Instance, defaults: &CheckDefaults) {
        let Some(public) = self.public else { return };
        let mut ports = self.advertised_ports(instance);
        ports.extend(self.checked_ports(instance, &check::build_plan(instance, defaults).check));
        ports.extend(self.webhook_port(instance));
        ports.retain(|port| !self.may_be_own_socket(*port, &instance.record));
        self.stop_testing(&instance.record.id, &ports);
        for port in ports {
            let test = self.tests.entry(port).or_insert_with(|| {
                self.paths_tx.send_if_modified(|paths| {
                    paths.insert(port, PathToOwnPort::Untested);
                    false
                });
                let network = instance.own_network.as_ref();
                let publisher = network.filter(|network| network.published.contains(&port.1));
                let tester = OwnPortPathTester {
                    protocol: port.0,
                    public: SocketAddr::new(public, port.1),
                    container: publisher.and_then(|network| network.addresses.first().copied()),
                };
                let task = sys::task::spawn(tester.run(self.paths_tx.clone()));
                OwnPortTestTask {
                    users: BTreeSet::new(),
                    _task: AbortOnDropHandle::new(task),
                }
            });
            test.users.insert(instance.record.id.clone());
        }
    }

    /// Removes instance `id` as a user of all ports except the `kept` ones, and stops testing the
    /// ports that no instance uses any more.
    pub(super) fn stop_testing(&mut self, id: &str, kept: &[PortKey]) {
        for (port, test) in &mut self.tests {
            if !kept.contains(port) {
                test.users.remove(id);
            }
        }
        for (port, _) in self.tests.extract_if(.., |_, test| test.users.is_empty()) {
            self.paths_tx.send_modify(|paths| {
                paths.remove(&port);
            });
        }
    }

    /// Waits until the path to any port changes, and publishes the change for routing. Cancel safe.
    pub(super) async fn publish_next_path_change(&mut self) {
        // This cannot fail: `self` holds the sender, so the channel stays open.
        let _ = self.paths_rx.changed().await;
        self.publish_local_ports();
    }

    /// Waits until every port has been tested, and publishes the results for routing.
    pub(super) async fn wait_until_tested(&self) {
        let is_settled = |paths: &BTreeMap<PortKey, PathToOwnPort>| {
            paths.values().all(|path| *path != PathToOwnPort::Untested)
        };
        let _ = self.paths_tx.subscribe().wait_for(is_settled).await;
        self.publish_local_ports();
    }

    /// Builds an instance's check plan, using a local address for each port that this host cannot
    /// reach at its advertised address.
    pub(super) fn plan_check(&self, instance: &Instance, defaults: &CheckDefaults) -> CheckPlan {
        let mut plan = check::build_plan(instance, defaults);
        let checked = self.checked_ports(instance, &plan.check);
        if let Some(ip) = checked
            .iter()
            .find_map(|port| self.local_ip_for_nat_port(*port))
        {
            let (mut instance, mut defaults) = (instance.clone(), defaults.clone());
            let ports = instance.record.ports.iter_mut().flatten();
            for port in ports.filter(|port| InstanceRecord::port_ip_address(port) == self.public) {
                port.ip = ip.to_string();
            }
            defaults.advertise_ip = ip;
            plan = check::build_plan(&instance, &defaults);
        }
        let mut ports = checked.into_iter().chain(self.advertised_ports(instance));
        plan.is_deferred =
            ports.any(|port| self.path_to_port(port) == Some(PathToOwnPort::Untested));
        plan
    }

    /// Returns the URL at which this host reaches an instance's webhook.
    pub(super) fn local_webhook_url(&self, instance: &Instance) -> Option<String> {
        let port = self.webhook_port(instance);
        let local = port.and_then(|port| {
            Some(webhook_url(
                &self.local_ip_for_nat_port(port)?.to_string(),
                port.1,
            ))
        });
        local.or_else(|| instance.listener.clone())
    }

    fn publish_local_ports(&self) {
        let mut local_ports = BTreeMap::new();
        for port in self.tests.keys() {
            local_ports.extend(self.local_ip_for_nat_port(*port).map(|ip| (*port, ip)));
        }
        self.host_tx.send_if_modified(|host| {
            let before = std::mem::replace(&mut host.nat_local_addresses, local_ports);
            before != host.nat_local_addresses
        });
    }

    fn path_to_port(&self, port: PortKey) -> Option<PathToOwnPort> {
        self.paths_rx.borrow().get(&port).copied()
    }

    fn local_ip_for_nat_port(&self, port: PortKey) -> Option<IpAddr> {
        match self.path_to_port(port)? {
            PathToOwnPort::Local(ip) => Some(ip),
            _ => None,
        }
    }

    fn advertised_ports(&self, instance: &Instance) -> Vec<PortKey> {
        let ports = instance.record.public_ports();
        let ports = ports.filter(|port| port.is_routable() && self.is_advertised_ip(&port.ip));
        Vec::from_iter(ports.filter_map(|port| Some((port.protocol()?, port.port))))
    }

    /// The ports that a check uses. A command may use any port of its instance.
    fn checked_ports(&self, instance: &Instance, check: &Check) -> Vec<PortKey> {
        let address = match check {
            Check::HttpGet { url, .. } => url_host_and_port(url),
            Check::Tcp { address, .. } => Some(address.clone()),
            Check::Grpc { target } => Some(target.address.clone()),
            Check::External { .. } => return self.advertised_ports(instance),
            _ => None,
        };
        Vec::from_iter(address.and_then(|address| self.port_if_on_advertised_ip(&address)))
    }

    fn webhook_port(&self, instance: &Instance) -> Option<PortKey> {
        self.port_if_on_advertised_ip(&url_host_and_port(instance.listener.as_ref()?)?)
    }

    fn port_if_on_advertised_ip(&self, address: &Address) -> Option<PortKey> {
        self.is_advertised_ip(&address.host)
            .then_some((Protocol::Tcp, address.port))
    }

    fn is_advertised_ip(&self, ip: &str) -> bool {
        self.public.is_some_and(|public| ip.parse() == Ok(public))
    }

    /// Whether a local socket on this port may belong to the proxy or the agent's DNS server, which
    /// listen on all addresses in a bridged container.
    fn may_be_own_socket(&self, (protocol, number): PortKey, record: &InstanceRecord) -> bool {
        let host = self.host_tx.borrow();
        let is_proxied = host.bind.is_some_and(|ip| ip.is_unspecified())
            && record.port_for_service_port(number, protocol).is_some();
        is_proxied || (protocol == Protocol::Udp && host.agent_ports.contains(&number))
    }
}

/// Repeatedly tests how this host can reach one of its own ports.
struct OwnPortPathTester {
    protocol: Protocol,
    public: SocketAddr,
    /// Address of the container that publishes the port.
    container: Option<IpAddr>,
}

impl OwnPortPathTester {
    async fn run(self, paths_tx: watch::Sender<BTreeMap<PortKey, PathToOwnPort>>) {
        let (mut path, mut backoff) = (PathToOwnPort::Untested, PORT_TEST_BACKOFF);
        let port = (self.protocol, self.public.port());
        while path != PathToOwnPort::Forwarded {
            let next = self.test_path_to_own_port(path).await;
            if next != path {
                self.log_path_to_port_change(path, next);
                path = next;
                backoff.reset();
                paths_tx.send_modify(|paths| {
                    paths.entry(port).and_modify(|known| *known = next);
                });
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn test_path_to_own_port(&self, path: PathToOwnPort) -> PathToOwnPort {
        if !matches!(path, PathToOwnPort::Local(_)) && self.find_listening_ip().await.is_none() {
            return path.updated_by_port_test(self.protocol, None, ConnectOutcome::None);
        }
        let limit = match path {
            PathToOwnPort::Untested | PathToOwnPort::Unlistened => FIRST_CONNECT_TIMEOUT,
            _ => CONNECT_TIMEOUT,
        };
        let reply = match timeout(limit, self.connect_advertised(path)).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(error)) if is_resource_exhaustion(&error) && path != PathToOwnPort::Untested => {
                return path;
            }
            Ok(Err(_)) | Err(_) => ConnectOutcome::None,
        };
        // Look for the listener again: the server may have exited, which would explain a missing
        // reply.
        path.updated_by_port_test(self.protocol, self.find_listening_ip().await, reply)
    }

    /// Returns this host's address on the interface towards the router, if a process listens on the
    /// port there.
    async fn find_listening_ip(&self) -> Option<IpAddr> {
        let ip = source_address_for(self.public.ip()).filter(|ip| *ip != self.public.ip())?;
        let listens = hairpin::is_listening(self.protocol, SocketAddr::new(ip, self.public.port()));
        (timeout(FIRST_CONNECT_TIMEOUT, listens).await == Ok(true)).then_some(ip)
    }

    async fn connect_advertised(&self, path: PathToOwnPort) -> std::io::Result<ConnectOutcome> {
        // Detecting a hairpin (a connection that the router sends back to this host) makes the
        // kernel scan all its connections. Once a hairpin is known, only test that the port
        // responds.
        if path == PathToOwnPort::Hairpin {
            return half_open::probe(self.public)
                .await
                .map(|()| ConnectOutcome::FromHere);
        }
        let returns = hairpin::is_hairpinned(self.public).await?;
        Ok(
            match returns
                || self
                    .container
                    .is_some_and(hairpin::is_reached_via_host_bridge)
            {
                true => ConnectOutcome::FromHere,
                false => ConnectOutcome::FromElsewhere,
            },
        )
    }

    fn log_path_to_port_change(&self, before: PathToOwnPort, after: PathToOwnPort) {
        let (port, protocol) = (self.public, self.protocol.as_str());
        match (before, after) {
            (_, PathToOwnPort::Local(at)) => {
                info!(%port, protocol, %at, "reaching an own port locally");
            }
            (PathToOwnPort::Local(_), _) => {
                info!(%port, protocol, "reaching an own port at the advertised address again");
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::instance;

    const LOCAL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 9, 0, 5));

    #[test]
    fn port_is_local_only_with_a_listener_and_without_another_way() {
        use {PathToOwnPort::*, Protocol::*};
        let (here, local) = (Some(LOCAL), Local(LOCAL));
        for (before, protocol, listener, reply, after) in [
            (Untested, Tcp, None, ConnectOutcome::None, Unlistened),
            (Untested, Tcp, here, ConnectOutcome::None, local),
            (
                Untested,
                Tcp,
                here,
                ConnectOutcome::FromElsewhere,
                Forwarded,
            ),
            (Hairpin, Tcp, here, ConnectOutcome::None, local),
            (Hairpin, Tcp, None, ConnectOutcome::None, Hairpin),
            (local, Tcp, None, ConnectOutcome::None, local),
            (local, Tcp, here, ConnectOutcome::FromHere, Hairpin),
            (local, Tcp, None, ConnectOutcome::FromElsewhere, Forwarded),
            (Untested, Udp, here, ConnectOutcome::FromHere, local),
            (
                Untested,
                Udp,
                here,
                ConnectOutcome::FromElsewhere,
                Forwarded,
            ),
            (local, Udp, None, ConnectOutcome::None, Unlistened),
        ] {
            let next = before.updated_by_port_test(protocol, listener, reply);
            assert_eq!(
                next, after,
                "{before:?} {protocol:?} {listener:?} {reply:?}"
            );
        }
    }

    #[test]
    fn check_takes_the_way_of_the_port_that_it_asks() {
        let public = [10, 0, 0, 1].into();
        let mut nat = NatPortTracker::new(public, watch::Sender::default());
        nat.public = Some(public);
        let paths = [
            (32768, PathToOwnPort::Local(LOCAL)),
            (81, PathToOwnPort::Hairpin),
            (82, PathToOwnPort::Untested),
        ];
        let paths = paths.map(|(port, path)| ((Protocol::Tcp, port), path));
        nat.paths_tx.send_replace(paths.into());
        let defaults = CheckDefaults::new(
            public,
            [192, 168, 168, 168].into(),
            "/",
            CONNECT_TIMEOUT,
            CONNECT_TIMEOUT,
        );
        for (kind, args, check, is_deferred) in [
            ("", "", "http://10.9.0.5:32768/", false),
            ("Tcp", "{{ host }}:{{ tcp 8080 }}", "10.9.0.5:32768", false),
            ("External", "ask {{ host }}", "ask 10.9.0.5", false),
            (
                "HttpGet",
                "http://{{ host }}:81/",
                "http://10.0.0.1:81/",
                false,
            ),
            ("Tcp", "{{ host }}:82", "10.0.0.1:82", true),
        ] {
            let plan = nat.plan_check(&instance("a", Some(kind), Some(args)), &defaults);
            assert_eq!(
                (&*plan.check.to_string(), plan.is_deferred),
                (check, is_deferred)
            );
        }
    }
}
