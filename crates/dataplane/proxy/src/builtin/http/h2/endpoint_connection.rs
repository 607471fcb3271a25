//! HTTP/2 connection to an endpoint: one from the pool of the endpoint, or a new one.
//!
//! HTTP/2 support of an endpoint is verified before a request is sent to it: an HTTP/2 server
//! announces itself with its first frame. Silence is ambiguous, so it means HTTP/1.1 only if nothing
//! else suggests HTTP/2. Otherwise the endpoint counts as paused, and the request goes to another
//! one, or waits if there is none.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{
            AtomicUsize,
            Ordering::{Acquire, Relaxed},
        },
    },
    task::Poll,
    time::{Duration, Instant},
};

use tokio::time::{sleep, timeout};

use super::{
    super::MESSAGE_HEAD_BYTES_MAX, CONNECTION_WINDOW_BYTES, FRAME_OVERHEAD_BYTES_MAX,
    RESET_STREAMS_MAX, STREAM_WINDOW_BYTES, StreamFlowControlWindow,
};
use crate::{
    builtin::{
        attempts::Failure,
        balance::Outcome,
        http::{
            attempt::{Attempt, AttemptError},
            counted_stream::{ByteCountingStream, H2_FRAME_HEADER_BYTES, TrafficCounterOwner},
        },
        link::ProxyStream,
        upstream::{
            Upstream,
            h2_driver::Driver,
            h2_pool::{
                H2ClientPoolOwner, H2PoolLookupResult, NoHttp2, OpenedConnection, ReservedStream,
                SharedConnection,
            },
        },
    },
    lock,
};

/// Time limit for an endpoint to send its SETTINGS frame, which shows that it supports HTTP/2.
const SETTINGS_FRAME_TIMEOUT: Duration = Duration::from_secs(1);
/// A request that concerns no resource (RFC 9110, 9.3.7).
const HTTP1_PROBE: &[u8] = b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
/// Type code of the SETTINGS frame, which is the first frame that an HTTP/2 server sends (RFC 9113,
/// 6.5).
const SETTINGS_FRAME_TYPE: u8 = 4;

/// Returns a connection for a request of `client`; `None` when the endpoint supports only HTTP/1.1.
/// `needs_http2` means that the request would fail over HTTP/1.1.
///
/// # Errors
/// When the endpoint cannot be connected to, or is paused while there are others. The output of
/// `given_up` if that completes during a wait for a paused endpoint.
pub(super) async fn get_or_open_connection(
    client: &H2ClientPoolOwner,
    attempt: &Attempt<'_>,
    needs_http2: bool,
    given_up: impl Future<Output = AttemptError>,
) -> Result<Option<ReservedStream>, AttemptError> {
    let upstream = attempt.upstream();
    let pool = &upstream.h2_pool;
    let pooled = |now| match pool.find_connection_for_client(client, upstream, needs_http2, now)? {
        H2PoolLookupResult::Stream(reserved) => Some(Some(reserved)),
        H2PoolLookupResult::Http1Only => Some(None),
    };
    if let Some(found) = pooled(attempt.selected.began()) {
        return Ok(found);
    }
    let mut given_up = pin!(given_up);
    let connect_lock = client.connect_lock(upstream.destination);
    let failures = upstream.failures.load(Relaxed);
    let _connecting = tokio::select! {
        biased;
        guard = connect_lock.lock() => guard,
        error = &mut given_up => return Err(error),
    };
    // Another request of the client may have opened a connection during the wait, or failed to.
    if let Some(found) = pooled(Instant::now()) {
        return Ok(found);
    }
    if attempt.selected.has_alternative() && upstream.failures.load(Relaxed) > failures {
        return Err(Failure::Unsent.into());
    }
    // Boxed, so that the handshake does not enlarge the future of every request.
    let opened = Box::pin(connect(attempt, needs_http2, given_up)).await?;
    // Not at the connect: the kernel of a paused endpoint accepts too.
    attempt.record(Outcome::Reached);
    let opened = opened.inspect_err(|reason| pool.fall_back_to_http1(*reason));
    let add = |opened| pool.add_and_reserve_stream(opened, client, upstream);
    Ok(opened.ok().map(add))
}

