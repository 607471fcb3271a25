//! One reusable timer for all deadlines of a connection.
//!
//! Resetting a timer for every request would be too expensive, and most deadlines never expire. The
//! timer is therefore reset only when it fires, or when a new deadline is earlier.

use std::{
    ops::DerefMut,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::time::{Sleep, sleep};

/// Reusable timer for changing deadlines. Its `Sleep` is boxed for an HTTP/1.1 connection, and
/// pinned in the future for an HTTP/2 connection or stream.
#[derive(Debug)]
pub(super) struct DeadlineTimer<P = Box<Sleep>>(pub(super) Pin<P>);

/// Returns a `Sleep` for a timer that has no deadline yet. It is registered with the runtime only
/// when the first deadline is set.
pub(super) fn sleep_without_deadline() -> Sleep {
    sleep(Duration::MAX)
}

impl<P: DerefMut<Target = Sleep>> DeadlineTimer<P> {
    /// Returns ready once `deadline` has passed, and wakes the caller's task at that time. Stays
    /// pending if `deadline` is `None`.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, deadline: Option<Instant>) -> Poll<()> {
        let Some(deadline) = deadline.map(tokio::time::Instant::from_std) else {
            return Poll::Pending;
        };
        let sleep = &mut self.0;
        while deadline < sleep.deadline() || sleep.as_mut().poll(cx).is_ready() {
            // Check the clock instead of setting the timer to a time in the past. Such a timer
            // would wake the task at once, and the task would be polled again and again.
            if deadline <= tokio::time::Instant::now() {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(deadline);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn earlier_and_later_deadlines_are_met() {
        let start = tokio::time::Instant::now();
        let mut timer = DeadlineTimer(Box::pin(sleep_without_deadline()));
        for seconds in [60, 90, 91, 5, 100, 30] {
            let begun = tokio::time::Instant::now();
            let deadline = begun + Duration::from_secs(seconds);
            // First polls a later deadline, which is not reached.
            let far = begun + Duration::from_secs(1000);
            let polled = poll_fn(|cx| Poll::Ready(timer.poll(cx, Some(far.into_std())))).await;
            assert!(polled.is_pending());
            poll_fn(|cx| timer.poll(cx, Some(deadline.into_std()))).await;
            let after = tokio::time::Instant::now() - deadline;
            assert!(after <= Duration::from_millis(1), "{seconds} s: {after:?}");
        }
        assert_eq!(
            (tokio::time::Instant::now() - start).as_secs(),
            60 + 90 + 91 + 5 + 100 + 30
        );
        let polled = poll_fn(|cx| Poll::Ready(timer.poll(cx, None))).await;
        assert!(polled.is_pending(), "without a deadline it is never over");
    }
}
