//! Cache of the traffic summaries. All clients share one summary per time window until it expires,
//! so many open web UIs cost the cluster as much as one.
//!
//! Only [`Encoded`] is shared with the cache in `documents`, whose entries last as long as their
//! snapshot and are never older than the request. A summary requires a query to all hosts and
//! changes without a new snapshot, so it expires by time.

use std::sync::Arc;

use tokio::{sync::Mutex, time::Instant};
use traffic::{TrafficSummary, WINDOWS};

use super::encoded::Encoded;

/// The latest traffic summary for each time window.
pub(super) type Summaries = [Mutex<Option<Arc<Cached>>>; WINDOWS.len()];

#[derive(Debug)]
pub(super) struct Cached {
    pub(super) summary: TrafficSummary,
    pub(super) encoded: Encoded,
    pub(super) due: Instant,
}
