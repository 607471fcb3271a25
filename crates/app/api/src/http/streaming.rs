//! Streaming bodies without an end, produced by a reader that waits for the next part.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// Source of the parts of a body.
pub(super) trait Reader: Send + 'static {
    /// Waits for the next part. `None` ends the body.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// A body of all parts of a reader, which holds a watcher permit. Each part is requested after the previous one was
/// taken. After `shutdown`, the body ends when no part is ready.
pub(super) fn body(
    reader: impl Reader,
    shutdown: CancellationToken,
    permit: OwnedSemaphorePermit,
) -> Body {
    let state = (reader, shutdown, permit);
    let parts = stream::unfold(state, |(mut reader, shutdown, permit)| async {
        let part = tokio::select! {
            biased;
            part = reader.next() => part?,
            () = shutdown.cancelled() => return None,
        };
        Some((Ok::<_, Infallible>(part), (reader, shutdown, permit)))
    });
    Body::from_stream(parts.fuse())
}
