//! The streaming answer of Go Sidecar: a document at once and another after each change,
//! concatenated.
//!
//! Level-triggered: the next document is made from the newest snapshot after the client has read
//! the previous one. A slow client skips intermediate documents, always gets the latest one, and
//! delays no other client.

use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio_util::sync::CancellationToken;

use super::{
    documents::{DocumentCache, DocumentKind},
    streaming::{self, Reader},
};
use routes::View;

/// Returns the body of the answer, which ends when the agent stops. `by_service=false` selects the whole state.
pub(super) fn stream(
    query: &str,
    document_cache: Arc<DocumentCache>,
    shutdown: CancellationToken,
    permit: OwnedSemaphorePermit,
) -> Body {
    let views_rx = document_cache.subscribe();
    let kind = match query.split('&').any(|pair| pair == "by_service=false") {
        true => DocumentKind::State,
        false => DocumentKind::ByName,
    };
    streaming::body(Watcher {
        kind,
        document_cache,
        views_rx,
        seen: None,
        shutdown,
        _permit: permit,
    })
}

struct Watcher {
    kind: DocumentKind,
    document_cache: Arc<DocumentCache>,
    views_rx: watch::Receiver<Arc<View>>,
    /// Change count of the last document sent.
    seen: Option<u64>,
    shutdown: CancellationToken,
    /// Watcher permit of this client.
    _permit: OwnedSemaphorePermit,
}

impl Reader for Watcher {
    /// Waits for a change that the client has not received. `None` when the agent stops.
    async fn next(mut self) -> Option<(Bytes, Self)> {
        loop {
            // Marked as seen before reading, so that a later publication wakes this task again.
            self.views_rx.mark_unchanged();
            if self.seen != Some(self.document_cache.latest().snapshot.changes) {
                // The document may be of a newer snapshot than the one checked above.
                let (documents, document, _) = self.document_cache.get(self.kind, false).await;
                self.seen = Some(documents.snapshot.changes);
                return Some((document, self));
            }
            tokio::select! {
                () = self.shutdown.cancelled() => return None,
                changed = self.views_rx.changed() => changed.ok()?,
            }
        }
    }
}
