//! The HTTP/1.1 connection pool: idle connections to endpoints, stored as sockets alone.
//!
//! A connection serves one request at a time, so all clients share the pool. HTTP/2 connections carry many requests
//! at a time and belong to one client; their pool is `h2::pool`.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    super::{
        boxed_cold,
        retry::{Attempt, AttemptError},
        upload::Progress,
    },
    buffer::ReadBuffer,
    socket::{self, Reader, Writer},
};
use crate::builtin::{connection, link::Link, lock, upstream::Upstream};

/// Maximum number of idle connections to one endpoint.
const IDLE_MAX: usize = 1024;
/// Maximum idle time of a connection. Endpoints close idle connections themselves, many after 60 s; the pool should
/// close them earlier.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Maximum idle time of a connection for a request that cannot be repeated and so must not meet the end of its
/// connection. No server closes a connection so soon.
const SAFE_IDLE_TIME: Duration = Duration::from_millis(100);
/// The same if the endpoint announces its idle timeout: half of that, and at most this.
const SAFE_IDLE_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum idle time of a connection that a client has authenticated. It ends with its client, or when the endpoint
/// closes it: both are earlier.
const LOGIN_TIME_MAX: Duration = Duration::from_secs(3600);

/// Connection to an endpoint while a request uses it.
#[derive(Debug)]
pub(super) struct H1Connection {
    pub(super) stream: Link,
    pub(super) read_buffer: ReadBuffer,
    /// Whether it was opened for the current request.
    pub(super) is_fresh: bool,
    /// Login by which a client has authenticated the connection.
    pub(super) login: Option<u64>,
}

/// Login of a client at an endpoint that authenticates connections and not requests. Only this client's requests use
/// the connection, which is closed when this is dropped.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) upstream: Arc<Upstream>,
    number: u64,
}

impl Drop for Login {
    fn drop(&mut self) {
        let number = Some(self.number);
        self.upstream.h1_pool.close(|link| link.login == number);
    }
}

/// Idle timeout of an endpoint in seconds, if it announces one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeepAlive(pub(super) Option<u64>);

#[derive(Debug)]
struct IdleConnection {
    stream: Link,
    /// Time until which the connection may get a request.
    until: Instant,
    /// The same for a request that cannot be repeated.
    safe_until: Instant,
    /// Time at which its keep-alive probes become rare; `None` after that.
    rests_from: Option<Instant>,
    login: Option<u64>,
}

impl IdleConnection {
    fn new(link: H1Connection, KeepAlive(secs): KeepAlive, now: Instant) -> Self {
        // The endpoint may announce any number, and no connection is kept for longer.
        let kept = secs.map(|secs| Duration::from_secs(secs).min(LOGIN_TIME_MAX));
        // A request takes a while to reach the endpoint.
        let most = match link.login {
            None => kept.map_or(IDLE_TIME_MAX, |kept| (kept * 4 / 5).min(IDLE_TIME_MAX)),
            Some(_) => LOGIN_TIME_MAX,
        };
        let sure = kept.map_or(SAFE_IDLE_TIME, |kept| (kept / 2).min(SAFE_IDLE_TIME_MAX));
        Self {
            stream: link.stream,
            until: now + most,
            safe_until: now + sure,
            // A login gets requests that cannot be repeated at any age, so its probes have to find a dead connection.
            rests_from: Some(now + link.login.map_or(connection::REST_DELAY, |_| most)),
            login: link.login,
        }
    }
}

/// Idle connections of one endpoint.
#[derive(Debug, Default)]
pub(in crate::builtin) struct H1Pool {
    links: Mutex<Vec<IdleConnection>>,
}

impl H1Connection {
    pub(super) fn fresh(stream: Link) -> Self {
        Self {
            stream,
            read_buffer: ReadBuffer::default(),
            is_fresh: true,
            login: None,
        }
    }

    /// Takes an idle connection for a request that is sent `now`, or opens a new one. The client's own connection,
    /// from its `login`, is preferred. A request that cannot be repeated must not be sent on another one that is about
    /// to close.
    ///
    /// # Errors
    /// When the endpoint cannot be connected to.
    pub(super) async fn open(
        attempt: &Attempt<'_>,
        now: Instant,
        login: Option<&Login>,
    ) -> Result<Self, AttemptError> {
        let waiting = &attempt.upstream().h1_pool;
        let surely = !attempt.is_repeatable;
        let take =
            |surely, login| waiting.take(now, surely, login, attempt.shared.limits.unheard_max);
        let own = login.and_then(|login| take(false, Some(login.number)));
        if let Some(link) = own.or_else(|| take(surely, None)) {
            return Ok(link);
        }
        let stream = boxed_cold(attempt.dial()).await;
        stream.map(Self::fresh).map_err(|_| AttemptError::Unsent)
    }

    /// Reserves the connection for the client that authenticates it.
    pub(super) fn log_in(&mut self, upstream: &Arc<Upstream>) -> Login {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let (upstream, number) = (upstream.clone(), COUNT.fetch_add(1, Relaxed));
        self.login = Some(number);
        Login { upstream, number }
    }

