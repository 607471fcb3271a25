//! Life of the socket of a ServicePort, for TCP and UDP.
//!
//! It is open at its number or, where containers and programs of this host may need that, at
//! another one to which packets are redirected.

use std::{
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    time::Duration,
};

use catalog::Protocol;
use routes::{Listen, PortKey};
use tokio_util::sync::CancellationToken;

use super::{
    ListenError, ListenState, Shared,
    listener::{OpenSocket, Port, accept_waiting},
    lock,
    redirects::Redirects,
};
use net::backoff::Backoff;

/// First pause before a retry to open a port; doubles with each failure.
const RETRY_MIN: Duration = Duration::from_millis(100);
/// Maximum pause before a retry to open a port.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// A kind of sockets.
pub(super) trait PortSocket: Sized {
    const PROTOCOL: Protocol;

    fn open(address: SocketAddr) -> io::Result<Self>;

    fn address(&self) -> io::Result<SocketAddr>;

    fn into_open(self: Arc<Self>) -> OpenSocket;

    /// Serves clients until `end`.
    async fn serve(
        self: &Arc<Self>,
        port: &Arc<Port>,
        shared: &Arc<Shared>,
        end: Pin<&mut impl Future<Output = ()>>,
    );
}

/// Open socket of a ServicePort, with the redirection of packets to it.
type Opened<S> = (S, Option<Redirection>);

/// Opens the port, unless it is `inherited` open, and serves it until `stop`. The port is closed on return.
pub(super) async fn serve<S: PortSocket>(
    port: Arc<Port>,
    inherited: Option<S>,
    shared: Arc<Shared>,
    stop: CancellationToken,
) {
    let mut next = inherited.map(|socket| (socket, None));
    loop {
        if next.is_none() {
            let opening = open_with_retry(&port, &shared);
            next = stop.run_until_cancelled(opening).await;
        }
        let Some((socket, redirection)) = next.take() else {
            return;
        };
        let socket = Arc::new(socket);
        *lock(&port.socket) = Some(socket.clone().into_open());
        port.report(None, &shared);
        let moved = async {
            while port.fits(redirection.is_some()) {
                port.moved.notified().await;
            }
        };
        let end = async { stop.run_until_cancelled(moved).await.unwrap_or_default() };
        socket.serve(&port, &shared, pin!(end)).await;
        if !stop.is_cancelled() {
            // The next socket opens first, so that no client is refused.
            next = open(&port, &shared).ok();
        }
        // A successor that has taken the socket accepts the waiting connections. Without one they would be reset.
        if let Some(OpenSocket::Tcp(listener)) = port.take_socket() {
            accept_waiting(&listener, &port, &shared);
        }
    }
}

/// Redirection of a ServicePort, which ends when this value is dropped.
#[derive(Debug)]
struct Redirection {
    redirects: Arc<Mutex<Redirects>>,
    port: PortKey,
}

impl Drop for Redirection {
    fn drop(&mut self) {
        if let Err(error) = lock(&self.redirects).remove(self.port) {
            tracing::debug!(%error, port = self.port.1, "cannot end the redirection of a port");
        }
    }
}

/// Opens a port as its route requires.
fn open<S: PortSocket>(port: &Port, shared: &Shared) -> Result<Opened<S>, ListenError> {
    let address = port.address;
    let failed = |error: io::Error| ListenError::new(address, &error);
    match port.listen() {
        Listen::Direct => Ok((S::open(address).map_err(failed)?, None)),
        Listen::Never => Err(ListenError::used_here(address)),
        Listen::Redirected => {
            let socket = S::open(SocketAddr::new(address.ip(), 0)).map_err(failed)?;
            let to = socket.address().map_err(failed)?.port();
            let port = (S::PROTOCOL, address.port());
            let redirects = shared.redirects.clone();
            let redirected = lock(&redirects).add(port, to);
            redirected.map_err(|error| failed(io::Error::other(error)))?;
            Ok((socket, Some(Redirection { redirects, port })))
        }
    }
}

/// Retries to open a port until that succeeds.
async fn open_with_retry<S: PortSocket>(port: &Port, shared: &Shared) -> Opened<S> {
    let mut retries = Backoff::new(RETRY_MIN, RETRY_MAX);
    loop {
        match open(port, shared) {
            Ok(opened) => return opened,
            Err(error) => port.report(Some(error), shared),
        }
        tokio::select! {
            () = tokio::time::sleep_until(retries.delay()) => {}
            // The route may require another number.
            () = port.moved.notified() => retries.reset(),
        }
    }
}

impl Port {
    /// Publishes whether the port is open, if that has changed.
    fn report(&self, error: Option<ListenError>, shared: &Shared) {
        let state = error.map_or(ListenState::Listening, ListenState::Failed);
        if std::mem::replace(&mut *lock(&self.listen), state.clone()) != state {
            shared.news.notify_one();
        }
    }
}
