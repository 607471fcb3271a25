//! One-shot cancellation signal that is broadcast to all connections.

use std::{
    future::poll_fn,
    pin::pin,
    sync::atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
    task::{Poll, Waker},
};

use tokio_util::sync::CancellationToken;

/// Cancellation token that is cheap enough to check on every request. A plain `CancellationToken`
/// takes a lock, which all threads would contend for.
#[derive(Debug, Default)]
pub(super) struct CancelFlag {
    token: CancellationToken,
    is_cancelled: AtomicBool,
}

impl CancelFlag {
    pub(super) fn cancel(&self) {
        // Set the flag before waking the waiting tasks, since they check it.
        self.is_cancelled.store(true, Release);
        self.token.cancel();
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Acquire)
    }

    /// Completes when the flag is cancelled. A connection polls this future for every message, so
    /// it must be cheap: it polls the inner `CancellationToken` only when the waker has changed.
    pub(super) async fn cancelled(&self) {
        let mut waiting = pin!(self.token.cancelled());
        let mut registered: Option<Waker> = None;
        poll_fn(|cx| {
            if self.is_cancelled() {
                return Poll::Ready(());
            }
            if registered
                .as_ref()
                .is_some_and(|known| known.will_wake(cx.waker()))
            {
                return Poll::Pending;
            }
            registered = Some(cx.waker().clone());
            waiting.as_mut().poll(cx)
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::Arc,
        task::{Context, Wake},
    };

    use super::*;

    #[derive(Default)]
    struct Task(AtomicBool);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Release);
        }
    }

    #[test]
    fn task_that_has_polled_last_is_woken() {
        let (flag, tasks) = (
            CancelFlag::default(),
            [Arc::<Task>::default(), Arc::default()],
        );
        let [first, second] = tasks.clone().map(Waker::from);
        let mut cancelled = pin!(flag.cancelled());
        let mut poll = |waker| cancelled.as_mut().poll(&mut Context::from_waker(waker));
        for waker in [&first, &first, &second, &second] {
            assert!(poll(waker).is_pending());
        }
        flag.cancel();
        assert_eq!(tasks.map(|task| task.0.load(Acquire)), [false, true]);
        assert!(poll(&second).is_ready());
    }
}
