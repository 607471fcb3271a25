//! HTTP/2 without TLS from clients, as used by gRPC. The crate `h2` reads and writes frames.
//!
//! - [`client`], [`endpoint`]: the two sides of an exchange; [`body`]: bodies in transit.
//! - [`endpoint_connection`]: connections to endpoints that also support HTTP/2.
//! - [`one_task`]: runs all of these for one client.
//!
//! A stream that is read slowly delays no other stream.
//!
//! The two sides import each other: the client starts an attempt, and the endpoint writes the
//! response to that client without generics.

pub(super) mod body;
pub(crate) mod client;
mod endpoint;
mod endpoint_connection;
pub(in crate::builtin) mod grpc;
mod one_task;

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Waker},
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use h2::{Ping, PingPong, server::Connection};
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};

use self::client::ClientConnection;
use super::{
    MESSAGE_HEAD_BYTES_MAX,
    counted_stream::{ByteCountingStream, TrafficCounterOwner},
    deadline_timer::{DeadlineTimer, sleep_without_deadline},
    h2_header_rewrite,
};
use crate::builtin::{
    link::ProxyStream, metrics::call_meter::CallMeter, proxy_state::ProxyState,
    served_port::ServedPort, tcp::connection::ConnectedClient,
    upstream::h2_pool::H2ClientPoolOwner,
};

/// Maximum number of concurrent requests on one client connection.
pub const STREAMS_PER_CONNECTION_MAX: u32 = 256;
/// Flow-control window of a stream in bytes, while at most [`FULL_WINDOW_STREAMS_MAX`]
/// streams share a connection. It shrinks to `STREAM_WINDOW_BYTES_MIN` at
/// [`STREAMS_PER_CONNECTION_MAX`] streams.
pub const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const STREAM_WINDOW_BYTES_MIN: u32 = 64 << 10;
/// Maximum number of streams on a connection that get the full window. With more, all windows
/// shrink.
const FULL_WINDOW_STREAMS_MAX: usize = 16;
/// Flow-control window of a connection, in bytes. It is large enough that stalled streams cannot
/// block the others. If [`STREAMS_PER_CONNECTION_MAX`] streams are opened one after the other,
/// their initial windows add up to 48 MiB, so slow receivers can hold no more than that.
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Maximum memory overhead, in bytes, that one connection may spend on buffering small DATA frames
/// until the proxy merges them.
const FRAME_OVERHEAD_BYTES_MAX: usize = 128 << 20;
/// Maximum number of reset streams per connection that the crate `h2` remembers, so that it can
/// ignore their late frames. A frame for a forgotten stream counts as a peer error, and 1,024 such
/// errors over a connection's lifetime close it. The limit is high because a client may repeatedly
/// cancel all of its requests at once.
///
/// It also limits the requests that are reset before the proxy has taken them, as when deadlines
/// pass while it gets no CPU. One more is a flood, and closes the connection.
pub const RESET_STREAMS_MAX: usize = 4 * STREAMS_PER_CONNECTION_MAX as usize;

/// Flow-control window of each stream on one connection, in bytes.
#[derive(Debug)]
struct StreamFlowControlWindow(u32);

impl StreamFlowControlWindow {
    /// Adapts the window to the number of streams, and calls `announce` to send the new size to the
    /// peer. `announce` fails until the peer has confirmed the previous change. The next call of
    /// this function then tries again.
    fn adapt_to_stream_count(
        &mut self,
        streams: usize,
        announce: impl FnOnce(u32) -> Result<(), h2::Error>,
    ) {
        let wanted = window_bytes_per_stream(streams);
        // Shrink the window at once, but grow it only when it can quadruple. Otherwise a stream
        // count near a threshold would change the window with every request.
        let differs = wanted < self.0 || wanted / 4 >= self.0;
        if differs && announce(wanted).is_ok() {
            self.0 = wanted;
        }
    }
}

/// Returns the flow-control window of each stream, in bytes, while `streams` streams share a
/// connection.
fn window_bytes_per_stream(streams: usize) -> u32 {
    let share = streams
        .div_ceil(FULL_WINDOW_STREAMS_MAX)
        .max(1)
        .next_power_of_two();
    let share = u32::try_from(share).unwrap_or(u32::MAX);
    (STREAM_WINDOW_BYTES / share).max(STREAM_WINDOW_BYTES_MIN)
}

