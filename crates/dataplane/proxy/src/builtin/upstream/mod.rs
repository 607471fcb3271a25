//! State of one endpoint: its counters and its pooled connections. After the endpoint
//! is removed from the endpoint pool, this state lives on for as long as connections use it.

pub(super) mod h1_pool;
pub(super) mod h2_driver;
pub(super) mod h2_pool;
pub(super) mod load;
pub(super) mod source_ports;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use routes::Destination;
use tokio::net::TcpStream;

use self::{h1_pool::H1Pool, h2_pool::H2Pool, load::Load, source_ports::SourcePortAllocator};
use super::{
    cancel_flag::CancelFlag,
    host_path::{EndpointPath, HostPath},
    metrics::{call_meter::InstanceWithCallMeter, requests::RequestMetrics},
    tunnel::datagrams::SharedDatagramStream,
};
use crate::{calls::InstanceIdentifier, lock};

/// One endpoint of a route, with its counters and pooled connections.
#[derive(Debug)]
pub(super) struct Upstream {
    pub(super) destination: Destination,
    pub(super) load: Load,
    pub(super) total: AtomicU64,
    /// Number of attempts that could not reach the endpoint.
    pub(super) failures: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    pub(super) received_bytes: AtomicU64,
    pub(super) requests: RequestMetrics,
    /// The instance at this address, for which calls are counted. `None` on the server side of a
    /// tunnel, which counts no calls.
    pub(super) instance: Mutex<Option<InstanceWithCallMeter>>,
    /// Idle HTTP/1.1 connections.
    pub(super) h1_pool: H1Pool,
    /// HTTP/2 connections.
    pub(super) h2_pool: H2Pool,
    /// Stream for UDP sessions, if the endpoint is behind a tunnel.
    pub(super) datagram_stream: SharedDatagramStream,
    pub(super) source_ports: SourcePortAllocator,
    pub(super) path: EndpointPath,
    /// Hash that identifies the endpoint's instance. Set only if its route has
    /// [`routes::LoadBalancingSettings`].
    instance_token: AtomicU64,
    /// Key of the signal that closes the connections to this endpoint when its instance fails or
    /// its data moves; 0 if there is none. See [`Self::close_key`].
    close_key: AtomicU64,
    /// Fires when the endpoint first gets a signal for force-closing its connections: see
    /// [`Self::close_key`].
    pub(super) got_close_key: CancelFlag,
    /// Set when the endpoint has left the routes.
    pub(super) retired: CancelFlag,
}

impl Upstream {
    pub(super) fn new(destination: Destination, host: Arc<HostPath>) -> Self {
        Self {
            destination,
            load: Load::default(),
            total: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            requests: RequestMetrics::default(),
            instance: Mutex::default(),
            h1_pool: H1Pool::default(),
            h2_pool: H2Pool::default(),
            datagram_stream: SharedDatagramStream::default(),
            source_ports: SourcePortAllocator::default(),
            path: EndpointPath::new(host, Instant::now()),
            instance_token: AtomicU64::new(0),
            close_key: AtomicU64::new(0),
            got_close_key: CancelFlag::default(),
            retired: CancelFlag::default(),
        }
    }

    /// Marks the endpoint as removed from the routes, and closes its idle connections. Connections
    /// in use stay open until their request ends or the endpoint's host is lost.
    pub(super) fn mark_removed_from_routes(&self) {
        self.retired.cancel();
        self.h1_pool.close_all();
        self.h2_pool.drain_connections();
    }

    /// Makes the next requests open new connections. A connect shows whether the host is there,
    /// without the risk of losing a request.
    pub(super) fn drop_pooled_connections(&self) {
        self.h1_pool.close_unauthenticated_connections();
        self.h2_pool.drain_connections();
    }

    /// Closes idle connections that have expired or that the endpoint has closed.
    pub(super) fn close_expired(&self, now: Instant) {
        self.h1_pool.close_expired_connections(now);
        self.h2_pool.close_expired_connections(now);
    }

    /// Attributes future calls to this endpoint to the instance `name`.
    pub(super) fn attribute_calls_to(&self, name: InstanceIdentifier) {
        let mut holder = lock(&self.instance);
        if holder.as_ref().is_none_or(|holder| holder.name != name) {
            *holder = Some(InstanceWithCallMeter { name, meter: None });
        }
    }

    pub(super) fn set_instance_keys(&self, token: u64, close_key: Option<u64>) {
        self.instance_token.store(token, Relaxed);
        self.close_key.store(close_key.unwrap_or(0), Relaxed);
        if close_key.is_some() {
            self.got_close_key.cancel();
        }
    }

    pub(super) fn instance_hash(&self) -> u64 {
        self.instance_token.load(Relaxed)
    }

    /// Returns the key of the signal that force-closes this endpoint's connections when its
    /// instance fails or its data moves; `None` if it has no such signal. See
    /// [`super::close_on_failure`].
    pub(super) fn close_key(&self) -> Option<u64> {
        Some(self.close_key.load(Relaxed)).filter(|token| *token != 0)
    }

    pub(super) fn is_removed_from_routes(&self) -> bool {
        self.retired.is_cancelled()
    }
}

/// Completes when the endpoint has left the routes and its host does not acknowledge the data of
/// this connection. While the connection is idle, [`super::socket_options::TCP_KEEPALIVE_SHORT`]
/// detects a lost host.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub(super) async fn wait_for_host_loss(stream: &TcpStream, upstream: &Upstream) {
    upstream.retired.cancelled().await;
    #[cfg(target_os = "linux")]
    crate::tcp_acks::wait_for_peer_loss(stream).await;
    #[cfg(not(target_os = "linux"))]
    std::future::pending::<()>().await;
}
