//! State that all listeners and connections of one proxy share.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use sys::log::repeated_failure::FailureStreak;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;

use super::{
    access_log::AccessLog,
    balance::{PoolContext, affinity::Affinity},
    cancel_flag::CancelFlag,
    close_on_failure::ConnectionCloseSignals,
    dial_in_namespace::ContainerNamespaces,
    limits::{
        BuiltinProxyOptions, ProxyLimits,
        client_capacity::ClientConnectionLimiter,
        ephemeral_ports::EphemeralPortCache,
        udp_sessions::{UdpSessionLimiter, UdpSessionPermit},
    },
    listen::{called_ports::CalledPorts, refusal::EXPLAINED_REFUSALS_MAX},
    meter_registry::CallMeterRegistry,
    metrics::port_counters::GaugeGuard,
    served_port::ServedPort,
    tunnel::Tunnels,
    tunnel_targets::TunnelUpstreamsByTag,
    unconfirmed_ports::UnconfirmedPorts,
    upstream::Upstream,
};
use crate::{client_acl::ClientAcl, lock};

/// Backoff after an operation failed for lack of a file descriptor.
const FD_SHORTAGE_BACKOFF: Duration = Duration::from_millis(50);

/// Common state of all listeners and connections.
#[derive(Debug)]
pub(super) struct ProxyState {
    pub(super) limits: ProxyLimits,
    pub(super) pools: Arc<PoolContext>,
    pub(super) called_ports: CalledPorts,
    pub(super) client_acl: ClientAcl,
    /// See [`BuiltinProxyOptions::restricts_all_ports`].
    pub(super) restricts_all_ports: bool,
    /// Permits for responses to refused clients.
    pub(super) explained_refusals: Arc<Semaphore>,
    pub(super) capacity: ClientConnectionLimiter,
    pub(super) local_ports: EphemeralPortCache,
    pub(super) sessions: Arc<UdpSessionLimiter>,
    pub(super) connections: TaskTracker,
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) tunnel_targets: TunnelUpstreamsByTag,
    pub(super) namespaces: ContainerNamespaces,
    pub(super) meters: CallMeterRegistry,
    pub(super) close_signals: ConnectionCloseSignals,
    pub(super) unconfirmed_ports: UnconfirmedPorts,
    /// Set to force-close all established connections.
    pub(super) force_close: CancelFlag,
    /// Set when the proxy hands over its ports or stops. Clients in http and ws mode are then asked
    /// to reconnect.
    pub(super) retiring: CancelFlag,
    /// Set to close the client connections that are waiting for their next request. Implies
    /// `retiring`.
    pub(super) closing: CancelFlag,
    pub(super) access_log: Option<AccessLog>,
    /// IP address of this host in the cluster.
    pub(super) host: Mutex<Option<IpAddr>>,
    /// Notified when the status should be published at once, before the next periodic check.
    pub(super) status_changed: Notify,
    pub(super) accept_failures: AtomicU64,
    /// Rate-limits the logging of accept failures, since a cause such as a descriptor shortage
    /// makes every accept fail.
    pub(super) accept_failure_log: Mutex<FailureStreak>,
    /// Rate-limits the warning that clients have to wait for capacity.
    pub(super) capacity_warning: Mutex<FailureStreak>,
    /// Number of listeners and HTTP/2 requests that wait for a permit because the proxy is full.
    pub(super) permit_waiters: AtomicU64,
    /// Signals a descriptor shortage, upon which idle connections to endpoints are closed.
    pub(super) descriptor_shortage: Notify,
}

impl ProxyState {
    pub(super) fn new(options: &BuiltinProxyOptions, descriptors: usize) -> Self {
        let limits = options.limits;
        let open = |path: &PathBuf| {
            AccessLog::open(path)
                .inspect_err(|error| {
                    tracing::warn!(path = %path.display(), %error, remedy = "set a writable SIDECAR_PROXY_ACCESS_LOG", "cannot open the access log");
                })
                .ok()
        };
        Self {
            limits,
            pools: Arc::new(PoolContext::new(options.spares_failing)),
            called_ports: CalledPorts::default(),
            client_acl: ClientAcl::new(&options.private_clients),
            restricts_all_ports: options.restricts_all_ports,
            explained_refusals: Arc::new(Semaphore::new(EXPLAINED_REFUSALS_MAX)),
            retiring: CancelFlag::default(),
            closing: CancelFlag::default(),
            access_log: options.access_log.as_ref().and_then(open),
            capacity: ClientConnectionLimiter::new(descriptors, limits.connections_max),
            local_ports: EphemeralPortCache::new(),
            sessions: Arc::new(UdpSessionLimiter::new()),
            connections: TaskTracker::new(),
            tunnels: Arc::new(Tunnels::new(options, descriptors)),
            tunnel_targets: TunnelUpstreamsByTag::default(),
            namespaces: ContainerNamespaces::new(),
            meters: CallMeterRegistry::default(),
            close_signals: ConnectionCloseSignals::default(),
            unconfirmed_ports: UnconfirmedPorts::default(),
            force_close: CancelFlag::default(),
            host: Mutex::default(),
            status_changed: Notify::new(),
            accept_failures: AtomicU64::new(0),
            accept_failure_log: Mutex::default(),
            capacity_warning: Mutex::default(),
            permit_waiters: AtomicU64::new(0),
            descriptor_shortage: Notify::new(),
        }
    }

