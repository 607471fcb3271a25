//! Cache of the traffic summaries. All clients share one summary per time window until it expires.
//! So many open web UIs cause no more queries in the cluster than a single one.
//!
//! This cache is separate from `response_cache`, whose entries are valid as long as their catalog
//! snapshot. Traffic changes without a new snapshot, and each summary takes a query to all hosts,
//! so summaries expire by time instead. The two caches share only the [`CachedEncodings`] type.

use std::sync::Arc;

use tokio::{sync::Mutex, time::Instant};
use traffic::{SUMMARY_WINDOWS, TrafficSummary};

use super::encoded::CachedEncodings;

/// The latest traffic summary for each time window.
pub(super) type TrafficSummaryCache =
    [Mutex<Option<Arc<CachedTrafficSummary>>>; SUMMARY_WINDOWS.len()];

#[derive(Debug)]
pub(super) struct CachedTrafficSummary {
    pub(super) summary: TrafficSummary,
    pub(super) encodings: CachedEncodings,
    pub(super) expires_at: Instant,
}