    pub(super) fn split<'a>(&'a mut self, upstream: &'a Upstream) -> (Reader<'a>, Writer<'a>) {
        let (received, sent) = (&upstream.received_bytes, &upstream.sent_bytes);
        socket::split(self.stream.socket(), &mut self.read_buffer, received, sent)
    }

    /// Returns the connection to the pool after the response, if it can be reused.
    pub(super) fn finish(
        self,
        keep_alive: Option<KeepAlive>,
        progress: &Progress,
        now: Instant,
        attempt: &Attempt<'_>,
    ) {
        if progress.has_body && progress.is_whole() {
            connection::set_user_timeout(
                self.stream.tcp(),
                Some(attempt.shared.limits.unheard_max),
            );
        }
        let is_reusable = progress.is_whole() && !progress.is_half_closed.load(Relaxed);
        if let Some(keep_alive) = keep_alive.filter(|_| is_reusable) {
            let upstream = attempt.upstream();
            upstream.h1_pool.put(self, keep_alive, now, upstream);
        }
    }
}

impl H1Pool {
    /// Takes the most recently used connection of a `login`, or of no client, that is still open. With `surely`,
    /// returns `None` rather than a connection that may be about to close. One that has rested gets the options
    /// for `unheard_max` again.
    pub(super) fn take(
        &self,
        now: Instant,
        surely: bool,
        login: Option<u64>,
        unheard_max: Duration,
    ) -> Option<H1Connection> {
        loop {
            let mut links = lock(&self.links);
            let at = links.iter().rposition(|link| link.login == login)?;
            if surely && links[at].safe_until < now {
                return None;
            }
            let link = links.remove(at);
            drop(links);
            if now <= link.until && link.stream.is_quiet() {
                if link.rests_from.is_none() {
                    link.stream.set_options(Some(unheard_max));
                }
                let mut link = H1Connection::fresh(link.stream);
                link.is_fresh = false;
                link.login = login;
                return Some(link);
            }
        }
    }

    /// Adds a connection after the end of its response.
    pub(super) fn put(
        &self,
        link: H1Connection,
        keep_alive: KeepAlive,
        now: Instant,
        upstream: &Upstream,
    ) {
        // Unsolicited data from an endpoint must not become the response to the next request.
        if !link.read_buffer.is_empty() {
            return;
        }
        let mut links = lock(&self.links);
        if links.len() < IDLE_MAX {
            links.push(IdleConnection::new(link, keep_alive, now));
        }
        drop(links);
        // The endpoint may have been retired concurrently.
        if upstream.is_retired() {
            self.clear_all();
        }
    }

    /// Closes all connections, except those that a client has authenticated: it would have to log in again.
    pub(in crate::builtin) fn clear(&self) {
        self.close(|link| link.login.is_none());
    }

    /// Closes all connections.
    pub(in crate::builtin) fn clear_all(&self) {
        self.close(|_| true);
    }

    fn close(&self, is_over: impl FnMut(&mut IdleConnection) -> bool) {
        let over: Vec<_> = lock(&self.links).extract_if(.., is_over).collect();
        drop(over);
    }

    /// Closes connections that the endpoint has closed and those that have expired, and lets the others rest.
    pub(in crate::builtin) fn sweep(&self, now: Instant) {
        self.close(|link| now > link.until || !link.stream.is_quiet());
        for link in lock(&self.links).iter_mut() {
            if link.rests_from.take_if(|from| *from <= now).is_some() {
                link.stream.set_options(None);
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
        let stream = Link::Tcp(tokio::net::TcpStream::connect(address).await.unwrap());
        stream.set_options(Some(UNHEARD_MAX));
        let socket = socket2::SockRef::from(stream.tcp()).try_clone().unwrap();
        let probe_secs = || socket.tcp_keepalive_time().unwrap().as_secs();
        let (links, now) = (H1Pool::default(), Instant::now());
        let upstream = Upstream::new(address.into());
        links.put(H1Connection::fresh(stream), KeepAlive(None), now, &upstream);
        links.sweep(now);
        assert_eq!(probe_secs(), 5);
        let later = now + connection::REST_DELAY;
        links.sweep(later);
        assert_eq!(probe_secs(), 60);
        assert!(links.take(later, false, None, UNHEARD_MAX).is_some());
        assert_eq!(probe_secs(), 5);
    }

    #[tokio::test]
    async fn idle_time_follows_the_keep_alive_of_the_endpoint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        for (keep_alive_secs, sure, most) in [
            (None, 100, 30_000),
            (Some(1), 500, 800),
            (Some(5), 1_000, 4_000),
            (Some(600), 1_000, 30_000),
            (Some(u64::MAX / 2), 1_000, 30_000),
            (Some(u64::MAX), 1_000, 30_000),
            (Some(0), 0, 0),
        ] {
            let upstream = Upstream::new(address.into());
            for (surely, longest) in [(true, sure), (false, most)] {
                for (waited, is_taken) in [(longest, true), (longest + 1, false)] {
                    let stream = tokio::net::TcpStream::connect(address).await.unwrap();
                    let link = H1Connection::fresh(Link::Tcp(stream));
                    let _endpoint = listener.accept().await.unwrap();
                    let (links, now) = (H1Pool::default(), Instant::now());
                    links.put(link, KeepAlive(keep_alive_secs), now, &upstream);
                    let later = now + Duration::from_millis(waited);
                    let taken = links.take(later, surely, None, UNHEARD_MAX).is_some();
                    assert_eq!(taken, is_taken, "{keep_alive_secs:?} {surely} {waited}");
                }
            }
        }
    }
}
