//! The HTTP/2 connection pool for endpoints, without TLS. Connections are shared by the requests of
//! one client, not between clients: a broken connection affects one client only, as without a
//! proxy. After its client has disconnected, a connection is available to the next one for a
//! moment.

use std::{
    sync::{
        Arc, Mutex, Weak,
        atomic::{
            AtomicUsize,
            Ordering::{AcqRel, Acquire},
        },
    },
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::Either;
use h2::client::SendRequest;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit};

use super::Upstream;
use crate::{builtin::limits::client_capacity::ClientConnectionLimiter, lock};

/// Maximum idle time of an HTTP/2 connection to an endpoint while its client is connected.
const POOLED_CONNECTION_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum idle time of a connection after its client has disconnected. It is short because a
/// firewall may lose its state for a connection that is idle for longer. The next request on that
/// connection would be lost, and often could not be retried.
const ORPHANED_CONNECTION_IDLE_MAX: Duration = Duration::from_secs(1);

/// Identifies one HTTP/2 client connection as the owner of pooled endpoint connections, and holds
/// its locks.
#[derive(Debug, Default)]
pub(in crate::builtin) struct H2ClientPoolOwner {
    /// Locked while a connection is opened, so that the client's other requests use the same one.
    pub(in crate::builtin) connect_lock: tokio::sync::Mutex<()>,
    /// Every HTTP/2 client may have one HTTP/1.1 connection to an endpoint that does not count
    /// against the proxy's connection limit. This is locked while a request uses that connection.
    own_permit: Arc<tokio::sync::Mutex<()>>,
}

/// Permission for an HTTP/2 client to use an HTTP/1.1 connection to an endpoint. Every such client
/// may have one connection (`Left`). Each additional one counts against the proxy's connection
/// limit (`Right`).
pub(in crate::builtin) type H1ConnectionPermit =
    Either<OwnedMutexGuard<()>, [OwnedSemaphorePermit; 2]>;

impl H2ClientPoolOwner {
    /// Waits until a request of the client may use an HTTP/1.1 connection. If no additional permit
    /// is free, the client's requests take turns on the one connection that it always has.
    pub(in crate::builtin) async fn acquire_h1_connection_permit(
        &self,
        capacity: &ClientConnectionLimiter,
    ) -> H1ConnectionPermit {
        tokio::select! {
            biased;
            first = self.own_permit.clone().lock_owned() => Either::Left(first),
            Some(further) = capacity.acquire_extra_endpoint_permits() => Either::Right(further),
        }
    }
}

/// HTTP/2 connections to one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct H2Pool {
    state: Mutex<H2PoolState>,
}

#[derive(Debug, Default)]
struct H2PoolState {
    connections: Vec<H2Connection>,
    /// The endpoint is assumed not to support HTTP/2 until this time.
    http1_only_until: Option<Instant>,
}

#[derive(Debug)]
struct H2Connection {
    sender: SendRequest<Bytes>,
    /// Number of requests in flight on this connection.
    requests: Arc<AtomicUsize>,
    client: Weak<H2ClientPoolOwner>,
    used: Instant,
}

/// Result of a pool lookup when no new HTTP/2 connection has to be opened.
pub(in crate::builtin) enum H2PoolLookupResult {
    /// An open connection has capacity for the request.
    Stream(ReservedStream),
    /// The endpoint does not support HTTP/2.
    Http1Only,
}

/// A reserved stream on a pooled HTTP/2 connection. Its request counts as in flight until this is
/// dropped.
#[derive(Debug)]
pub(in crate::builtin) struct ReservedStream {
    pub(in crate::builtin) sender: SendRequest<Bytes>,
    requests: Arc<AtomicUsize>,
}

impl Drop for ReservedStream {
    fn drop(&mut self) {
        self.requests.fetch_sub(1, AcqRel);
    }
}

impl H2Connection {
    fn is_open(&mut self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        !matches!(self.sender.poll_ready(&mut cx), Poll::Ready(Err(_)))
    }

    fn has_capacity(&self) -> bool {
        self.requests.load(Acquire) < self.sender.current_max_send_streams()
    }

    fn reserve_stream(&mut self, now: Instant) -> ReservedStream {
        self.used = now;
        self.requests.fetch_add(1, AcqRel);
        ReservedStream {
            sender: self.sender.clone(),
            requests: self.requests.clone(),
        }
    }
}

impl H2Pool {
    /// Records the result of an HTTP/2 handshake that was made for `client`, and reserves a stream
    /// on the new connection. If the handshake failed, `sender` is an `Err` with the time for which
    /// to use only HTTP/1.1 with this endpoint.
    pub(in crate::builtin) fn add_and_reserve_stream(
        &self,
        sender: Result<SendRequest<Bytes>, Duration>,
        requests: Arc<AtomicUsize>,
        client: &Arc<H2ClientPoolOwner>,
        upstream: &Upstream,
    ) -> Option<ReservedStream> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        let sender = match sender {
            Ok(sender) => sender,
            Err(holds) => {
                state.http1_only_until = Some(now + holds);
                return None;
            }
        };
        let mut link = H2Connection {
            sender,
            requests,
            client: Arc::downgrade(client),
            used: now,
        };
        let reserved = link.reserve_stream(now);
        // Do not pool the connection if the endpoint has left the routes in the meantime.
        if !upstream.is_removed_from_routes() {
            state.connections.push(link);
        }
        Some(reserved)
    }

    /// Looks for a connection for a request of `client`. Returns `None` if it has to open one.
    pub(in crate::builtin) fn find_connection_for_client(
        &self,
        client: &Arc<H2ClientPoolOwner>,
    ) -> Option<H2PoolLookupResult> {
        let now = Instant::now();
        let mut state = lock(&self.state);
        if state.http1_only_until.is_some_and(|until| now < until) {
            return Some(H2PoolLookupResult::Http1Only);
        }
        state.connections.retain_mut(H2Connection::is_open);
        let is_own = |link: &&mut H2Connection| link.client.as_ptr() == Arc::as_ptr(client);
        let own = state.connections.iter_mut().filter(is_own);
        if let Some(link) = own.into_iter().find(|link| link.has_capacity()) {
            return Some(H2PoolLookupResult::Stream(link.reserve_stream(now)));
        }
        let is_free = |link: &&mut H2Connection| {
            link.client.strong_count() == 0 && link.requests.load(Acquire) == 0
        };
        let link = state.connections.iter_mut().find(is_free)?;
        link.client = Arc::downgrade(client);
        Some(H2PoolLookupResult::Stream(link.reserve_stream(now)))
    }

    /// Removes all connections from the pool, so that they get no new requests. Requests in flight
    /// are completed.
    pub(in crate::builtin) fn drain_connections(&self) {
        let links = std::mem::take(&mut lock(&self.state).connections);
        drop(links);
    }

    /// Closes connections that the endpoint has closed and those that have expired.
    pub(in crate::builtin) fn close_expired_connections(&self, now: Instant) {
        lock(&self.state).connections.retain_mut(|link| {
            let waited = now.saturating_duration_since(link.used);
            let is_used = link.requests.load(Acquire) > 0;
            if is_used {
                link.used = now;
            }
            let idle_max = match link.client.strong_count() {
                0 => ORPHANED_CONNECTION_IDLE_MAX,
                _ => POOLED_CONNECTION_IDLE_TIMEOUT,
            };
            link.is_open() && (is_used || waited <= idle_max)
        });
    }
}
