//! Cache of the traffic summaries. All clients share one summary per time window until it expires,
//! so many open web UIs cost the cluster as much as one.
//!
//! Only [`CachedEncodings`] is shared with the cache in `response_cache`, whose entries last as
//! long as their snapshot and are never older than the request. A summary requires a query to all
//! hosts and changes without a new snapshot, so it expires by time.

use std::sync::Arc;

use tokio::{sync::Mutex, time::Instant};
use traffic::{TrafficSummary, WINDOWS};

use super::encoded::CachedEncodings;

/// The latest traffic summary for each time window.
pub(super) type SummaryCache = [Mutex<Option<Arc<CachedSummary>>>; WINDOWS.len()];

#[derive(Debug)]
pub(super) struct CachedSummary {
    pub(super) summary: TrafficSummary,
    pub(super) encoded: CachedEncodings,
    pub(super) expires_at: Instant,
}
