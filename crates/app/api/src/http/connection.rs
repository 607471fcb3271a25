//! Limits and timeouts of one connection, independent of the requests that it carries.

use std::{
    convert::Infallible,
    io,
    pin::{Pin, pin},
    sync::{Arc, Mutex},
    task::{Context, Poll},
    time::Duration,
};

use axum::{body::HttpBody as _, http::Request};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use net::http_connection::Stream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::OwnedSemaphorePermit,
    time::Sleep,
};
use tokio_util::sync::CancellationToken;

use super::{
    ConnectionAddresses,
    access::WebServerAccount,
    request_body::{REQUEST_BODY_BYTES_MAX, RequestBody},
    request_handler::RequestHandler,
    response::StreamingResponseMarker,
};

/// Timeout for a request head, and for an idle connection between requests.
pub const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Size limit of a connection's buffers, in bytes. It limits the size of a request head. It also
/// limits how much response data is buffered for one client in addition to the current body.
pub const BUFFER_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of headers in a request.
pub const REQUEST_HEADERS_MAX: usize = 64;

/// Timeout for a client that does not read its response.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves the requests of one connection until either side closes it. `permit` counts the
/// connection towards the connection limit. A streaming response releases it, because streams count
/// towards the separate limit on watchers.
pub(super) async fn serve_connection(
    stream: Box<dyn Stream>,
    client: Option<ConnectionAddresses>,
    handler: Arc<RequestHandler>,
    permit: Option<OwnedSemaphorePermit>,
    shutdown: CancellationToken,
) {
    let permit = &Mutex::new(permit);
    let account = client.and_then(WebServerAccount::of);
    let service = service_fn(move |request: Request<Incoming>| {
        let handler = handler.clone();
        async move {
            let (mut head, body) = request.into_parts();
            if let Some(client) = client {
                head.extensions.insert(client);
            }
            if let Some(account) = account {
                head.extensions.insert(account);
            }
            let announced = body.size_hint().lower();
            head.extensions
                .insert(RequestBody::new(axum::body::Body::new(body)));
            let response = if announced > REQUEST_BODY_BYTES_MAX {
                RequestHandler::body_too_large_response(announced, REQUEST_BODY_BYTES_MAX)
            } else {
                // Boxed to save memory: hyper reserves space for this future for the whole life of
                // the connection, and a streaming connection may last for days.
                Box::pin(handler.handle(&head)).await
            };
            if response
                .extensions()
                .get::<StreamingResponseMarker>()
                .is_some()
            {
                sys::lock(permit).take();
            }
            Ok::<_, Infallible>(response)
        }
    });
    let stalled = None;
    let stream = WriteTimeoutStream { stream, stalled };
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_HEAD_TIMEOUT)
        .max_buf_size(BUFFER_BYTES_MAX)
        .max_headers(REQUEST_HEADERS_MAX)
        // Capitalise header names as Go Sidecar does, for clients that compare exact bytes.
        .title_case_headers(true)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "API connection ended");
    }
}

/// A stream whose writes fail once the peer has read nothing for `WRITE_TIMEOUT`.
#[derive(Debug)]
struct WriteTimeoutStream<S> {
    stream: S,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeoutStream<S> {
    /// Passes on `progress`, the result of polling a write, but fails if writes have been pending
    /// for too long. The timer starts when a write is pending, and is reset when one completes.
    fn apply_write_timeout<T>(
        &mut self,
        cx: &mut Context<'_>,
        progress: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if progress.is_ready() {
            self.stalled = None;
            return progress;
        }
        let timeout = || Box::pin(tokio::time::sleep(WRITE_TIMEOUT));
        let stalled = self.stalled.get_or_insert_with(timeout);
        stalled.as_mut().poll(cx).map(|()| {
            let why = format!("the client read nothing for {WRITE_TIMEOUT:?}");
            Err(io::Error::new(io::ErrorKind::TimedOut, why))
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeoutStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeoutStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.apply_write_timeout(cx, progress)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let progress = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.apply_write_timeout(cx, progress)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.stream).poll_flush(cx);
        self.apply_write_timeout(cx, progress)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let progress = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.apply_write_timeout(cx, progress)
    }
}
