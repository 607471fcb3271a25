//! The HTTP server used by xDS, `haproxy-api` and the sample service. The agent's API has a
//! separate server, with limits for untrusted clients.
//!
//! This replaces `axum::serve` and tonic's server, because each of them would compile another copy
//! of hyper's HTTP/1.1 and HTTP/2 code into every calling crate.

use std::{net::SocketAddr, pin::pin};

use axum::{Router, serve::Listener};
use futures_util::future::BoxFuture;
use hyper::{
    Request,
    body::Incoming,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Configuration of the HTTP versions that a server accepts, and of their limits.
pub type HttpVersionsConfig = Builder<TokioExecutor>;

/// The two ends of a client's connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionAddresses {
    /// Address of the client.
    pub peer: SocketAddr,
    /// Local address that accepted the connection.
    pub local: SocketAddr,
}

impl ConnectionAddresses {
    /// Returns the ends of `stream`, unless it is closed already.
    pub fn of(stream: &TcpStream) -> Option<Self> {
        let (peer, local) = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
        Some(Self { peer, local })
    }

    /// Returns `true` if the connection comes from a process of this host. No remote connection can
    /// have the same IP address at both ends.
    pub fn is_from_this_host(self) -> bool {
        let peer = self.peer.ip().to_canonical();
        peer.is_loopback() || peer == self.local.ip().to_canonical()
    }
}

/// Returns a configuration that accepts HTTP/1.1 and HTTP/2, with hyper's default limits.
pub fn http1_and_http2_config() -> HttpVersionsConfig {
    let mut protocols = Builder::new(TokioExecutor::new());
    protocols.http2().timer(TokioTimer::new());
    protocols
}

/// Serves until `shutdown` is cancelled, and then waits for the open requests. Dropping the future
/// closes only the listener. Each request has its [`ConnectionAddresses`] as an extension.
pub fn serve(
    mut listener: TcpListener,
    router: Router,
    protocols: HttpVersionsConfig,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let connections = TaskTracker::new();
        // This `accept` pauses after an error, such as a lack of descriptors, and tries again.
        while let Some((stream, _)) = shutdown
            .run_until_cancelled(Listener::accept(&mut listener))
            .await
        {
            let connection =
                serve_connection(stream, router.clone(), protocols.clone(), shutdown.clone());
            sys::task::spawn_tracked(&connections, connection);
        }
        drop(listener);
        connections.close();
        connections.wait().await;
    })
}

async fn serve_connection(
    stream: TcpStream,
    router: Router,
    protocols: HttpVersionsConfig,
    shutdown: CancellationToken,
) {
    let Some(client) = ConnectionAddresses::of(&stream) else {
        return;
    };
    // This fails only if the connection is already closed.
    let _ = stream.set_nodelay(true);
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(client);
        router.call(request)
    });
    let mut connection = pin!(protocols.serve_connection(TokioIo::new(stream), service));
    // Connection errors are ignored, as they affect only this client.
    if shutdown
        .run_until_cancelled(connection.as_mut())
        .await
        .is_none()
    {
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn shutdown_lets_an_open_request_finish() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let [has_begun, shutdown] = [(); 2].map(|()| CancellationToken::new());
        let begin = has_begun.clone();
        let echo = move |body: axum::body::Body| async move {
            begin.cancel();
            axum::body::to_bytes(body, 4).await.unwrap()
        };
        let router = Router::new().fallback(echo);
        let server = tokio::spawn(serve(
            listener,
            router,
            http1_and_http2_config(),
            shutdown.clone(),
        ));
        let mut client = TcpStream::connect(address).await.unwrap();
        client
            .write_all(b"POST / HTTP/1.1\r\nContent-Length: 4\r\n\r\n")
            .await
            .unwrap();
        has_begun.cancelled().await;

        shutdown.cancel();
        client.write_all(b"late").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("\r\n\r\nlate"), "{response}");
        server.await.unwrap();
    }
}