/// Dials the endpoint and runs the handshake. If the endpoint is paused, the request leaves for
/// another one. If there is none, it waits until it has `given_up`.
async fn connect(
    attempt: &Attempt<'_>,
    needs_http2: bool,
    given_up: impl Future<Output = AttemptError>,
) -> Result<Result<OpenedConnection, NoHttp2>, AttemptError> {
    let mut handshake = pin!(handshake(attempt.dial().await?, attempt.upstream().clone()));
    tokio::select! {
        biased;
        opened = &mut handshake => return Ok(opened),
        is_http1 = does_silence_mean_http1(attempt, needs_http2) => {
            if is_http1 {
                return Ok(Err(NoHttp2::Silent));
            }
        }
    }
    if attempt.selected.has_alternative() {
        attempt.record(Outcome::Unreachable);
        return Err(Failure::Unsent.into());
    }
    tokio::select! {
        opened = handshake => Ok(opened),
        error = given_up => Err(error),
    }
}

/// Runs beside a handshake. Returns whether an endpoint that is still silent then ignores the
/// handshake, as opposed to being paused.
async fn does_silence_mean_http1(attempt: &Attempt<'_>, needs_http2: bool) -> bool {
    sleep(SETTINGS_FRAME_TIMEOUT).await;
    if needs_http2 || !attempt.upstream().h2_pool.has_spoken_http2() {
        return !needs_http2;
    }
    // Another program may have taken the port. If so it is running, and responds to HTTP/1.1.
    let asking = async {
        let (stream, mut first) = (attempt.dial().await.ok()?, [0]);
        stream.socket().write(HTTP1_PROBE).await.ok()?;
        stream.socket().read(&mut first).await.ok().map(|_| first)
    };
    let responds = timeout(SETTINGS_FRAME_TIMEOUT, asking).await == Ok(Some(*b"H"));
    if responds {
        // A server of both protocols may just have resumed, and is about to finish the handshake.
        sleep(SETTINGS_FRAME_TIMEOUT).await;
    }
    responds
}

/// Starts HTTP/2 on a connection. Waits for as long as the endpoint is silent.
///
/// # Errors
/// If the endpoint does not support HTTP/2.
async fn handshake(
    stream: ProxyStream,
    upstream: Arc<Upstream>,
) -> Result<OpenedConnection, NoHttp2> {
    let stream = Arc::new(Mutex::new(stream));
    let shared = Arc::new(SharedConnection {
        requests: AtomicUsize::new(0),
        socket: Arc::downgrade(&stream),
    });
    let beginning = Arc::<Mutex<Vec<u8>>>::default();
    let mut io = ByteCountingStream::new(stream, TrafficCounterOwner::Endpoint(upstream));
    io.sniffed = Some(beginning.clone());
    let (sender, mut connection) = h2::client::Builder::new()
        .enable_push(false)
        .max_header_list_size(MESSAGE_HEAD_BYTES_MAX as u32)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(FRAME_OVERHEAD_BYTES_MAX)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .handshake(io)
        .await
        .map_err(|_| NoHttp2::Closed)?;
    // Drives the connection until its first frame is read, so that the endpoint's limits are known.
    let settings = poll_fn(|cx| {
        let has_ended = Pin::new(&mut connection).poll(cx).is_ready();
        let beginning = lock(&beginning);
        let is_complete = beginning.len() == H2_FRAME_HEADER_BYTES;
        match is_complete.then(|| beginning[3] == SETTINGS_FRAME_TYPE) {
            Some(true) if !has_ended => Poll::Ready(Ok(())),
            Some(false) => Poll::Ready(Err(NoHttp2::OtherProtocol)),
            _ if has_ended => Poll::Ready(Err(NoHttp2::Closed)),
            _ => Poll::Pending,
        }
    });
    settings.await?;
    let streams = shared.clone();
    let mut window = StreamFlowControlWindow(STREAM_WINDOW_BYTES);
    let ended = poll_fn(move |cx| {
        // The driver wakes for every new request, so the window follows the number of requests.
        window.adapt_to_stream_count(streams.requests.load(Acquire), |bytes| {
            connection.set_initial_window_size(bytes)
        });
        Pin::new(&mut connection).poll(cx)
    });
    let driver = Driver::new(async move {
        if let Err(error) = ended.await {
            tracing::debug!(%error, "an HTTP/2 connection to an endpoint ended");
        }
    });
    Ok(OpenedConnection {
        sender,
        shared,
        driver,
    })
}
