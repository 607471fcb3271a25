//! The service ports of the built-in proxy with their listeners. All sockets open and close here, a
//! batch at a time.
//!
//! The interception mode of a port (direct bind, BPF steering or nftables redirect) can change
//! without refusing any client. First the new socket is opened, then the kernel is reconfigured,
//! and finally the old socket accepts its last clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use catalog::{Protocol, ProxyMode};
use routes::{InterceptionMode, PortKey, PortProxyPlacement, Route, Routes};
use tokio::task::coop::consume_budget;

use super::{
    listener::{self, Listener, OpenSocket},
    socket_opener::{self, PortTrafficDestination, ServicePortSocketOpener},
};
use crate::builtin::{
    ListenError, ListenState, PortStatus, host_path::EVIDENCE_LIFETIME, proxy_state::ProxyState,
    served_port::ServedPort, udp::ServiceSocket,
};

/// How long the proxy keeps a port after the port's route is removed. Meanwhile the proxy responds
/// with 503, or refuses clients in tcp mode. The port is kept because the service is usually just
/// restarting, and a local process that listens on the same port number must not get the service's
/// clients.
const UNROUTED_CLOSE_DELAY: Duration = Duration::from_secs(60);
/// After the kernel has switched a port to a new socket, the old socket stays open for this long,
/// so that its TCP handshakes in progress can finish.
const OLD_SOCKET_GRACE: Duration = Duration::from_millis(20);
/// How long the periodic check covers a port after its last client. By then, its pooled connections
/// and the evidence about its endpoints have expired.
const WATCH_TIME: Duration = EVIDENCE_LIFETIME.saturating_mul(2);

/// Open sockets by service port.
#[derive(Debug, Default)]
pub struct ListeningSockets {
    /// Listening TCP sockets.
    pub tcp: BTreeMap<u16, std::net::TcpListener>,
    /// UDP sockets.
    pub udp: BTreeMap<u16, std::net::UdpSocket>,
    /// UDP sockets bound to another port number, to which datagrams are redirected.
    pub redirected_udp: BTreeMap<u16, std::net::UdpSocket>,
}

/// All ports of a proxy.
#[derive(Debug)]
pub(in crate::builtin) struct PortTable {
    bind: IpAddr,
    /// Second IP address on which every port is also served, such as `::1` besides 127.0.0.1.
    pub(in crate::builtin) secondary_bind: Option<IpAddr>,
    shared: Arc<ProxyState>,
    opener: ServicePortSocketOpener,
    entries: BTreeMap<PortKey, PortListeners>,
    /// The ports that the periodic check covers, each at least until this time.
    watched: BTreeMap<PortKey, Instant>,
    /// Number of `entries` that no other data plane serves.
    served_count: usize,
    /// The failure of the nftables redirect that the states of the `entries` reflect.
    redirect_failure: Option<String>,
    /// Ports whose service has no instance to route to: see [`Routes::vacant`].
    vacant: Arc<BTreeMap<PortKey, PortProxyPlacement>>,
    /// Ports in tcp mode that are no longer in the routes, each with the time of its removal.
    recently_removed: BTreeMap<PortKey, (PortProxyPlacement, Instant)>,
    /// Sockets inherited from the previous proxy, kept until the first routes are applied.
    inherited: ListeningSockets,
    /// UDP sockets that no longer receive, but still send the last replies of their sessions.
    draining_udp: Vec<(Arc<ServedPort>, Arc<ServiceSocket>)>,
}

/// One service port with its listeners and their state.
#[derive(Debug)]
pub(in crate::builtin) struct PortListeners {
    pub(in crate::builtin) port: Arc<ServedPort>,
    placement: PortProxyPlacement,
    listener: Option<Listener>,
    state: ListenState,
    secondary: SecondaryAddressListener,
}

/// Listener of a port on the secondary address, [`PortTable::secondary_bind`].
#[derive(Debug)]
enum SecondaryAddressListener {
    /// The proxy does not listen on the secondary address. Either the port is not open on the
    /// primary address, or the machine does not have the secondary address.
    Absent,
    Open(Box<Listener>),
    /// Another process has bound the port on the secondary address.
    Taken,
}

