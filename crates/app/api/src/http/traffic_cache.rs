//! Cache of the traffic summaries. All readers of a window share one summary until it is due, so many pages cost the
//! cluster as much as one.
//!
//! It shares only [`Encoded`] with `documents`. A document there lasts as long as its snapshot, and is never older than
//! the request. A summary costs a question to all hosts and changes without a new snapshot, so it expires by time.

use std::sync::Arc;

use tokio::{sync::Mutex, time::Instant};
use traffic::{TrafficSummary, WINDOWS};

use super::encoded::Encoded;

/// The latest summary of each window.
pub(super) type Summaries = [Mutex<Option<Arc<Cached>>>; WINDOWS.len()];

#[derive(Debug)]
pub(super) struct Cached {
    pub(super) summary: TrafficSummary,
    pub(super) encoded: Encoded,
    pub(super) due: Instant,
}
