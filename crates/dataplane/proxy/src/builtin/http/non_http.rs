//! Handles non-HTTP traffic on a port in http mode, such as that of a database whose container
//! lacks the `ProxyMode` label. These connections are relayed as in tcp mode.
//!
//! If the client speaks first, its first token shows whether it uses HTTP. If the client stays
//! silent, the protocol may be one where the server speaks first, as in MySQL and SMTP. The proxy
//! then connects to an endpoint and waits for either side to send data.

use std::sync::atomic::Ordering::Relaxed;

use tokio::{net::TcpStream, time::timeout};

use crate::builtin::{
    balance::SelectedEndpoint,
    link::{BorrowedProxyStream, ProxyStream},
    metrics::call_meter::CallMeter,
    proxy_state::ProxyState,
    served_port::ServedPort,
    tcp::{
        connection::{self, ConnectedClient},
        copy::byte_counters_for_both_directions,
        relayed_call::RelayedCall,
    },
};

/// First bytes of an HTTP response. Some HTTP servers send one to a client that stays silent for
/// long.
const HTTP_RESPONSE_PREFIX: [u8; 5] = *b"HTTP/";

/// Returns whether a client's first bytes cannot be an HTTP request. A request starts with a method
/// followed by a space. If other whitespace follows the method, the decision is left to the HTTP
/// parser, since some servers accept that.
pub(super) fn is_non_http(bytes: &[u8]) -> bool {
    let Some(end) = bytes.iter().position(|byte| !byte.is_ascii_graphic()) else {
        return false;
    };
    match bytes[end..] {
        // Empty lines before a request are allowed.
        [b'\r' | b'\n', ..] if end == 0 => false,
        [b'\n', ..] | [b'\r', b'\n', ..] => true,
        [b' ' | b'\t' | b'\x0b' | b'\x0c' | b'\r', ..] => false,
        _ => true,
    }
}

/// Handles a client that has sent nothing yet. Connects to an endpoint, and relays the connection
/// if the endpoint speaks first. Otherwise returns the client's stream to the caller, or `None` if
/// both sides stay silent until the timeout.
pub(super) async fn relay_if_server_first(
    client: TcpStream,
    caller: ConnectedClient,
    port: &ServedPort,
    meter: &CallMeter,
    shared: &ProxyState,
) -> Option<TcpStream> {
    let first = async {
        tokio::select! {
            biased;
            _ = client.readable() => None,
            () = shared.closing.cancelled() => None,
            banner = read_server_banner(caller, port, shared) => banner,
        }
    };
    let banner = timeout(shared.limits.client_timeout, first).await.ok()?;
    let Some((endpoint, selected, beginning)) = banner else {
        return Some(client);
    };
    let call = RelayedCall::start(&selected, port, meter, shared);
    call.record_answer();
    if !port.protocol.speaks_first.swap(true, Relaxed) {
        shared.status_changed.notify_one();
    }
    byte_counters_for_both_directions(&port.counts, selected.upstream())
        .1
        .add(beginning.len());
    // Ignore a write error: the relay below hits the same error and handles it.
    let _ = BorrowedProxyStream::Tcp(&client).write(&beginning).await;
    connection::relay(client, endpoint, &call, shared).await;
    None
}

/// Connects to an endpoint, and waits for it to speak first. Returns `None` if the connection fails
/// or the endpoint sends HTTP.
async fn read_server_banner(
    caller: ConnectedClient,
    port: &ServedPort,
    shared: &ProxyState,
) -> Option<(ProxyStream, SelectedEndpoint, Vec<u8>)> {
    let (endpoint, selected) = connection::connect_to_any_endpoint(caller, port, shared)
        .await
        .ok()?;
    let mut beginning = [0; HTTP_RESPONSE_PREFIX.len()];
    let count = endpoint.socket().read(&mut beginning).await.ok()?;
    (count > 0 && beginning != HTTP_RESPONSE_PREFIX)
        .then(|| (endpoint, selected, beginning[..count].to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_of_other_protocols_are_recognised() {
        for (bytes, expected) in [
            (&b"GET / HTTP/1.1\r\n"[..], false),
            (b"GE", false),
            (b"\r\nGET / HTTP/1.1\r\n", false),
            (b"GET\t/ HTTP/1.1\r\n", false),
            (b"GET\r/ HTTP/1.1\r\n", false),
            (b"PRI * HTTP/2.0\r\n", false),
            // TLS, PostgreSQL, AMQP, MongoDB, and Redis.
            (b"\x16\x03\x01\x02", true),
            (b"\0\0\0\x08\x04\xd2\x16\x2f", true),
            (b"AMQP\0\0\x09\x01", true),
            (b"\x3a\0\0\0", true),
            (b"*1\r\n$4\r\nPING\r\n", true),
        ] {
            assert_eq!(is_non_http(bytes), expected, "{:?}", bytes.escape_ascii());
        }
    }
}
