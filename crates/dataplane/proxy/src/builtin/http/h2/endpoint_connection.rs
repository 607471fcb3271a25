//! HTTP/2 connection to an endpoint: one from the pool of the endpoint, or a new one.
//!
//! HTTP/2 support of an endpoint is verified before a request is sent to it: an HTTP/2 server
//! announces itself with its first frame.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Acquire},
    },
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use h2::client::SendRequest;
use tokio::time::timeout;

use super::{
    super::MESSAGE_HEAD_BYTES_MAX, CONNECTION_WINDOW_BYTES, DATA_FRAME_MEMORY_OVERHEAD_BYTES_MAX,
    STREAM_WINDOW_BYTES, StreamFlowControlWindow, TRACKED_RESET_STREAMS_MAX,
};
use crate::{
    builtin::{
        http::counted_stream::{ByteCountingStream, H2_FRAME_HEADER_BYTES, TrafficCounterOwner},
        link::ProxyStream,
        upstream::{
            Upstream,
            h2_pool::{H2ClientPoolOwner, H2PoolLookupResult, ReservedStream},
        },
    },
    lock,
};

/// Time limit for an endpoint to send its SETTINGS frame, which shows that it supports HTTP/2.
const SETTINGS_FRAME_TIMEOUT: Duration = Duration::from_secs(1);
/// Once an endpoint has failed the HTTP/2 handshake, the proxy uses only HTTP/1.1 with it for this
/// long. The shorter `H2_RETRY_DELAY_AFTER_EARLY_CLOSE` applies if the endpoint closed the
/// connection without sending a frame header, since it may just have been starting.
const H2_RETRY_DELAY_IF_UNSUPPORTED: Duration = Duration::from_secs(60);
const H2_RETRY_DELAY_AFTER_EARLY_CLOSE: Duration = Duration::from_secs(1);
/// Type code of the SETTINGS frame, which is the first frame that an HTTP/2 server sends (RFC 9113,
/// 6.5).
const SETTINGS_FRAME_TYPE: u8 = 4;

/// Returns a connection for a request of `client`; `None` when the endpoint supports only HTTP/1.1.
///
/// # Errors
/// When the endpoint cannot be connected to.
pub(super) async fn get_or_open_connection(
    client: &Arc<H2ClientPoolOwner>,
    upstream: &Arc<Upstream>,
    dial: impl Future<Output = io::Result<ProxyStream>>,
) -> io::Result<Option<ReservedStream>> {
    match upstream.h2_pool.find_connection_for_client(client) {
        Some(H2PoolLookupResult::Stream(reserved)) => return Ok(Some(reserved)),
        Some(H2PoolLookupResult::Http1Only) => return Ok(None),
        None => {}
    }
    let _connect_guard = client.connect_lock.lock().await;
    // Another request of the client may have opened a connection during the wait.
    match upstream.h2_pool.find_connection_for_client(client) {
        Some(H2PoolLookupResult::Stream(reserved)) => return Ok(Some(reserved)),
        Some(H2PoolLookupResult::Http1Only) => return Ok(None),
        None => {}
    }
    let requests = Arc::<AtomicUsize>::default();
    let sender = handshake(dial.await?, upstream.clone(), requests.clone()).await;
    Ok(upstream
        .h2_pool
        .add_and_reserve_stream(sender, requests, client, upstream))
}

/// Starts HTTP/2 on a connection. `requests` counts the requests in flight on it.
///
/// # Errors
/// If the endpoint does not support HTTP/2. The error is the time to wait before trying HTTP/2
/// again.
async fn handshake(
    stream: ProxyStream,
    upstream: Arc<Upstream>,
    requests: Arc<AtomicUsize>,
) -> Result<SendRequest<Bytes>, Duration> {
    let beginning = Arc::<Mutex<Vec<u8>>>::default();
    let io = ByteCountingStream {
        stream,
        byte_counter: TrafficCounterOwner::Endpoint(upstream),
        prefetched: Bytes::new(),
        sniffed: Some(beginning.clone()),
    };
    let (sender, mut connection) = h2::client::Builder::new()
        .enable_push(false)
        .max_header_list_size(MESSAGE_HEAD_BYTES_MAX as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(DATA_FRAME_MEMORY_OVERHEAD_BYTES_MAX)
        .max_concurrent_reset_streams(TRACKED_RESET_STREAMS_MAX)
        .handshake(io)
        .await
        .map_err(|_| H2_RETRY_DELAY_AFTER_EARLY_CLOSE)?;
    // Drives the connection until its first frame is read, so that the endpoint's limits are known.
    let settings = poll_fn(|cx| {
        let has_ended = Pin::new(&mut connection).poll(cx).is_ready();
        let beginning = lock(&beginning);
        let is_complete = beginning.len() == H2_FRAME_HEADER_BYTES;
        match is_complete.then(|| beginning[3] == SETTINGS_FRAME_TYPE) {
            Some(true) if !has_ended => Poll::Ready(Ok(())),
            Some(_) => Poll::Ready(Err(H2_RETRY_DELAY_IF_UNSUPPORTED)),
            None if has_ended => Poll::Ready(Err(H2_RETRY_DELAY_AFTER_EARLY_CLOSE)),
            None => Poll::Pending,
        }
    });
    let settings = timeout(SETTINGS_FRAME_TIMEOUT, settings).await;
    settings.unwrap_or(Err(H2_RETRY_DELAY_IF_UNSUPPORTED))?;
    let mut window = StreamFlowControlWindow(STREAM_WINDOW_BYTES);
    let ended = poll_fn(move |cx| {
        // This task wakes for every new request, so the window follows the number of requests.
        window.adapt_to_stream_count(requests.load(Acquire), |bytes| {
            connection.set_initial_window_size(bytes)
        });
        Pin::new(&mut connection).poll(cx)
    });
    tokio::spawn(async move {
        if let Err(error) = ended.await {
            tracing::debug!(%error, "an HTTP/2 connection to an endpoint ended");
        }
    });
    Ok(sender)
}
