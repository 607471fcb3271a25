//! Response bodies of unlimited length, streamed chunk by chunk from a [`ChunkSource`].

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;

/// Source of the chunks of a streaming body.
pub(super) trait ChunkSource: Send + 'static {
    /// Waits for the next chunk. `None` ends the body.
    fn next(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// Returns a body that streams the chunks of `reader`. The body holds `permit`, which counts it
/// towards the limit on streaming clients.
///
/// Each chunk is requested only after the previous one was consumed. After `shutdown`, the body
/// ends as soon as no chunk is ready.
pub(super) fn streaming_body(
    reader: impl ChunkSource,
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
