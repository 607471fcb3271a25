//! Go Sidecar's watch endpoint: streams one JSON document immediately and another after each
//! change, with no separator between them.
//!
//! The stream is level-triggered: the next document is built from the newest snapshot after the
//! client has read the previous one. A slow client skips intermediate documents, always gets the
//! latest one, and delays no other client.

use std::sync::Arc;

use axum::http::request::Parts;
use bytes::Bytes;
use routes::RoutingView;
use tokio::sync::watch;

use super::{
    response_cache::{CatalogBodyKind, ResponseCache},
    streaming::ChunkSource,
};

pub(super) struct CatalogWatchStream {
    kind: CatalogBodyKind,
    response_cache: Arc<ResponseCache>,
    views_rx: watch::Receiver<Arc<RoutingView>>,
    /// The catalog's change counter in the last document that was sent; `None` before the first
    /// one.
    last_sent_version: Option<u64>,
}

impl CatalogWatchStream {
    /// Creates the stream for a request. It sends the whole catalog state if the query has
    /// `by_service=false`, and otherwise the services by name.
    pub(super) fn new(head: &Parts, response_cache: &Arc<ResponseCache>) -> Self {
        let query = head.uri.query().unwrap_or_default();
        Self {
            kind: match query.split('&').any(|pair| pair == "by_service=false") {
                true => CatalogBodyKind::state_kind_for_client(head),
                false => CatalogBodyKind::ByName,
            },
            response_cache: response_cache.clone(),
            views_rx: response_cache.views_rx.clone(),
            last_sent_version: None,
        }
    }
}

impl ChunkSource for CatalogWatchStream {
    /// Waits for a change that the client has not received.
    async fn next(&mut self) -> Option<Bytes> {
        while self.last_sent_version == Some(self.response_cache.latest().snapshot.changes) {
            self.views_rx.changed().await.ok()?;
        }
        // Record the version of the snapshot that is actually sent. The cache may return a newer
        // snapshot than the one whose version was checked above.
        let (bodies, content) = self
            .response_cache
            .get_or_encode_latest(self.kind, false)
            .await;
        self.last_sent_version = Some(bodies.snapshot.changes);
        Some(content.bytes)
    }
}
