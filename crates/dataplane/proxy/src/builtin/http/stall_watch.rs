//! Times the wait for the next part of a response whose length was announced. If its client leaves
//! during a long wait, the endpoint may have hung. Any other body may be a stream, which can pause.

use std::{sync::Mutex, time::Instant};

use super::{attempt::Attempt, exchange::HttpExchange};
use crate::{builtin::balance::Outcome, lock};

/// When the latest part arrived; `None` if the body is not watched, or no longer. Only one task uses
/// it.
#[derive(Debug)]
pub(super) struct StallWatch(Mutex<Option<Instant>>);

impl StallWatch {
    pub(super) fn new(has_length: bool, head_arrived: Instant) -> Self {
        Self(Mutex::new(has_length.then_some(head_arrived)))
    }

    pub(super) fn record_part(&self) {
        if let Some(latest) = &mut *lock(&self.0) {
            *latest = Instant::now();
        }
    }

    /// Records that the client has left after it had taken all parts so far. Later calls do nothing.
    pub(super) fn record_client_left(
        &self,
        exchange: &mut HttpExchange<'_>,
        attempt: &Attempt<'_>,
    ) {
        let latest = lock(&self.0).take();
        if let Some(latest) = latest {
            let now = Instant::now();
            exchange.record_outcome(attempt, Outcome::Stalled(now - latest), now);
            // Anywhere else, the client has merely cancelled a download.
            if attempt.port.pool.is_failing(&attempt.selected) {
                exchange.call.fail();
            }
        }
    }
}
