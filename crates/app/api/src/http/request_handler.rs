//! State that all requests share: caches and permits. `handlers` and `v2` add the methods that
//! handle requests.

use std::sync::Arc;

use axum::http::StatusCode;
use sys::text::pluralize;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{
    Api,
    response::{HandlerResult, StreamingResponseMarker, reject, response_with_body},
    response_cache::ResponseCache,
    streaming::{self, ChunkSource},
    traffic_cache::TrafficSummaryCache,
};

/// Maximum number of concurrent `/api/v2/explain` requests. Each copies the catalog, and may query
/// the Docker daemon and other hosts.
const CONCURRENT_EXPLAINS_MAX: usize = 2;

/// Handles API requests. Shared by all connections.
#[derive(Debug)]
pub(super) struct RequestHandler {
    pub(super) api: Api,
    pub(super) response_cache: Arc<ResponseCache>,
    watchers: Arc<Semaphore>,
    watchers_max: usize,
    pub(super) explain_permits: Arc<Semaphore>,
    pub(super) summaries: TrafficSummaryCache,
    shutdown: CancellationToken,
}

impl RequestHandler {
    /// Creates the handler. `watchers_max` limits the number of concurrent streaming responses;
    /// other requests do not count towards it.
    pub(super) fn new(api: Api, watchers_max: usize, shutdown: CancellationToken) -> Self {
        let document_cache = Arc::new(ResponseCache::new(api.views_rx.clone()));
        Self {
            api,
            response_cache: document_cache,
            watchers: Arc::new(Semaphore::new(watchers_max)),
            watchers_max,
            explain_permits: Arc::new(Semaphore::new(CONCURRENT_EXPLAINS_MAX)),
            summaries: TrafficSummaryCache::default(),
            shutdown,
        }
    }

    /// Returns a streaming response of this media type, or an error if there are too many watchers.
    pub(super) fn streaming_response<R: ChunkSource>(
        &self,
        kind: &'static str,
        reader: impl FnOnce() -> R,
    ) -> HandlerResult {
        let Ok(permit) = self.watchers.clone().try_acquire_owned() else {
            let watchers = pluralize(self.watchers_max, "watching client");
            let message = format!("the limit of {watchers} is reached; try again later");
            return reject(StatusCode::SERVICE_UNAVAILABLE, message);
        };
        let parts = streaming::streaming_body(reader(), self.shutdown.clone(), permit);
        let mut response = response_with_body(StatusCode::OK, kind, parts);
        response.extensions_mut().insert(StreamingResponseMarker);
        Ok(response)
    }
}