/// Serves an HTTP/2 client until either side ends the connection. `already_read` holds the first
/// bytes that the client sent.
pub(super) async fn serve(
    client: TcpStream,
    already_read: Bytes,
    caller: ConnectedClient,
    port: &Arc<ServedPort>,
    meter: &CallMeter,
    shared: &ProxyState,
) {
    let stream = Arc::new(ProxyStream::Tcp(client).into());
    let mut io = ByteCountingStream::new(stream, TrafficCounterOwner::Client(port.clone()));
    io.prefetched = already_read;
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_header_list_size(MESSAGE_HEAD_BYTES_MAX as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(FRAME_OVERHEAD_BYTES_MAX)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        .handshake::<_, Bytes>(io);
    // Boxed, so that an idle client does not hold the memory of its handshake.
    let Ok(Ok(connection)) = Box::pin(timeout(shared.limits.client_timeout, handshake)).await
    else {
        return;
    };
    let client = ClientConnection {
        port,
        meter,
        shared,
        caller,
        forwarded_for: h2_header_rewrite::address_header_value(
            shared.forwarded_client_address(caller.address.ip(), port),
        ),
        connection_owner: H2ClientPoolOwner::default(),
        late_uploads: AtomicU64::new(0),
    };
    let serving = pin!(serve_streams(Box::new(connection), &client));
    one_task::run(serving, || client.connection_owner.take_new_leases()).await;
}

async fn serve_streams(
    mut connection: Box<Connection<ByteCountingStream, Bytes>>,
    client: &ClientConnection<'_>,
) {
    let ClientConnection {
        port,
        shared,
        caller,
        ..
    } = *client;
    let mut streams = FuturesUnordered::new();
    let mut retiring = pin!(shared.retiring.cancelled());
    let mut is_retiring = false;
    let mut pings = None;
    let mut window = StreamFlowControlWindow(STREAM_WINDOW_BYTES);
    let unset = pin!(sleep_without_deadline());
    let mut timer = DeadlineTimer(unset);
    loop {
        window.adapt_to_stream_count(streams.len(), |bytes| {
            connection.set_initial_window_size(bytes)
        });
        let is_idle = streams.is_empty() && !is_retiring;
        let idle_until =
            is_idle.then(|| Instant::now().into_std() + shared.limits.idle_timeout_when_full());
        let should_retire = tokio::select! {
            // The streams come first, so that one write carries all of their frames.
            biased;
            Some(had_late_upload) = streams.next() => {
                if had_late_upload {
                    pings = pings.or_else(|| connection.ping_pong());
                    pings.iter_mut().for_each(ping_client);
                }
                false
            }
            accepted = connection.accept() => match accepted {
                Some(Ok((request, respond))) => {
                    streams.push(client.handle_request(request, respond));
                    shared.should_close_after_response(port)
                }
                Some(Err(error)) => {
                    tracing::debug!(port = port.address.port(), client = %caller.address, %error,
                        "a client's HTTP/2 connection broke");
                    break;
                }
                None => break,
            },
            // Ask the client to reconnect when a new proxy takes over. A client that sends all
            // requests on one connection would otherwise never move.
            () = &mut retiring, if !is_retiring => true,
            // Close an idle connection if other clients are waiting for capacity.
            () = poll_fn(|cx| timer.poll(cx, idle_until)) => shared.has_waiting_clients(),
        };
        if should_retire && !std::mem::replace(&mut is_retiring, true) {
            connection.graceful_shutdown();
        }
    }
    // Dropping the connection ends its streams, but wait for the uploads that continue after their
    // response. Their client may disconnect right after sending its last byte, while up to a whole
    // flow-control window of the body has not reached the endpoint yet.
    drop(connection);
    while client.late_uploads.load(Relaxed) > 0 {
        if streams.next().await.is_none() {
            break;
        }
    }
}

/// Sends a PING to the client after an upload that has continued past the end of its response.
/// Without the PING, curl 7 would not notice that its own last frame has closed the stream, since
/// it checks only when it receives a frame.
fn ping_client(pings: &mut PingPong) {
    // Consume the reply to the previous ping: `h2` sends no new ping while one is outstanding.
    let _ = pings.poll_pong(&mut Context::from_waker(Waker::noop()));
    let _ = pings.send_ping(Ping::opaque());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_streams_never_fill_the_window_of_their_connection() {
        let mut window = StreamFlowControlWindow(STREAM_WINDOW_BYTES);
        let mut follow = |streams| {
            window.adapt_to_stream_count(streams, |_| Ok(()));
            window.0
        };
        let total: u32 = (1..=STREAMS_PER_CONNECTION_MAX as usize)
            .map(&mut follow)
            .sum();
        assert!(total <= CONNECTION_WINDOW_BYTES / 4 * 3, "{total}");
        let later = [100, 64, 17, 16, 17].map(follow);
        let [least, quarter] = [STREAM_WINDOW_BYTES_MIN, STREAM_WINDOW_BYTES / 4];
        assert_eq!(later, [least, quarter, quarter, 4 * quarter, 2 * quarter]);
    }
}