    /// Returns the client address to report to an endpoint of `port`. A process on this host
    /// connects from loopback or from the proxy's bind address, which are the same on every host
    /// and so do not identify it. For such a client, this host's address in the cluster is reported
    /// instead.
    pub(super) fn forwarded_client_address(&self, client: IpAddr, port: &ServedPort) -> IpAddr {
        // Sockets from stand-in containers are dual-stack, so convert IPv4-mapped addresses.
        let client = client.to_canonical();
        if client == port.address.ip() || client.is_loopback() {
            lock(&self.host).unwrap_or(client)
        } else {
            client
        }
    }

    /// Has the agent confirm the ports of an endpoint's host, which has not responded.
    pub(super) fn request_port_confirmation(&self, upstream: &Upstream) {
        if self.unconfirmed_ports.raise(upstream) {
            self.status_changed.notify_one();
        }
    }

    /// Returns the sticky-session affinity of a TCP connection or UDP session, if its route has
    /// one.
    pub(super) fn sticky_session_affinity(
        &self,
        client: IpAddr,
        port: &ServedPort,
    ) -> Option<Affinity> {
        port.stickiness()?
            .connection_affinity(self.forwarded_client_address(client, port))
    }

    /// Returns whether a client's connection should close after the current response. It should if
    /// this proxy is stopping or no longer serves the port, or if the proxy is at its client limit
    /// and other clients are waiting.
    pub(super) fn should_close_after_response(&self, port: &ServedPort) -> bool {
        self.retiring.is_cancelled() || port.is_closed() || self.has_waiting_clients()
    }

    /// Returns whether any client waits for a permit because the proxy is full.
    pub(super) fn has_waiting_clients(&self) -> bool {
        self.permit_waiters.load(Relaxed) > 0
    }

    /// Admits a UDP session for the service port or instance at `address`: see
    /// [`UdpSessionLimiter::admit`].
    pub(super) fn admit_udp_session(&self, address: SocketAddr) -> Option<UdpSessionPermit> {
        let now = Instant::now();
        let ports = self.local_ports.range(now);
        self.sessions.admit(address, &self.capacity, &ports, now)
    }

    /// Requests that idle connections to endpoints be closed, and waits briefly for a free file
    /// descriptor.
    pub(super) async fn back_off_for_fd_shortage(&self) {
        self.descriptor_shortage.notify_one();
        tokio::time::sleep(FD_SHORTAGE_BACKOFF).await;
    }

    /// Logs that an earlier problem is over: either accepting connections works again, or clients
    /// no longer have to wait for capacity.
    pub(super) fn log_recovery(&self, now: Instant) {
        if let Some(failures) = lock(&self.accept_failure_log).take_count_if_resolved(now) {
            tracing::info!(failures, "connections are accepted again");
        }
        if let Some(waits) = lock(&self.capacity_warning).take_count_if_resolved(now) {
            tracing::info!(waits, "the proxy has free connections again");
        }
    }
}

/// Acquires a permit to serve one more client. While the proxy is at its client limit, this waits,
/// and signals connections in http and ws mode to close so that their permits become free.
pub(super) async fn acquire_client_permit(
    address: SocketAddr,
    shared: &ProxyState,
) -> Option<OwnedSemaphorePermit> {
    let capacity = &shared.capacity;
    if let Ok(permit) = capacity.permits.clone().try_acquire_owned() {
        return Some(permit);
    }
    if lock(&shared.capacity_warning).record_failure(Instant::now()) {
        tracing::warn!(
            %address,
            open_files_limit = sys::process::descriptors::open_files_limit(),
            "all {} connections of the proxy are in use; new ones wait", capacity.max_clients()
        );
    }
    let _waiting = GaugeGuard::new(&shared.permit_waiters);
    // Fails only if the semaphore is closed, which never happens.
    capacity.permits.clone().acquire_owned().await.ok()
}