impl SecondaryAddressListener {
    fn take(&mut self) -> Option<Listener> {
        match std::mem::replace(self, Self::Absent) {
            Self::Open(listener) => Some(*listener),
            Self::Absent | Self::Taken => None,
        }
    }
}

impl PortListeners {
    /// Returns the status; `None` for a port that another data plane serves.
    pub(in crate::builtin) fn status(&self, now: Instant) -> Option<PortStatus> {
        let interception = self.listener.as_ref().map(|listener| listener.interception);
        (!self.is_served_by_other_plane()).then(|| PortStatus {
            listen: self.state.clone(),
            redirected: matches!(
                interception,
                Some(InterceptionMode::Redirected | InterceptionMode::Steered)
            ),
            steered: interception == Some(InterceptionMode::Steered),
            is_twin_taken: self.is_secondary_in_use(),
            ..self.port.status(now)
        })
    }

    /// Returns whether the port's status may differ from the `published` one. Route changes are not
    /// checked.
    pub(in crate::builtin) fn status_may_have_changed(
        &self,
        published: Option<&PortStatus>,
    ) -> bool {
        match published {
            Some(published) => {
                self.state != published.listen
                    || self.is_secondary_in_use() != published.is_twin_taken
                    || self.port.status_may_differ_from(published)
            }
            None => !self.is_served_by_other_plane(),
        }
    }

    fn udp_socket(&self) -> Option<&Arc<ServiceSocket>> {
        match &self.listener.as_ref()?.socket {
            OpenSocket::Udp(socket) => Some(socket),
            OpenSocket::Tcp(_) => None,
        }
    }

    fn is_secondary_in_use(&self) -> bool {
        matches!(self.secondary, SecondaryAddressListener::Taken)
    }

    fn is_served_by_other_plane(&self) -> bool {
        self.placement == PortProxyPlacement::External
    }

    /// Whether the port should have a socket but has none, because opening it failed.
    fn has_failed_to_open(&self) -> bool {
        self.listener.is_none() && self.placement.preferred_interception().is_some()
    }

    fn needs_another_bind(&self) -> bool {
        self.has_failed_to_open() || self.is_secondary_in_use()
    }
}

impl PortTable {
    pub(in crate::builtin) fn new(
        bind: IpAddr,
        gossip_port: u16,
        shared: Arc<ProxyState>,
        inherited: ListeningSockets,
    ) -> Self {
        Self {
            bind,
            secondary_bind: None,
            shared,
            opener: ServicePortSocketOpener::new(bind, gossip_port),
            entries: BTreeMap::new(),
            watched: BTreeMap::new(),
            served_count: 0,
            redirect_failure: None,
            vacant: Arc::default(),
            recently_removed: BTreeMap::new(),
            inherited,
            draining_udp: Vec::new(),
        }
    }

    pub(in crate::builtin) fn listeners_by_port(&self) -> &BTreeMap<PortKey, PortListeners> {
        &self.entries
    }

    /// Returns the ports whose state may change by itself: those that have had clients of late, and
    /// those that wait to be opened or closed. A port that has just closed has no entry.
    pub(in crate::builtin) fn watched_ports(
        &self,
    ) -> impl Iterator<Item = (PortKey, Option<&PortListeners>)> {
        self.watched.keys().map(|key| (*key, self.entries.get(key)))
    }

    /// Adds the ports that have had a client since the last call to the watched ones.
    pub(in crate::builtin) fn watch_called_ports(&mut self, now: Instant) {
        for number in self.shared.called_ports.take() {
            let keys = [(Protocol::Tcp, number), (Protocol::Udp, number)].into_iter();
            let served = keys.filter(|key| self.entries.contains_key(key));
            self.watched
                .extend(served.map(|key| (key, now + WATCH_TIME)));
        }
    }

