//! The endpoint connection of an HTTP/1.1 request, which is either taken from the endpoint's pool
//! or newly opened.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use super::{
    super::{
        attempt::{Attempt, AttemptError},
        box_cold_future,
        upload::UploadProgress,
    },
    buffer::ReadBuffer,
    socket::{self, Reader, Writer},
};
use crate::builtin::{
    balance::Outcome,
    link::ProxyStream,
    socket_options::set_user_timeout,
    upstream::{
        Upstream,
        h1_pool::{AuthenticatedConnectionGuard, KeepAliveTimeout},
    },
};

/// Connection to an endpoint while a request uses it.
#[derive(Debug)]
pub(super) struct H1Connection {
    pub(super) stream: ProxyStream,
    pub(super) read_buffer: ReadBuffer,
    /// Whether the connection was opened for the current request, not taken from the pool.
    pub(super) is_fresh: bool,
    /// ID of the login (NTLM or Negotiate) with which a client has authenticated the connection.
    pub(super) auth_id: Option<u64>,
}

impl H1Connection {
    pub(super) fn from_new_stream(stream: ProxyStream) -> Self {
        Self {
            stream,
            read_buffer: ReadBuffer::default(),
            is_fresh: true,
            auth_id: None,
        }
    }

    /// Takes an idle connection from the pool, or opens a new one. If the client has authenticated
    /// a connection (`login`), that connection is preferred. Among the other pooled connections, a
    /// request that cannot be retried skips those that the endpoint may be about to close.
    ///
    /// # Errors
    /// When connecting to the endpoint fails.
    pub(super) async fn reuse_or_connect(
        attempt: &Attempt<'_>,
        now: Instant,
        auth: Option<&AuthenticatedConnectionGuard>,
    ) -> Result<Self, AttemptError> {
        let own =
            auth.and_then(|auth| Self::take_from_pool(attempt, now, false, Some(auth.number)));
        let skip_near_expiry = !attempt.is_repeatable;
        if let Some(link) =
            own.or_else(|| Self::take_from_pool(attempt, now, skip_near_expiry, None))
        {
            return Ok(link);
        }
        let stream = box_cold_future(attempt.dial()).await?;
        attempt.record(Outcome::Reached);
        Ok(Self::from_new_stream(stream))
    }

    /// Takes an idle connection from the endpoint's pool: see `H1Pool::take`.
    fn take_from_pool(
        attempt: &Attempt<'_>,
        now: Instant,
        skip_near_expiry: bool,
        auth_id: Option<u64>,
    ) -> Option<Self> {
        let pool = &attempt.upstream().h1_pool;
        Some(Self {
            stream: pool.take(
                now,
                skip_near_expiry,
                auth_id,
                attempt.shared.limits.unheard_max,
            )?,
            read_buffer: ReadBuffer::default(),
            is_fresh: false,
            auth_id,
        })
    }

    /// Reserves the connection for the client that is logging in on it with NTLM or Negotiate, so
    /// that no other client's request uses it.
    pub(super) fn reserve_for_client(
        &mut self,
        upstream: &Arc<Upstream>,
    ) -> AuthenticatedConnectionGuard {
        static NEXT_AUTH_ID: AtomicU64 = AtomicU64::new(0);
        let (upstream, number) = (upstream.clone(), NEXT_AUTH_ID.fetch_add(1, Relaxed));
        self.auth_id = Some(number);
        AuthenticatedConnectionGuard { upstream, number }
    }

    pub(super) fn split<'a>(&'a mut self, upstream: &'a Upstream) -> (Reader<'a>, Writer<'a>) {
        let (received, sent) = (&upstream.received_bytes, &upstream.sent_bytes);
        socket::split_with_byte_counters(
            self.stream.socket(),
            &mut self.read_buffer,
            received,
            sent,
        )
    }

    /// Returns the connection to the pool after the response, if it can be reused.
    pub(super) fn pool_if_reusable(
        self,
        keep_alive: Option<KeepAliveTimeout>,
        progress: &UploadProgress,
        now: Instant,
        attempt: &Attempt<'_>,
    ) {
        if progress.has_body && progress.is_complete() {
            set_user_timeout(self.stream.tcp(), Some(attempt.shared.limits.unheard_max));
        }
        let is_reusable = progress.is_complete() && !progress.is_half_closed.load(Relaxed);
        if let Some(keep_alive) = keep_alive.filter(|_| is_reusable) {
            self.return_to_pool(keep_alive, now, attempt.upstream());
        }
    }

    /// Adds the connection to the pool of `upstream`, unless it has unread data.
    pub(super) fn return_to_pool(
        self,
        keep_alive: KeepAliveTimeout,
        now: Instant,
        upstream: &Upstream,
    ) {
        // Unsolicited data from an endpoint must not become the response to the next request.
        if !self.read_buffer.is_empty() {
            return;
        }
        let pool = &upstream.h1_pool;
        pool.put(self.stream, self.auth_id, keep_alive, now, upstream);
    }
}
