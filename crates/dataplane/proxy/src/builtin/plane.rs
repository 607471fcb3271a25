//! Implements [`DataPlane`] for the built-in proxy: applies routes, publishes the status, and hands
//! the listening sockets over to the next proxy process.

use std::{
    net::IpAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use catalog::Protocol;
use routes::{PortKey, Routes, RoutingView};
use sys::{backoff::Backoff, process::descriptors};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

#[cfg(not(target_os = "linux"))]
use super::non_linux::StandIns;
#[cfg(target_os = "linux")]
use super::stand_ins::StandIns;
use super::{
    BuiltinProxyStatus,
    access_log::AccessLog,
    limits::BuiltinProxyOptions,
    listen::port_table::{ListeningSockets, PortTable},
    meter_registry::CallMeterRegistry,
    proxy_state::ProxyState,
    served_port::ServedPort,
    tunnel::GuestTunnels,
    tunnel_server::TunnelAcceptor,
    udp,
};
use crate::{
    lock,
    plane::{DataPlane, DriftRepairSchedule, NextCheckTime, PlaneCounters, PlaneReport},
};

/// When the proxy runs inside the agent's process, it may use only one in this many of the
/// process's file descriptors.
pub(super) const IN_AGENT_FD_DIVISOR: usize = 4;
/// Initial and maximum backoff between the first retries after a port has failed to open. Later
/// retries happen at each periodic check.
const BIND_RETRY_BACKOFF_MIN: Duration = Duration::from_millis(100);
const BIND_RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Time after a hand-over during which idle client connections stay open. This gives active clients
/// time to get a response that asks them to reconnect.
const HANDOVER_IDLE_GRACE: Duration = Duration::from_millis(500);

/// Hand-over of listening sockets from one proxy process to the next, so that the ports are never
/// closed in between.
#[derive(Debug)]
pub struct ListenerHandover {
    /// Listening sockets inherited from the previous proxy. When the first routes arrive, the
    /// sockets that they do not need are closed.
    pub inherited: ListeningSockets,
    /// When this proxy stops, it sends its listening sockets to the next proxy on this channel. It
    /// then keeps running until its last connection closes, however long that takes. No sockets are
    /// sent if this host is leaving the cluster.
    pub successor_tx: oneshot::Sender<ListeningSockets>,
    /// Cancelled when the next proxy has opened its own sockets for the ports that use BPF steering
    /// or an nftables redirect.
    pub successor_ready: CancellationToken,
    /// Cancelled when the last routes that this proxy received are out of date. Idle client
    /// connections are then closed, so that their next request goes to the proxy that has replaced
    /// this one.
    pub outdated: CancellationToken,
    /// Cancelled when a stateful service in this plane's routes gets a new home (the host that has
    /// its data).
    pub home_moved: CancellationToken,
    /// Cancelling this token ends the unlimited wait for open connections after a hand-over. They
    /// then get only the drain timeout to finish.
    pub stop: CancellationToken,
}

/// The built-in proxy in this process. On shutdown all listeners close at once, and open
/// connections have the drain timeout to finish.
#[derive(Debug)]
pub struct BuiltinPlane {
    shared: Arc<ProxyState>,
    /// The routes that were applied last.
    routes: Arc<Routes>,
    /// Whether routes were applied since the last periodic check.
    has_new_routes: bool,
    ports: PortTable,
    stand_ins: StandIns,
    retries: Backoff,
    handover: Option<ListenerHandover>,
    status_tx: watch::Sender<Arc<BuiltinProxyStatus>>,
}

impl DataPlane for BuiltinPlane {
    const NAME: &'static str = "proxy";

    async fn apply_routing_view(&mut self, view: &Arc<RoutingView>) -> NextCheckTime {
        let before = std::mem::replace(&mut self.routes, view.routes.clone());
        self.has_new_routes = true;
        *lock(&self.shared.host) = view.routes.host;
        self.shared.pools.prepare_for(&view.routes);
        let tunnels = &view.routes.tunnels;
        self.shared.namespaces.update(&tunnels.namespaces);
        if !self.shared.tunnels.is_same_settings_arc(tunnels) {
            // Update the tunnel targets before the TLS keys: a peer whose handshake is waiting for
            // the keys requests its target immediately afterwards.
            self.shared.tunnel_targets.replace_targets(tunnels);
            self.shared.tunnels.apply_settings(tunnels);
        }
        self.shared.close_signals.create_missing(&view.routes);
        self.stand_ins.apply_routes(&view.routes);
        let changed = self.ports.apply_routes(&before, &view.routes).await;
        self.shared.close_signals.close_disallowed(&view.routes);
        (self.shared.unconfirmed_ports).apply(view.routes.port_confirmations.as_ref());
        self.update_client_capacity();
        self.publish_status_of_ports(&changed);
        self.next_bind_retry()
    }

    async fn repair_route_drift(&mut self) -> NextCheckTime {
        let now = Instant::now();
        self.ports.watch_called_ports(now);
        self.ports.retry_expire_and_repair_ports(now).await;
        self.stand_ins.reopen_socket_if_needed();
        for port in self.watched_ports() {
            port.pool.tick(now);
        }
        if std::mem::take(&mut self.has_new_routes) {
            self.shared.pools.forget_unused_hosts();
        }
        self.update_client_capacity();
        if self.shared.capacity.is_nearly_full() {
            self.shared
                .sessions
                .evict_idle(udp::NEARLY_FULL_IDLE_TIMEOUT, now);
        }
        self.shared.tunnels.close_expired(now);
        self.shared.log_recovery(now);
        self.publish_status();
        self.ports.unwatch_settled_ports(now);
        self.next_bind_retry()
    }

    async fn shut_down(mut self, leaving: bool) {
        // No confirmation can arrive from now on.
        self.shared.unconfirmed_ports.apply(None);
        match self.handover.take() {
            Some(handover) if !leaving => self.hand_over(handover).await,
            _ => self.stop().await,
        }
    }

    fn report(&self) -> PlaneReport {
        self.status_tx.borrow().report()
    }

    fn counters(&self) -> Option<Arc<dyn PlaneCounters>> {
        Some(Arc::new(self.call_meters()))
    }

    async fn wait_for_event(&mut self) -> NextCheckTime {
        tokio::select! {
            () = self.shared.status_changed.notified() => self.publish_status(),
            () = self.shared.descriptor_shortage.notified() => self.close_idle_upstreams(),
            () = self.ports.wait_for_firewall_change() => return Some(tokio::time::Instant::now()),
        }
        None
    }

    fn check_schedule(&self) -> DriftRepairSchedule {
        DriftRepairSchedule {
            interval: self.shared.limits.status_interval,
            ..DriftRepairSchedule::default()
        }
    }
}

impl BuiltinPlane {
    /// Creates the built-in proxy for the address `bind`. A `handover` means that the proxy runs in
    /// its own process, so it may use all of the process's file descriptors. Otherwise it runs
    /// inside the agent and uses only a share of them.
    pub fn new(
        options: &BuiltinProxyOptions,
        bind: IpAddr,
        mut handover: Option<ListenerHandover>,
    ) -> Self {
        let share = handover.as_ref().map_or(IN_AGENT_FD_DIVISOR, |_| 1);
        let shared = Arc::new(ProxyState::new(
            options,
            descriptors::open_files_limit() / share,
        ));
        let inherited = handover
            .as_mut()
            .map(|handover| std::mem::take(&mut handover.inherited));
        Self {
            ports: PortTable::new(
                bind,
                options.gossip_port,
                shared.clone(),
                inherited.unwrap_or_default(),
            ),
            stand_ins: StandIns::new(options.stand_in_directory.clone(), shared.clone()),
            retries: Backoff::new(BIND_RETRY_BACKOFF_MIN, BIND_RETRY_BACKOFF_MAX),
            shared,
            routes: Arc::default(),
            has_new_routes: false,
            handover,
            status_tx: watch::Sender::default(),
        }
    }

    /// Makes the proxy also serve each open port at the address `secondary_bind`, if the machine
    /// has that address. Use this only for a proxy that will not hand its sockets over to a
    /// successor.
    #[must_use]
    pub fn with_secondary_bind(mut self, secondary_bind: IpAddr) -> Self {
        self.ports.secondary_bind = Some(secondary_bind);
        self
    }

    /// Returns a receiver of status updates. Updates continue during shutdown.
    pub fn status(&self) -> watch::Receiver<Arc<BuiltinProxyStatus>> {
        self.status_tx.subscribe()
    }

    /// Returns the acceptor for inbound tunnels from other hosts.
    pub fn tunnel_acceptor(&self) -> TunnelAcceptor {
        TunnelAcceptor(self.shared.clone())
    }

    /// Returns the tunnels to the cluster's hosts, for a proxy on a guest (an invited machine that
    /// is not a member).
    pub fn guest_tunnels(&self) -> GuestTunnels {
        GuestTunnels(self.shared.tunnels.clone())
    }

    /// Returns the registry that counts this proxy's calls (requests, connections and UDP
    /// sessions).
    pub fn call_meters(&self) -> CallMeterRegistry {
        self.shared.meters.clone()
    }

    /// Returns the time for another attempt to open ports, if one has failed.
    fn next_bind_retry(&mut self) -> NextCheckTime {
        if !self.ports.has_port_that_failed_to_open() {
            self.retries.reset();
            return None;
        }
        Some(
            self.retries
                .next_attempt_time()
                .unwrap_or_else(|| self.retries.schedule_next_attempt()),
        )
    }

    /// Returns the ports that may have connections, or evidence about their endpoints.
    fn watched_ports(&self) -> impl Iterator<Item = Arc<ServedPort>> {
        let watched = self.ports.watched_ports();
        (watched.filter_map(|(_, entry)| Some(entry?.port.clone()))).chain(self.stand_ins.ports())
    }

    fn update_client_capacity(&self) {
        let taken = self.ports.descriptor_count() + self.stand_ins.descriptor_count();
        self.shared.capacity.resize_for_open_ports(taken);
    }

    /// Closes idle connections to endpoints.
    fn close_idle_upstreams(&mut self) {
        self.ports.watch_called_ports(Instant::now());
        for port in self.watched_ports() {
            port.pool.close_idle_h1();
        }
        self.shared.tunnels.close_idle_connections();
    }

    /// Publishes the plane's status, with fresh values for all ports that may have changed.
    fn publish_status(&self) {
        let published = self.status_tx.borrow().clone();
        let changed = self
            .ports
            .watched_ports()
            .filter(|((protocol, number), entry)| {
                let published = published.ports_of_protocol(*protocol).get(number);
                entry.is_none_or(|entry| entry.status_may_have_changed(published.map(Arc::as_ref)))
            });
        self.publish_status_of_ports(&Vec::from_iter(changed.map(|(key, _)| key)));
    }

    /// Publishes the plane's status, with fresh values for the ports in `numbers`.
    fn publish_status_of_ports(&self, numbers: &[PortKey]) {
        let now = Instant::now();
        let published = self.status_tx.borrow().clone();
        let (mut ports, mut udp) = (published.ports.clone(), published.udp.clone());
        for key in numbers {
            let (protocol, number) = key;
            let statuses = match protocol {
                Protocol::Tcp => &mut ports,
                Protocol::Udp => &mut udp,
            };
            let entry = self.ports.listeners_by_port().get(key);
            statuses.set(
                *number,
                entry.and_then(|entry| entry.status(now)).map(Arc::new),
            );
        }
        let new = BuiltinProxyStatus {
            process: Some(std::process::id()),
            ports,
            udp,
            stand_ins: self.stand_ins.status(now),
            routes: self.routes.number,
            connections_open: self.shared.capacity.current_client_count(),
            connections_max: self.shared.capacity.max_clients(),
            udp_sessions_evicted: self.shared.sessions.evicted_total(),
            tunnels: self
                .shared
                .tunnels
                .status(self.shared.tunnel_targets.used_local_tcp_targets()),
            confirmation_requests: self.shared.unconfirmed_ports.open(),
            accept_failures: self.shared.accept_failures.load(Relaxed),
            access_lines_dropped: self
                .shared
                .access_log
                .as_ref()
                .map_or(0, AccessLog::dropped_line_count),
            panics: sys::process::process_stats::PANIC_COUNT.load(Relaxed),
        };
        if new != *published {
            self.status_tx.send_replace(Arc::new(new));
        }
    }

    async fn hand_over(mut self, handover: ListenerHandover) {
        let listeners = self.ports.take_sockets_for_handover().await;
        // Ignore a send error: it means that the next proxy has exited, and clients are then
        // refused until another process listens.
        let _ = handover.successor_tx.send(listeners);
        let successor_ready = handover.successor_ready.cancelled();
        handover.stop.run_until_cancelled(successor_ready).await;
        self.stand_ins.close().await;
        self.ports.clear_nft_redirects().await;
        self.ports.close_all().await;
        self.shared.tunnel_targets.mark_all_removed();
        self.publish_status();
        // Ask HTTP clients to reconnect only now, when their new connections reach the next proxy.
        self.shared.retiring.cancel();
        self.shared.connections.close();
        let mut outdated = std::pin::pin!(async {
            tokio::time::sleep(HANDOVER_IDLE_GRACE).await;
            handover.outdated.cancelled().await;
        });
        let mut has_homes = !self.routes.homes.is_empty();
        let mut checks = tokio::time::interval(self.shared.limits.status_interval);
        loop {
            tokio::select! {
                () = self.shared.connections.wait() => break,
                () = handover.stop.cancelled() => break,
                () = &mut outdated, if !self.shared.closing.is_cancelled() => {
                    self.shared.closing.cancel();
                    self.shared.close_signals.close_except_homes(self.routes.homes.clone());
                }
                () = handover.home_moved.cancelled(), if has_homes => {
                    has_homes = false;
                    self.shared.close_signals.close_except_homes(Arc::default());
                }
                _ = checks.tick() => {
                    self.ports.close_unused_udp_sockets();
                    self.shared.tunnels.close_expired(Instant::now());
                }
            }
        }
        self.stop().await;
    }

    async fn stop(mut self) {
        self.stand_ins.close().await;
        self.ports.close_all().await;
        self.publish_status();
        let shared = &self.shared;
        shared.retiring.cancel();
        shared.closing.cancel();
        shared.connections.close();
        let drained =
            tokio::time::timeout(shared.limits.drain_deadline, shared.connections.wait()).await;
        if drained.is_err() {
            tracing::info!(
                connections = shared.connections.len(),
                "closing proxy connections that are still open after the drain time"
            );
            shared.force_close.cancel();
            shared.connections.wait().await;
        }
        if let Some(log) = &shared.access_log {
            log.flush().await;
        }
        self.ports.remove_nft_tables().await;
        self.publish_status();
    }
}