    /// Stops watching the ports that have come to rest. Publish their status first.
    pub(in crate::builtin) fn unwatch_settled_ports(&mut self, now: Instant) {
        self.watched.retain(|key, until| {
            let Some(entry) = self.entries.get(key) else {
                return false;
            };
            if entry.port.counts.open.load(Relaxed) > 0 {
                *until = now + WATCH_TIME;
            }
            now < *until || entry.needs_another_bind() || entry.port.route_removed_at().is_some()
        });
    }

    /// Has the next periodic check cover these ports.
    fn watch(&mut self, keys: impl IntoIterator<Item = PortKey>) {
        for key in keys {
            self.watched.entry(key).or_insert_with(Instant::now);
        }
    }

    /// Number of file descriptors that the ports take.
    pub(in crate::builtin) fn descriptor_count(&self) -> usize {
        self.served_count + self.opener.extra_descriptor_count()
    }

    /// Waits until a process has changed nf_tables, after which the caller should call
    /// [`Self::retry_expire_and_repair_ports`]. Cancel safe.
    pub(in crate::builtin) async fn wait_for_firewall_change(&mut self) {
        self.opener.redirects.wait_for_firewall_change().await;
    }

    /// Returns whether any port could not be opened and has to be retried.
    pub(in crate::builtin) fn has_port_that_failed_to_open(&self) -> bool {
        (self.watched_ports())
            .any(|(_, entry)| entry.is_some_and(PortListeners::has_failed_to_open))
    }

    /// Applies the changes from the routes `before` to `routes`. Returns the ports that have
    /// changed.
    pub(in crate::builtin) async fn apply_routes(
        &mut self,
        before: &Routes,
        routes: &Routes,
    ) -> Vec<PortKey> {
        let (mut changed, mut to_reconcile, mut gone) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (key, route) in routes.changes_since(before) {
            changed.push(key);
            match route {
                Some(route) => to_reconcile.extend(self.set_route(key, route).then_some(key)),
                None => gone.extend(self.remove_route(key).then_some(key)),
            }
            // Yield, so that applying thousands of routes does not block the requests on this
            // thread.
            consume_budget().await;
        }
        self.inherited = ListeningSockets::default();
        let are_vacancies_new = self.vacant != routes.vacant;
        if are_vacancies_new {
            let earlier = std::mem::replace(&mut self.vacant, routes.vacant.clone());
            for (key, placement) in earlier.iter() {
                if !self.vacant.contains_key(key) && !self.entries.contains_key(key) {
                    self.recently_removed
                        .insert(*key, (*placement, Instant::now()));
                }
            }
            // A port keeps responding with 503 for a while after its HTTP service has gone. Close
            // such a port if it now belongs to a service in tcp mode that has no instances.
            gone.extend(
                self.vacant
                    .keys()
                    .filter(|key| self.entries.contains_key(key)),
            );
        }
        // Check whether these are the first real routes. A new proxy starts with empty placeholder
        // routes whose version number is 0, and those do not count.
        let is_first = !self.opener.has_synced_kernel && routes.number > 0;
        if is_first || are_vacancies_new || !to_reconcile.is_empty() || !gone.is_empty() {
            changed.extend(&gone);
            self.reconcile_sockets(&to_reconcile, &gone).await;
        }
        self.watch(changed.iter().copied());
        changed
    }

    /// Retries ports that did not open, closes those that have been without a route for
    /// [`UNROUTED_CLOSE_DELAY`], and repairs the redirections after changes by other programs.
    pub(in crate::builtin) async fn retry_expire_and_repair_ports(&mut self, now: Instant) {
        let is_over = |since| now.saturating_duration_since(since) >= UNROUTED_CLOSE_DELAY;
        let (mut failed, mut gone) = (Vec::new(), BTreeSet::new());
        for key in self.watched.keys() {
            let Some(entry) = self.entries.get_mut(key) else {
                continue;
            };
            drop(
                entry
                    .listener
                    .take_if(|listener| listener.has_task_exited()),
            );
            if entry.port.route_removed_at().is_some_and(is_over) {
                gone.insert(*key);
            } else if entry.needs_another_bind() {
                failed.push(*key);
            }
        }
        let count_before = self.recently_removed.len();
        self.recently_removed
            .retain(|_, (_, since)| !is_over(*since));
        if !failed.is_empty() || !gone.is_empty() || self.recently_removed.len() < count_before {
            self.reconcile_sockets(&failed, &gone).await;
        }
        self.opener.repair_interception();
        if self.opener.redirects.failure_reason() != self.redirect_failure {
            self.update_redirect_states();
        }
    }

