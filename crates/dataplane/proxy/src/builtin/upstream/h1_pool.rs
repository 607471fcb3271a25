//! The HTTP/1.1 connection pool: idle connections to endpoints. Only their sockets are stored.
//!
//! A connection serves one request at a time, so all clients share the pool. HTTP/2 connections
//! carry many requests at a time and belong to one client; their pool is [`super::h2_pool`].
//!
//! A request that cannot be retried must not race with the server closing the connection. It
//! therefore reuses only connections that have been idle for less than 0.1 s, or for less than half
//! of the instance's `Keep-Alive: timeout` (at most 1 s).

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use super::Upstream;
use crate::{
    builtin::{
        link::ProxyStream,
        socket_options::{KEEPALIVE_RESET_DELAY, SocketUse},
    },
    lock,
};

/// Maximum number of idle connections to one endpoint.
const IDLE_CONNECTIONS_MAX: usize = 1024;
/// Maximum idle time of a connection. Endpoints close idle connections themselves, many after 60 s;
/// the pool should close them earlier.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request that cannot be retried reuses only a connection that has been idle for less than this.
/// No server closes an idle connection so soon, so the request cannot race with the close.
const RACE_FREE_IDLE_DEFAULT: Duration = Duration::from_millis(100);
/// If the endpoint announces its idle timeout, half of that timeout is used instead of
/// `RACE_FREE_IDLE_DEFAULT`, but no more than this.
const RACE_FREE_IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum idle time of a connection that a client has authenticated. Normally the client
/// disconnects or the endpoint closes it before then.
const AUTH_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Connection-based authentication (NTLM, Negotiate) of a client at an endpoint. Only this client's
/// requests use the connection, which is closed when this value is dropped.
#[derive(Debug)]
pub(in crate::builtin) struct AuthenticatedConnectionGuard {
    pub(in crate::builtin) upstream: Arc<Upstream>,
    pub(in crate::builtin) number: u64,
}

impl Drop for AuthenticatedConnectionGuard {
    fn drop(&mut self) {
        let number = Some(self.number);
        self.upstream
            .h1_pool
            .close_matching(|link| link.auth_id == number);
    }
}

/// Idle timeout in seconds from an endpoint's Keep-Alive header, if it sent one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) struct KeepAliveTimeout(pub(in crate::builtin) Option<u64>);

#[derive(Debug)]
struct IdleConnection {
    stream: ProxyStream,
    /// Time until which the connection may get a request.
    expires_at: Instant,
    /// Time until which the connection may get a request that cannot be retried.
    safe_until: Instant,
    /// Time at which to switch to infrequent keep-alive probes; `None` once that is done.
    relax_keepalive_at: Option<Instant>,
    auth_id: Option<u64>,
}

impl IdleConnection {
    fn new(
        stream: ProxyStream,
        auth_id: Option<u64>,
        KeepAliveTimeout(secs): KeepAliveTimeout,
        now: Instant,
    ) -> Self {
        // Cap the announced timeout, which may be any number, at the longest time that a connection
        // is ever kept.
        let kept = secs.map(|secs| Duration::from_secs(secs).min(AUTH_IDLE_TIMEOUT));
        // Expire the connection before the endpoint's keep-alive timeout, since a request takes a
        // while to reach the endpoint.
        let idle_limit = match auth_id {
            None => kept.map_or(POOL_IDLE_TIMEOUT, |kept| {
                (kept * 4 / 5).min(POOL_IDLE_TIMEOUT)
            }),
            Some(_) => AUTH_IDLE_TIMEOUT,
        };
        let safe_idle_limit = kept.map_or(RACE_FREE_IDLE_DEFAULT, |kept| {
            (kept / 2).min(RACE_FREE_IDLE_TIME_MAX)
        });
        Self {
            stream,
            expires_at: now + idle_limit,
            safe_until: now + safe_idle_limit,
            // Keep the frequent keep-alive probes on a connection that a client has authenticated,
            // so that a dead peer is noticed. That matters because such a connection gets requests
            // that cannot be retried, no matter how long it has been idle.
            relax_keepalive_at: Some(now + auth_id.map_or(KEEPALIVE_RESET_DELAY, |_| idle_limit)),
            auth_id,
        }
    }
}

/// Idle connections of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct H1Pool {
    idle_connections: Mutex<Vec<IdleConnection>>,
}

