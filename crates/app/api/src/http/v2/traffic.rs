//! `/api/v2/traffic`: calls to the services over all hosts.

use std::{sync::Arc, time::Duration};

use axum::http::request::Parts;
use tokio::{sync::Mutex, time::Instant};
use traffic::{SUMMARY_WINDOWS, TrafficQuery};

use crate::http::{
    encoded::CachedEncodings,
    query::{QueryParameters, invalid_parameter},
    request_handler::RequestHandler,
    response::{self, HandlerResult},
    service_responses::mark_down_services,
    traffic_cache::CachedTrafficSummary,
};
use crate::schema::encode;

impl RequestHandler {
    pub(super) async fn handle_traffic(&self, head: &Parts) -> HandlerResult {
        let query = QueryParameters::parse(head, &["window", "service"])?;
        let window = query.get("window").unwrap_or("1m");
        let index = SUMMARY_WINDOWS.iter().position(|(name, _)| *name == window);
        let index =
            index.ok_or_else(|| invalid_parameter("window", window, "10s, 1m, 10m or 1h"))?;
        let traffic_query = TrafficQuery::new(
            SUMMARY_WINDOWS[index].1,
            query.get("service").map(str::to_owned),
        );
        // The summary for a single service is not cached, so it gets a temporary cache slot.
        let unshared = Mutex::default();
        let slot = traffic_query.service.as_ref().map(|_| &unshared);
        let mut latest = slot.unwrap_or(&self.summaries[index]).lock().await;
        let cached = match &*latest {
            Some(cached) if Instant::now() < cached.expires_at => cached.clone(),
            _ => {
                let view = self.api.views_rx.borrow().clone();
                let mut summary = self
                    .api
                    .traffic
                    .collect_summary(&view.catalog, traffic_query)
                    .await;
                mark_down_services(
                    &view.catalog,
                    &view.routes,
                    &view.host.homes,
                    &mut summary.services,
                );
                let due = Instant::now() + Duration::from_millis(summary.refresh_ms);
                let encoded = CachedEncodings::default();
                let cached = CachedTrafficSummary {
                    summary,
                    encodings: encoded,
                    expires_at: due,
                };
                latest.insert(Arc::new(cached)).clone()
            }
        };
        let accepts_gzip = response::accepts_gzip(head);
        let make = move || {
            cached
                .encodings
                .get_or_encode(accepts_gzip, || encode(&cached.summary))
        };
        let content = sys::task::run_blocking_work(make).await;
        Ok(response::no_cache(response::encoded_json(content, None)))
    }
}
