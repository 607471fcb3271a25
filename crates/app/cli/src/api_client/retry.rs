//! Retries requests while an agent starts or restarts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The retry policy for a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetryPolicy {
    /// How long to keep retrying. An attempt that is running when this time is up is not cancelled.
    pub(crate) timeout: Duration,
    /// Delay between two attempts.
    pub(crate) interval: Duration,
}

impl RetryPolicy {
    /// Calls `attempt` until it succeeds or the timeout expires. An error for which `is_transient`
    /// returns false ends the retries at once. Returns the last result.
    pub(crate) async fn run_with_retries<T, E>(
        self,
        mut attempt: impl AsyncFnMut() -> Result<T, E>,
        is_transient: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match attempt().await {
                Err(error) if Instant::now() < deadline && is_transient(&error) => {}
                outcome => return outcome,
            }
            sleep(self.interval).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn attempts_end_with_a_success_a_lasting_error_or_the_time() {
        let retry = RetryPolicy {
            timeout: Duration::from_secs(3),
            interval: Duration::from_secs(1),
        };
        for (later, seconds) in [(Ok(()), 1), (Err("refused"), 1), (Err("away"), 3)] {
            let (start, mut next) = (Instant::now(), Err("away"));
            let attempt = async || std::mem::replace(&mut next, later);
            let outcome = retry
                .run_with_retries(attempt, |error| *error == "away")
                .await;
            assert_eq!((outcome, start.elapsed().as_secs()), (later, seconds));
        }
    }
}
