//! The HTTP/2 connection pool for endpoints, without TLS. Connections are shared by the requests of
//! one client, not between clients: a broken connection affects one client only, as without a
//! proxy. After its client has disconnected, a connection is available to the next one for a
//! moment.

use std::{
    collections::BTreeMap,
    pin::Pin,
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
use futures_util::{FutureExt as _, future::Either};
use h2::client::SendRequest;
use routes::Destination;
use tokio::{
    runtime::Handle,
    sync::{OwnedMutexGuard, OwnedSemaphorePermit},
};

use super::{
    Upstream,
    h2_driver::{Driver, DriverRun},
};
use crate::{
    builtin::{limits::client_capacity::ClientConnectionLimiter, link::ProxyStream},
    lock,
};

/// Maximum idle time of an HTTP/2 connection to an endpoint while its client is connected.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum idle time of a connection after its client has disconnected. It is short because a
/// firewall may lose its state for a connection that is idle for longer. The next request on that
/// connection would be lost, and often could not be retried.
const ORPHAN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Once an endpoint has failed the HTTP/2 handshake, the proxy uses only HTTP/1.1 with it for this
/// long. The shorter `EARLY_CLOSE_RETRY_DELAY` applies after [`NoHttp2::Closed`].
const UNSUPPORTED_RETRY_DELAY: Duration = Duration::from_secs(60);
const EARLY_CLOSE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How an endpoint has failed the HTTP/2 handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum NoHttp2 {
    /// It has responded in another protocol.
    OtherProtocol,
    /// It has closed the connection without a response, perhaps because it was just starting.
    Closed,
    /// It has not responded. Some HTTP/1.1 servers never do, but a paused server looks the same.
    Silent,
}

/// Locked while a client's connection to one endpoint is opened, so that the client's other
/// requests use the same one.
pub(in crate::builtin) type ConnectLock = tokio::sync::Mutex<()>;

/// Identifies one HTTP/2 client connection as the owner of pooled endpoint connections, and holds
/// its locks.
#[derive(Debug, Default)]
pub(in crate::builtin) struct H2ClientPoolOwner {
    connect_locks: Mutex<Vec<(Destination, Weak<ConnectLock>)>>,
    /// Every HTTP/2 client may have one HTTP/1.1 connection to an endpoint that does not count
    /// against the proxy's connection limit. This is locked while a request uses that connection.
    own_permit: Arc<tokio::sync::Mutex<()>>,
    /// The connections that the client has opened or adopted, until its task takes them.
    new_leases: Mutex<Vec<Lease>>,
}

/// The address of an [`H2ClientPoolOwner`], which outlives its leases.
type ClientId = usize;

/// A client's hold on a connection to an endpoint. Polling it drives the connection. Dropping it
/// frees the connection for the next client.
#[derive(Debug)]
pub(in crate::builtin) struct Lease {
    run: DriverRun,
    upstream: Arc<Upstream>,
    client: ClientId,
}

impl Future for Lease {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.run.poll_unpin(cx)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.upstream.h2_pool.release(self);
        // The connection still has to reset the client's streams, and to close when it expires.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(self.run.clone());
        }
    }
}

/// Permission for an HTTP/2 client to use an HTTP/1.1 connection to an endpoint. Every such client
/// may have one connection (`Left`). Each additional one counts against the proxy's connection
/// limit (`Right`).
pub(in crate::builtin) type H1ConnectionPermit =
    Either<OwnedMutexGuard<()>, [OwnedSemaphorePermit; 2]>;

impl H2ClientPoolOwner {
    fn id(&self) -> ClientId {
        std::ptr::from_ref(self).addr()
    }

    fn lease(&self, driver: Arc<Driver>, upstream: &Arc<Upstream>) {
        lock(&self.new_leases).push(Lease {
            run: driver.run(),
            upstream: upstream.clone(),
            client: self.id(),
        });
    }

    /// Returns the leases that are new since the last call. The client's task has to poll them.
    pub(in crate::builtin) fn take_new_leases(&self) -> Vec<Lease> {
        std::mem::take(&mut lock(&self.new_leases))
    }

    /// Returns the lock for opening a connection to `endpoint`. Each endpoint has its own, so that
    /// a paused one does not hold up the connections to others.
    pub(in crate::builtin) fn connect_lock(&self, endpoint: Destination) -> Arc<ConnectLock> {
        let mut locks = lock(&self.connect_locks);
        locks.retain(|(_, held)| held.strong_count() > 0);
        let known = locks.iter().find(|(other, _)| *other == endpoint);
        if let Some(held) = known.and_then(|(_, held)| held.upgrade()) {
            return held;
        }
        let new = Arc::default();
        locks.push((endpoint, Arc::downgrade(&new)));
        new
    }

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
    leased: BTreeMap<ClientId, Vec<H2Connection>>,
    /// The connections whose client has disconnected.
    orphans: Vec<H2Connection>,
    /// Why the endpoint is assumed not to support HTTP/2, and until when.
    http1_only: Option<(NoHttp2, Instant)>,
    /// Whether the endpoint has spoken HTTP/2, and has not shown since that it no longer does.
    has_spoken_http2: bool,
}

/// State shared by the requests on one connection.
#[derive(Debug)]
pub(in crate::builtin) struct SharedConnection {
    /// Number of requests in flight.
    pub(in crate::builtin) requests: AtomicUsize,
    pub(in crate::builtin) socket: Weak<Mutex<ProxyStream>>,
}

#[derive(Debug)]
struct H2Connection {
    sender: SendRequest<Bytes>,
    shared: Arc<SharedConnection>,
    driver: Weak<Driver>,
    used: Instant,
}

