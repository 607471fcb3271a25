//! HTTP/1.1 client connection and its response bodies, shared by all of sidecar's HTTP clients.
//!
//! Deadlines, authentication and retries are left to the callers. A connection closes when it and
//! all of its responses are dropped.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::{
    Request,
    body::Incoming,
    client::conn::http1::{self, SendRequest},
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;

/// Any async byte stream. Connections use it as a boxed trait object, so that hyper's code is
/// compiled only once for all stream types.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// An HTTP/1.1 client connection, which sends one request at a time.
#[derive(Debug)]
pub struct HttpConnection {
    sender: SendRequest<Full<Bytes>>,
    task: Arc<AbortOnDropHandle<()>>,
}

/// A response body that is still being received.
#[derive(Debug)]
pub struct Body {
    incoming: Incoming,
    _task: Arc<AbortOnDropHandle<()>>,
}

/// Reason why a whole body could not be read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// The connection broke.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The body is larger than the caller allows.
    #[error("more than {0} bytes")]
    TooLong(usize),
    /// No data arrived within the idle timeout.
    #[error("nothing for {0:?}")]
    IdleTimeout(Duration),
}

impl HttpConnection {
    /// Starts HTTP/1.1 on a connected stream.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn open(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, hyper::Error> {
        Self::open_with_settings(&http1::Builder::new(), stream).await
    }

    /// Like [`HttpConnection::open`], with custom hyper settings.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn open_with_settings(
        settings: &http1::Builder,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self, hyper::Error> {
        Self::handshake(settings, Box::new(stream)).await
    }

    /// Sets up the connection and spawns its I/O task. The stream and the future are boxed, because
    /// otherwise hyper's client would be compiled again for each stream type and each calling
    /// crate.
    fn handshake(
        settings: &http1::Builder,
        stream: Box<dyn Stream>,
    ) -> BoxFuture<'_, Result<Self, hyper::Error>> {
        Box::pin(async move {
            let (sender, connection) = settings.handshake(TokioIo::new(stream)).await?;
            let task = sys::task::spawn(async move {
                // Ignore a connection error here: whoever reads the response gets it too.
                let _ = connection.await;
            });
            Ok(Self {
                sender,
                task: Arc::new(AbortOnDropHandle::new(task)),
            })
        })
    }

    /// Whether the server keeps the connection open for another request.
    pub async fn is_open(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Sends a request and waits for the head of the response.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> Result<(Parts, Body), hyper::Error> {
        let (head, incoming) = self.sender.send_request(request).await?.into_parts();
        let body = Body {
            incoming,
            _task: self.task.clone(),
        };
        Ok((head, body))
    }
}

impl Body {
    /// Returns the next chunk of the body; `None` at its end. Trailers are skipped. Cancel safe.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn next_chunk(&mut self) -> Result<Option<Bytes>, hyper::Error> {
        while let Some(frame) = self.incoming.frame().await {
            if let Ok(data) = frame?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    /// Reads the rest of the body into memory.
    ///
    /// # Errors
    /// If the connection breaks, the body is larger than `bytes_max`, or no data arrives within
    /// `idle_timeout`.
    pub async fn read_to_end(
        mut self,
        bytes_max: usize,
        idle_timeout: Option<Duration>,
    ) -> Result<Bytes, BodyError> {
        let mut whole = BytesMut::new();
        loop {
            let piece = match idle_timeout {
                None => self.next_chunk().await,
                Some(limit) => {
                    let piece = timeout(limit, self.next_chunk()).await;
                    piece.map_err(|_| BodyError::IdleTimeout(limit))?
                }
            };
            let Some(piece) = piece? else { break };
            if whole.len() + piece.len() > bytes_max {
                return Err(BodyError::TooLong(bytes_max));
            }
            whole.extend_from_slice(&piece);
        }
        Ok(whole.freeze())
    }
}
