//! HTTP and WebSocket mode: balances requests, not connections. Serves HTTP/1.1 and HTTP/2 without
//! TLS, distinguished by their first bytes.
//!
//! Requests received over HTTP/1.1 go to endpoints over HTTP/1.1 (module [`h1`]). Requests received
//! over HTTP/2 go to an endpoint in the version that it supports (module [`h2`]). The request logic
//! that both share is in [`exchange`].
//!
//! Connections of other protocols are relayed as in tcp mode ([`non_http`]).
//!
//! Informational responses (100, 103) are relayed. Clients share HTTP/1.1 connections to instances,
//! but not HTTP/2 connections. After NTLM or Negotiate authentication, a connection to an instance
//! serves only that client. For an HTTP/2 client, such authentication lasts for one request, so
//! only Kerberos works.
//!
//! Any request with up to 64 KiB of body is retried if the instance reports by HTTP/2 that it has
//! not processed it. If an instance responds before it has read the request, the [`upload`]
//! continues.
//!
//! A truncated response never looks complete to the client.

pub(super) mod attempt;
mod counted_stream;
mod date;
mod deadline_timer;
pub(super) mod error_responses;
mod exchange;
pub(super) mod h1;
pub(crate) mod h2;
mod h2_header_rewrite;
pub(crate) mod head_error;
mod header_fields;
mod host_watch;
mod non_http;
mod stall_watch;
mod upload;

use std::{future::pending, net::Shutdown, pin::Pin, sync::Arc, time::Duration};

use socket2::SockRef;
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};

use self::h1::ClientConnectionOutcome;
use super::{
    metrics::call_meter::CallMeter,
    proxy_state::ProxyState,
    served_port::ServedPort,
    tcp::connection::{self, ConnectedClient},
};

/// Maximum length of a message head, in bytes. Real services send heads of up to about 64 KiB,
/// mostly cookies and security policies.
pub const MESSAGE_HEAD_BYTES_MAX: usize = 256 * 1024;
/// Lingering close: how long to keep reading after the final response, so that a reset does not
/// discard it while the client is still sending. `LINGER_IDLE_TIMEOUT` limits the time without new
/// data, `LINGER_TOTAL_TIMEOUT` the total time.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
pub const LINGER_TOTAL_TIMEOUT: Duration = Duration::from_secs(8);
/// First bytes that an HTTP/2 client sends (RFC 9113, 3.4). No HTTP/1.1 method starts with them.
const HTTP2_PREFACE_PREFIX: &[u8] = b"PRI";

/// Serves an HTTP client until either side closes the connection, or the proxy force-closes all
/// connections.
pub(super) async fn serve(
    client: TcpStream,
    caller: ConnectedClient,
    port: Arc<ServedPort>,
    meter: &Arc<CallMeter>,
    shared: Arc<ProxyState>,
) {
    // This future never completes. Its only purpose is to wake the task when `closing` is set, so
    // that the code that waits for a request checks that flag.
    let closing = async {
        shared.closing.cancelled().await;
        pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = shared.force_close.cancelled() => {}
        () = closing => {}
        () = serve_connection(client, caller, &port, meter, &shared) => {}
    }
}

async fn serve_connection(
    mut client: TcpStream,
    caller: ConnectedClient,
    port: &Arc<ServedPort>,
    meter: &Arc<CallMeter>,
    shared: &Arc<ProxyState>,
) {
    let mut is_new = true;
    loop {
        match h1::serve_connection(&mut client, caller, port, meter, shared, is_new).await {
            ClientConnectionOutcome::Silent => {
                if let Some(returned) = box_cold_future(non_http::relay_if_server_first(
                    client, caller, port, meter, shared,
                ))
                .await
                {
                    client = returned;
                    is_new = false;
                    continue;
                }
            }
            ClientConnectionOutcome::Closed => {}
            ClientConnectionOutcome::Linger => box_cold_future(lingering_close(client)).await,
            ClientConnectionOutcome::Reset => connection::close_with_reset(client),
            ClientConnectionOutcome::NonHttp(early) => {
                box_cold_future(connection::serve_tcp(
                    client, caller, &early, port, meter, shared,
                ))
                .await;
            }
            ClientConnectionOutcome::Http2(early) => {
                box_cold_future(h2::serve(client, early, caller, port, meter, shared)).await;
            }
        }
        return;
    }
}

/// Boxes a future on a rare path, so that it does not enlarge the future of every connection.
fn box_cold_future<'a, T>(
    future: impl Future<Output = T> + Send + 'a,
) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(future)
}

/// Closes the write half and reads the remaining input for a while: an immediate close would send a
/// reset, which can discard data that the client has not read yet.
async fn lingering_close(mut client: TcpStream) {
    if SockRef::from(&client).shutdown(Shutdown::Write).is_err() {
        return;
    }
    let mut rest = vec![0; 16 * 1024];
    let drain = async {
        while let Ok(Ok(1..)) = timeout(LINGER_IDLE_TIMEOUT, client.read(&mut rest)).await {}
    };
    // A client that is still sending after this timeout is cut off.
    let _ = timeout(LINGER_TOTAL_TIMEOUT, drain).await;
}