impl H1Pool {
    /// Takes the most recently used open connection that is authenticated as `login`, or an
    /// unauthenticated one if `login` is `None`. If `skip_near_expiry` is set, returns `None`
    /// rather than a connection that the endpoint may be about to close. If the connection was
    /// switched to infrequent keep-alive probes while idle, restores its socket options with
    /// `user_timeout`.
    pub(in crate::builtin) fn take(
        &self,
        now: Instant,
        skip_near_expiry: bool,
        auth_id: Option<u64>,
        user_timeout: Duration,
    ) -> Option<ProxyStream> {
        loop {
            let mut links = lock(&self.idle_connections);
            let at = links.iter().rposition(|link| link.auth_id == auth_id)?;
            if skip_near_expiry && links[at].safe_until < now {
                return None;
            }
            let link = links.remove(at);
            drop(links);
            if now <= link.expires_at && link.stream.is_reusable() {
                if link.relax_keepalive_at.is_none() {
                    link.stream.set_options(SocketUse::Urgent(user_timeout));
                }
                return Some(link.stream);
            }
        }
    }

    /// Returns a connection to the pool after its response. Closes it instead if the pool is full
    /// or the endpoint has left the routes.
    pub(in crate::builtin) fn put(
        &self,
        stream: ProxyStream,
        auth_id: Option<u64>,
        keep_alive: KeepAliveTimeout,
        now: Instant,
        upstream: &Upstream,
    ) {
        let mut links = lock(&self.idle_connections);
        if links.len() < IDLE_CONNECTIONS_MAX {
            links.push(IdleConnection::new(stream, auth_id, keep_alive, now));
        }
        drop(links);
        // Check again after adding the connection, since the endpoint may have left the routes in
        // the meantime.
        if upstream.is_removed_from_routes() {
            self.close_all();
        }
    }

    /// Closes all idle connections, except those that a client has authenticated, since that client
    /// would have to log in again.
    pub(in crate::builtin) fn close_unauthenticated_connections(&self) {
        self.close_matching(|link| link.auth_id.is_none());
    }

    /// Closes all connections.
    pub(in crate::builtin) fn close_all(&self) {
        self.close_matching(|_| true);
    }

    fn close_matching(&self, should_close: impl FnMut(&mut IdleConnection) -> bool) {
        let over: Vec<_> = lock(&self.idle_connections)
            .extract_if(.., should_close)
            .collect();
        drop(over);
    }

    /// Closes the connections that have expired or that the endpoint has closed. Switches the
    /// others to infrequent keep-alive probes once they have been idle for long enough.
    pub(in crate::builtin) fn close_expired_connections(&self, now: Instant) {
        self.close_matching(|link| now > link.expires_at || !link.stream.is_reusable());
        for link in lock(&self.idle_connections).iter_mut() {
            if link
                .relax_keepalive_at
                .take_if(|from| *from <= now)
                .is_some()
            {
                link.stream.set_options(SocketUse::Passive);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    const UNHEARD_MAX: Duration = Duration::from_secs(8);

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connection_sends_rare_probes_until_its_next_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stream = ProxyStream::Tcp(tokio::net::TcpStream::connect(address).await.unwrap());
        stream.set_options(SocketUse::Urgent(UNHEARD_MAX));
        let socket = socket2::SockRef::from(stream.tcp()).try_clone().unwrap();
        let probe_secs = || socket.tcp_keepalive_time().unwrap().as_secs();
        let (links, now) = (H1Pool::default(), Instant::now());
        let upstream = Upstream::new(address.into(), Arc::default());
        links.put(stream, None, KeepAliveTimeout(None), now, &upstream);
        links.close_expired_connections(now);
        assert_eq!(probe_secs(), 5);
        let later = now + KEEPALIVE_RESET_DELAY;
        links.close_expired_connections(later);
        assert_eq!(probe_secs(), 60);
        assert!(links.take(later, false, None, UNHEARD_MAX).is_some());
        assert_eq!(probe_secs(), 5);
    }

    #[tokio::test]
    async fn idle_time_follows_the_keep_alive_of_the_endpoint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (keep_alive_secs, safe_idle_limit, idle_limit) in [
            (None, 100, 30_000),
            (Some(1), 500, 800),
            (Some(5), 1_000, 4_000),
            (Some(600), 1_000, 30_000),
            (Some(u64::MAX / 2), 1_000, 30_000),
            (Some(u64::MAX), 1_000, 30_000),
            (Some(0), 0, 0),
        ] {
            let upstream = Upstream::new(address.into(), Arc::default());
            for (skip_near_expiry, longest) in [(true, safe_idle_limit), (false, idle_limit)] {
                for (waited, is_taken) in [(longest, true), (longest + 1, false)] {
                    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
                    let link = ProxyStream::Tcp(stream);
                    let _endpoint = listener.accept().await.unwrap();
                    let (links, now) = (H1Pool::default(), Instant::now());
                    links.put(
                        link,
                        None,
                        KeepAliveTimeout(keep_alive_secs),
                        now,
                        &upstream,
                    );
                    let later = now + Duration::from_millis(waited);
                    let taken = links
                        .take(later, skip_near_expiry, None, UNHEARD_MAX)
                        .is_some();
                    assert_eq!(
                        taken, is_taken,
                        "{keep_alive_secs:?} {skip_near_expiry} {waited}"
                    );
                }
            }
        }
    }
}