    /// Sets the route of a port. Returns whether the port may now need a different socket.
    fn set_route(&mut self, key: PortKey, route: &Route) -> bool {
        let placement = route.placement;
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.port.apply_route(route);
            let previous = std::mem::replace(&mut entry.placement, placement);
            return previous != placement;
        }
        self.recently_removed.remove(&key);
        let mut port =
            ServedPort::new(SocketAddr::new(self.bind, key.1), self.shared.pools.clone());
        port.is_always_restricted = self.shared.restricts_all_ports;
        let port = Arc::new(port);
        port.apply_route(route);
        let listener = self.adopt_inherited_socket(key, &port);
        let entry = PortListeners {
            port,
            placement,
            listener,
            state: ListenState::Starting,
            secondary: SecondaryAddressListener::Absent,
        };
        self.entries.insert(key, entry);
        true
    }

    /// Removes the route of a port. Returns whether the port closes immediately.
    fn remove_route(&mut self, key: PortKey) -> bool {
        let Some(entry) = self.entries.get(&key) else {
            return false;
        };
        let is_http = entry.port.mode() != ProxyMode::Tcp;
        // Clear the endpoints of HTTP and UDP ports only. A port in tcp mode keeps them, because
        // the connections that are already in its listen queue still have to be served.
        if is_http || key.0 == Protocol::Udp {
            entry.port.remove_route(Instant::now());
        }
        if !is_http {
            self.recently_removed
                .insert(key, (entry.placement, Instant::now()));
        }
        !is_http
    }

    /// Starts a listener on the socket that the previous proxy has passed on for this port, if any.
    fn adopt_inherited_socket(
        &mut self,
        (protocol, number): PortKey,
        port: &Arc<ServedPort>,
    ) -> Option<Listener> {
        let socket = match protocol {
            Protocol::Tcp => OpenSocket::Tcp(Arc::new(listener::register_with_tokio(
                self.inherited.tcp.remove(&number)?,
            )?)),
            Protocol::Udp => {
                let socket = self.inherited.udp.remove(&number);
                let socket = socket.or_else(|| self.inherited.redirected_udp.remove(&number))?;
                OpenSocket::Udp(Arc::new(ServiceSocket::from_std(socket).ok()?))
            }
        };
        let interception = match socket.local_port() == number {
            true => InterceptionMode::Direct,
            false => InterceptionMode::Redirected,
        };
        Some(Listener::start(socket, interception, port, &self.shared))
    }

    /// Opens or replaces the sockets of the ports in `to_reconcile`, so that each has the
    /// interception mode that it requires. Closes the ports in `gone`.
    async fn reconcile_sockets(&mut self, to_reconcile: &[PortKey], gone: &BTreeSet<PortKey>) {
        let mut replaced = Vec::new();
        for key in to_reconcile {
            replaced.extend(
                self.reconcile_listener(*key)
                    .map(|listener| (*key, listener)),
            );
            replaced.extend(
                self.reconcile_secondary(*key)
                    .map(|listener| (*key, listener)),
            );
            consume_budget().await;
        }
        let mut closed = Vec::new();
        for key in gone {
            if let Some(mut entry) = self.entries.remove(key) {
                replaced.extend(entry.secondary.take().map(|listener| (*key, listener)));
                replaced.extend(entry.listener.map(|listener| (*key, listener)));
                closed.push(entry.port);
            }
        }
        self.sync_interception();
        let mut has_steering_changed = false;
        for (key, listener) in &replaced {
            if listener.interception == InterceptionMode::Steered {
                self.opener.stop_steering(key.1);
            }
            let successor = self.entries.get(key);
            has_steering_changed |= successor.is_some_and(|entry| match entry.placement {
                PortProxyPlacement::External => listener.interception == InterceptionMode::Steered,
                placement => placement.preferred_interception() == Some(InterceptionMode::Steered),
            });
        }
        // If BPF steering has changed, let the TCP handshakes in progress finish before the old
        // sockets close. Otherwise close them at once, since a container that is about to start may
        // need the port number.
        if has_steering_changed {
            tokio::time::sleep(OLD_SOCKET_GRACE).await;
        }
        listener::close_listeners(replaced.into_iter().map(|(_, listener)| listener)).await;
        for port in closed {
            port.close_permanently();
        }
    }

    /// Opens the kind of socket that a port now requires: directly bound, steered by BPF, or
    /// redirected by nftables. Returns the port's previous listener if it is no longer needed.
    fn reconcile_listener(&mut self, key: PortKey) -> Option<Listener> {
        let entry = self.entries.get_mut(&key)?;
        let wanted = self.opener.interception_mode(entry.placement);
        entry.port.set_closed(wanted.is_none());
        let Some(wanted) = wanted else {
            entry.state =
                ListenState::Failed(ListenError::port_published_by_container(entry.port.address));
            return entry.listener.take();
        };
        let current = entry
            .listener
            .as_ref()
            .map(|listener| listener.interception);
        // If the port has an nftables redirect and should now be bound directly, keep the redirect.
        // It does no harm, whereas binding might: a newly started agent may not know yet that a
        // container needs this port number.
        let is_harmless =
            (current, wanted) == (Some(InterceptionMode::Redirected), InterceptionMode::Direct);
        if current == Some(wanted) || is_harmless {
            entry.state = ListenState::Listening;
            return None;
        }
        match self.opener.open(key, wanted) {
            Ok(socket) => {
                entry.state = ListenState::Listening;
                let listener = Listener::start(socket, wanted, &entry.port, &self.shared);
                entry.listener.replace(listener)
            }
            Err(error) => {
                entry.state = ListenState::Failed(error);
                entry.listener.take()
            }
        }
    }

    /// Opens a port on the secondary address, but only while it is open on the primary address.
    /// Otherwise the proxy would take `localhost` clients from the process that has bound the port
    /// on the primary address. Returns the listener that is no longer needed.
    fn reconcile_secondary(&mut self, key: PortKey) -> Option<Listener> {
        let address = SocketAddr::new(self.secondary_bind?, key.1);
        let entry = self.entries.get_mut(&key)?;
        if entry.listener.is_none() {
            return entry.secondary.take();
        }
        if !matches!(entry.secondary, SecondaryAddressListener::Open(_)) {
            entry.secondary = match socket_opener::bind(key.0, address) {
                Ok(socket) => SecondaryAddressListener::Open(
                    Listener::start(socket, InterceptionMode::Direct, &entry.port, &self.shared)
                        .into(),
                ),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {
                    SecondaryAddressListener::Taken
                }
                Err(_) => SecondaryAddressListener::Absent,
            };
        }
        None
    }

    fn sync_interception(&mut self) {
        let mut ports = Vec::new();
        for (key, entry) in &self.entries {
            if let Some(listener) = &entry.listener {
                let receiver =
                    PortTrafficDestination::Socket(listener.interception, listener.local_port);
                ports.push((*key, entry.placement, receiver));
            }
        }
        let unnamed = self
            .recently_removed
            .iter()
            .map(|(key, (placement, _))| (key, placement));
        let unnamed = unnamed.filter(|(key, _)| !self.vacant.contains_key(key));
        for (key, placement) in self.vacant.iter().chain(unnamed) {
            ports.push((*key, *placement, PortTrafficDestination::Vacant));
        }
        self.opener.sync_interception(&ports);
        let entries = self.entries.values();
        self.served_count = entries
            .filter(|entry| !entry.is_served_by_other_plane())
            .count();
        self.update_redirect_states();
    }

    /// Marks the redirected ports as failed while the nftables redirect does not work, and as
    /// listening otherwise.
    fn update_redirect_states(&mut self) {
        self.redirect_failure = self.opener.redirects.failure_reason();
        let mut changed = Vec::new();
        for (key, entry) in &mut self.entries {
            let listener = entry.listener.as_ref();
            if listener
                .is_some_and(|listener| listener.interception == InterceptionMode::Redirected)
            {
                let state = match &self.redirect_failure {
                    Some(fault) => {
                        ListenState::Failed(ListenError::not_redirected(entry.port.address, fault))
                    }
                    None => ListenState::Listening,
                };
                changed.extend((entry.state != state).then_some(*key));
                entry.state = state;
            }
        }
        self.watch(changed);
    }

    /// Returns the sockets to pass to the next proxy.
    ///
    /// Steered sockets and redirected TCP sockets are not passed, since the next proxy opens its
    /// own. Older releases also open their own redirected UDP sockets. This proxy therefore keeps
    /// serving all three kinds until [`Self::close_all`].
    pub(in crate::builtin) async fn take_sockets_for_handover(&mut self) -> ListeningSockets {
        let mut listeners = ListeningSockets::default();
        for ((_, number), entry) in &mut self.entries {
            let is_direct =
                |listener: &mut Listener| listener.interception == InterceptionMode::Direct;
            if let Some(mut listener) = entry.listener.take_if(is_direct) {
                // Stop accepting. The next proxy serves the clients in the socket's listen queue.
                listener.pause().await;
                match listener.socket {
                    OpenSocket::Tcp(socket) => {
                        listeners
                            .tcp
                            .extend(listener::into_std(socket).map(|socket| (*number, socket)));
                    }
                    OpenSocket::Udp(socket) => {
                        listeners
                            .udp
                            .extend(socket.try_clone().map(|socket| (*number, socket)));
                        self.draining_udp.push((entry.port.clone(), socket));
                    }
                }
            } else if let Some(socket) = entry.udp_socket() {
                listeners
                    .redirected_udp
                    .extend(socket.try_clone().map(|socket| (*number, socket)));
            }
        }
        listeners
    }

    /// Removes this proxy's nftables redirects. Clients then reach the next proxy, even if the next
    /// proxy creates no redirect table to replace this one.
    pub(in crate::builtin) async fn clear_nft_redirects(&mut self) {
        self.opener.redirects.clear_redirects().await;
    }

    /// Closes all ports. UDP sockets stay open, so that existing sessions can still send their
    /// replies.
    pub(in crate::builtin) async fn close_all(&mut self) {
        self.opener.detach_steering();
        self.watch(Vec::from_iter(self.entries.keys().copied()));
        let (mut listeners, mut ports) = (Vec::new(), Vec::new());
        for mut entry in std::mem::take(&mut self.entries).into_values() {
            let replying = entry
                .udp_socket()
                .map(|socket| (entry.port.clone(), socket.clone()));
            self.draining_udp.extend(replying);
            listeners.extend(entry.secondary.take());
            listeners.extend(entry.listener);
            ports.push(entry.port);
        }
        if listeners
            .iter()
            .any(|listener| listener.interception != InterceptionMode::Direct)
        {
            tokio::time::sleep(OLD_SOCKET_GRACE).await;
        }
        listener::close_listeners(listeners).await;
        for port in ports {
            port.close_permanently();
        }
    }

    /// Closes the UDP sockets whose last session has ended, so that a container can publish their
    /// port numbers.
    pub(in crate::builtin) fn close_unused_udp_sockets(&mut self) {
        self.draining_udp
            .retain(|(port, _)| port.counts.open.load(Relaxed) > 0);
    }

    /// Removes the nftables tables. Call this last during shutdown, since redirected connections
    /// need the tables until they close.
    pub(in crate::builtin) async fn remove_nft_tables(&mut self) {
        self.opener.redirects.remove_table().await;
    }
}
