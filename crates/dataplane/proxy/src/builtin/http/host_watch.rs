//! Watches the host of an endpoint while a request waits for its response: reads the
//! [acknowledgements](crate::builtin::host_path::acks) on its connection, and has the kernel send
//! probes.

use std::{
    sync::{Mutex, Weak},
    time::Instant,
};

use tokio::net::TcpStream;

use super::attempt::{Attempt, AttemptError};
use crate::{
    builtin::{
        attempts::Failure,
        host_path::acks::{SUSPECTED_AFTER, Silence, Verdict},
        link::{BorrowedProxyStream, ProxyStream},
        socket_options::{TCP_KEEPALIVE_FASTEST, TCP_KEEPALIVE_SHORT, set_keepalive},
    },
    lock,
    lost_host_signs::TcpAckState,
};

/// The connection that carries a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum WatchedConnection<'a> {
    /// An HTTP/1.1 connection.
    Own(BorrowedProxyStream<'a>),
    /// An HTTP/2 connection, which carries other requests too.
    Shared(&'a Weak<Mutex<ProxyStream>>),
}

impl WatchedConnection<'_> {
    fn with_socket<T>(self, action: impl FnOnce(&TcpStream) -> T) -> Option<T> {
        match self {
            Self::Own(stream) => Some(action(stream.tcp())),
            Self::Shared(stream) => (stream.upgrade()).map(|stream| action(lock(&stream).tcp())),
        }
    }
}

/// Watches the host for one attempt. Most responses arrive before the first check is due.
#[derive(Debug)]
pub(super) struct HostWatch<'a> {
    connection: WatchedConnection<'a>,
    silence: Silence,
    /// When to call [`Self::check`]; `None` if there is nothing left to find out.
    pub(super) due: Option<Instant>,
    is_probing: bool,
}

impl<'a> HostWatch<'a> {
    pub(super) fn new(connection: WatchedConnection<'a>, sent: Instant) -> Self {
        Self {
            connection,
            silence: Silence::since(sent),
            due: Some(sent + SUSPECTED_AFTER),
            is_probing: false,
        }
    }

    /// Reads the state of the connection, and acts on it.
    ///
    /// # Errors
    /// When the host is lost, and the request should be repeated.
    #[cold]
    pub(super) fn check(&mut self, attempt: &Attempt<'_>) -> Result<(), AttemptError> {
        // The clock of the timer, by which the next check must lie in the future.
        let now = tokio::time::Instant::now().into_std();
        let upstream = attempt.upstream();
        // A request that has arrived, and has nowhere else to go, is better left where it is.
        let may_move = attempt.is_repeatable
            && (attempt.selected.has_alternative() || upstream.is_removed_from_routes());
        // Other connections do not vouch for a request that has not arrived: a firewall may have
        // forgotten its connection.
        if self.silence.is_acknowledged {
            self.silence.hear(match may_move {
                true => upstream.path.last_heard(),
                false => now,
            });
        }
        let before = self.silence.verdict;
        if self.silence.is_worth_reading(now) {
            match self.connection.with_socket(TcpAckState::read).flatten() {
                Some(acks) => {
                    upstream.path.hear(self.silence.observe(acks, now));
                    if may_move && self.silence.is_acknowledged {
                        self.probe();
                    }
                }
                // The connection is left to the kernel's timeouts.
                None => self.silence.hear(now),
            }
        }
        match self.silence.verdict {
            Verdict::Lost if attempt.is_repeatable => {
                // After a graceful close, the kernel would still try to deliver the request.
                if let WatchedConnection::Own(stream) = self.connection {
                    stream.reset_on_close();
                }
                return Err(Failure::HostLost.into());
            }
            Verdict::Suspected if before == Verdict::Alive => attempt.avoid_host(now),
            _ => {}
        }
        let is_in_doubt = !self.silence.is_acknowledged && self.silence.verdict == Verdict::Alive;
        self.due = (attempt.is_repeatable || is_in_doubt).then(|| self.silence.next_check(now));
        Ok(())
    }

    /// Has the kernel probe an idle connection every second. Linux also sends a probe at once if
    /// the connection has been silent for that long, which allows several probes a second.
    fn probe(&mut self) {
        self.is_probing = true;
        (self.connection).with_socket(|socket| set_keepalive(socket, &TCP_KEEPALIVE_FASTEST));
    }
}

impl Drop for HostWatch<'_> {
    fn drop(&mut self) {
        if self.is_probing {
            (self.connection).with_socket(|socket| set_keepalive(socket, &TCP_KEEPALIVE_SHORT));
        }
    }
}