/// A connection whose handshake is complete.
pub(in crate::builtin) struct OpenedConnection {
    pub(in crate::builtin) sender: SendRequest<Bytes>,
    pub(in crate::builtin) shared: Arc<SharedConnection>,
    pub(in crate::builtin) driver: Arc<Driver>,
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
    pub(in crate::builtin) shared: Arc<SharedConnection>,
}

impl Drop for ReservedStream {
    fn drop(&mut self) {
        self.shared.requests.fetch_sub(1, AcqRel);
    }
}

impl H2Connection {
    fn is_open(&mut self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        !matches!(self.sender.poll_ready(&mut cx), Poll::Ready(Err(_)))
    }

    fn is_used(&self) -> bool {
        self.shared.requests.load(Acquire) > 0
    }

    /// Returns whether the connection may stay in the pool.
    fn check_expiry(&mut self, idle_max: Duration, now: Instant) -> bool {
        if self.is_used() {
            self.used = now;
        }
        self.is_open() && now.saturating_duration_since(self.used) <= idle_max
    }

    fn has_capacity(&self) -> bool {
        self.shared.requests.load(Acquire) < self.sender.current_max_send_streams()
    }

    fn reserve_stream(&mut self, now: Instant) -> ReservedStream {
        self.used = now;
        self.shared.requests.fetch_add(1, AcqRel);
        ReservedStream {
            sender: self.sender.clone(),
            shared: self.shared.clone(),
        }
    }
}

impl H2Pool {
    pub(in crate::builtin) fn has_spoken_http2(&self) -> bool {
        lock(&self.state).has_spoken_http2
    }

    /// Records a failed handshake, after which requests use HTTP/1.1 for a while.
    pub(in crate::builtin) fn fall_back_to_http1(&self, reason: NoHttp2) {
        let delay = match reason {
            NoHttp2::Closed => EARLY_CLOSE_RETRY_DELAY,
            NoHttp2::OtherProtocol | NoHttp2::Silent => UNSUPPORTED_RETRY_DELAY,
        };
        let mut state = lock(&self.state);
        state.http1_only = Some((reason, Instant::now() + delay));
        state.has_spoken_http2 &= reason == NoHttp2::Closed;
    }

    /// Adds a connection that was opened for `client`, and reserves a stream on it.
    pub(in crate::builtin) fn add_and_reserve_stream(
        &self,
        opened: OpenedConnection,
        client: &H2ClientPoolOwner,
        upstream: &Arc<Upstream>,
    ) -> ReservedStream {
        let now = Instant::now();
        let mut state = lock(&self.state);
        (state.http1_only, state.has_spoken_http2) = (None, true);
        let mut link = H2Connection {
            sender: opened.sender,
            shared: opened.shared,
            driver: Arc::downgrade(&opened.driver),
            used: now,
        };
        let reserved = link.reserve_stream(now);
        client.lease(opened.driver, upstream);
        // Do not pool the connection if the endpoint has left the routes in the meantime.
        if !upstream.is_removed_from_routes() {
            state.leased.entry(client.id()).or_default().push(link);
        }
        reserved
    }

    /// Looks for a connection for a request of `client`. Returns `None` if it has to open one.
    /// `needs_http2` means that the request would fail over HTTP/1.1.
    pub(in crate::builtin) fn find_connection_for_client(
        &self,
        client: &H2ClientPoolOwner,
        upstream: &Arc<Upstream>,
        needs_http2: bool,
        now: Instant,
    ) -> Option<H2PoolLookupResult> {
        let mut state = lock(&self.state);
        for link in state.leased.get_mut(&client.id()).into_iter().flatten() {
            if link.has_capacity() && link.is_open() {
                return Some(H2PoolLookupResult::Stream(link.reserve_stream(now)));
            }
        }
        while let Some(at) = state.orphans.iter().rposition(|link| !link.is_used()) {
            let mut link = state.orphans.swap_remove(at);
            if let Some(driver) = link.driver.upgrade().filter(|_| link.is_open()) {
                let reserved = link.reserve_stream(now);
                client.lease(driver, upstream);
                state.leased.entry(client.id()).or_default().push(link);
                return Some(H2PoolLookupResult::Stream(reserved));
            }
        }
        let (reason, until) = state.http1_only?;
        let is_doubtful = reason == NoHttp2::Silent && needs_http2;
        (now < until && !is_doubtful).then_some(H2PoolLookupResult::Http1Only)
    }

    /// Makes the connection of `lease` an orphan, if it is still in the pool.
    fn release(&self, lease: &Lease) {
        let H2PoolState {
            leased, orphans, ..
        } = &mut *lock(&self.state);
        if let Some(links) = leased.get_mut(&lease.client) {
            let driver = Arc::as_ptr(&lease.run.driver);
            orphans.extend(links.extract_if(.., |link| link.driver.as_ptr() == driver));
        }
    }

    /// Removes all connections from the pool, so that they get no new requests. Requests in flight
    /// are completed.
    pub(in crate::builtin) fn drain_connections(&self) {
        let mut state = lock(&self.state);
        let links = (
            std::mem::take(&mut state.leased),
            std::mem::take(&mut state.orphans),
        );
        drop(state);
        drop(links);
    }

    /// Closes connections that the endpoint has closed and those that have expired.
    pub(in crate::builtin) fn close_expired_connections(&self, now: Instant) {
        let mut state = lock(&self.state);
        state.leased.retain(|_, links| {
            links.retain_mut(|link| link.check_expiry(POOL_IDLE_TIMEOUT, now));
            !links.is_empty()
        });
        state
            .orphans
            .retain_mut(|link| link.check_expiry(ORPHAN_IDLE_TIMEOUT, now));
    }
}
