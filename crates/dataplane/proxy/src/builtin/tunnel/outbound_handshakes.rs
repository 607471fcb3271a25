//! Queue of the handshakes with one host.
//!
//! A burst of clients needs many handshakes, so a long wait in the queue does not mean that the
//! host is dead. A client keeps waiting as long as the handshakes ahead of it succeed.

use std::{
    io::{self, ErrorKind},
    pin::pin,
    sync::Mutex,
    time::Duration,
};

use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use crate::lock;

/// Maximum number of concurrent outbound TLS handshakes with one host.
pub(super) const CONCURRENT_HANDSHAKES_MAX: usize = 64;
/// Maximum wait for the response to one handshake, even if other handshakes with the host succeed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(super) struct OutboundHandshakeLimiter {
    permits: Semaphore,
    last_success: Mutex<Instant>,
}

impl OutboundHandshakeLimiter {
    pub(super) fn new() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENT_HANDSHAKES_MAX),
            last_success: Mutex::new(Instant::now()),
        }
    }

    /// Runs a handshake once a permit is free. The handshake must enforce its own timeout.
    ///
    /// # Errors
    /// Any error of `handshake`; `TimedOut` if no handshake has succeeded during the last
    /// `stall_timeout` of the wait.
    pub(super) async fn run<T>(
        &self,
        stall_timeout: Duration,
        handshake: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let queued = Instant::now();
        let _permit = self.permits.acquire().await;
        if queued.max(*lock(&self.last_success)).elapsed() >= stall_timeout {
            return Err(ErrorKind::TimedOut.into());
        }
        let connection = handshake.await?;
        *lock(&self.last_success) = Instant::now();
        Ok(connection)
    }

    /// Waits for the response to a handshake, which the other host may have queued.
    ///
    /// # Errors
    /// Any error of `response`; `TimedOut` if no handshake has succeeded during the last
    /// `stall_timeout` of the wait.
    pub(super) async fn wait_for_response<T>(
        &self,
        stall_timeout: Duration,
        response: impl Future<Output = io::Result<T>>,
    ) -> io::Result<T> {
        let (start, mut response) = (Instant::now(), pin!(response));
        let mut deadline = start + stall_timeout;
        while Instant::now() < deadline {
            if let Ok(response) = timeout_at(deadline, &mut response).await {
                return response;
            }
            deadline = (*lock(&self.last_success) + stall_timeout).min(start + RESPONSE_TIMEOUT);
        }
        Err(ErrorKind::TimedOut.into())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const STALL_TIMEOUT: Duration = Duration::from_millis(800);

    /// Returns the number of successes in a burst of 1,000 handshakes, and its duration.
    async fn burst(
        queue: &OutboundHandshakeLimiter,
        takes: Duration,
        succeeds: bool,
    ) -> (usize, Duration) {
        let handshake = async || {
            sleep(takes).await;
            succeeds
                .then_some(())
                .ok_or_else(|| ErrorKind::TimedOut.into())
        };
        let began = Instant::now();
        let outcomes = join_all((0..1000).map(|_| queue.run(STALL_TIMEOUT, handshake()))).await;
        (outcomes.iter().flatten().count(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn burst_waits_for_a_slow_host_but_not_for_a_dead_one() {
        let queue = OutboundHandshakeLimiter::new();
        assert_eq!(
            burst(&queue, STALL_TIMEOUT, false).await,
            (0, STALL_TIMEOUT)
        );
        // Two round trips.
        let slow = STALL_TIMEOUT * 3 / 2;
        assert_eq!(burst(&queue, slow, true).await, (1000, slow * 16));
    }

    #[tokio::test(start_paused = true)]
    async fn answer_is_awaited_while_other_handshakes_succeed() {
        let queue = OutboundHandshakeLimiter::new();
        let wait = async || {
            let (start, never) = (Instant::now(), std::future::pending::<io::Result<()>>());
            queue
                .wait_for_response(STALL_TIMEOUT, never)
                .await
                .unwrap_err();
            start.elapsed()
        };
        assert_eq!(wait().await, STALL_TIMEOUT);
        let (waited, (_, took)) = tokio::join!(wait(), burst(&queue, STALL_TIMEOUT / 8, true));
        assert_eq!(waited, took + STALL_TIMEOUT);
    }
}
