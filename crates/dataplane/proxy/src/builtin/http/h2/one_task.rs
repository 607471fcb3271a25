//! Runs a client's HTTP/2 connection, its streams and its connections to endpoints in one task.
//!
//! They wake each other several times for each request. As separate tasks, they would move between
//! threads and contend for the locks of `h2`, and each request would get a write of its own.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{
            AtomicU8,
            Ordering::{AcqRel, Acquire},
        },
    },
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered, task::AtomicWaker};

/// How often the futures are polled in a row, before the thread serves its other connections.
const ROUNDS_MAX: usize = 8;

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// Wakes a task, unless it is being polled. The runtime would take that for a yield, and would wake
/// another thread to steal the task.
#[derive(Debug, Default)]
struct QuietWaker {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for QuietWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, AcqRel) == IDLE {
            self.task.wake();
        }
    }
}

/// Runs `client` to its end, together with the futures that it starts. `take_started` returns those
/// that are new. They are dropped when `client` completes.
pub(super) async fn run<D: Future<Output = ()>>(
    mut client: Pin<&mut impl Future<Output = ()>>,
    take_started: impl Fn() -> Vec<D>,
) {
    let quiet = Arc::<QuietWaker>::default();
    let waker = Waker::from(quiet.clone());
    let mut drivers = FuturesUnordered::new();
    poll_fn(|task| {
        quiet.task.register(task.waker());
        let cx = &mut Context::from_waker(&waker);
        for _ in 0..ROUNDS_MAX {
            quiet.state.swap(POLLING, AcqRel);
            // Responses travel from the drivers to the client, and requests the other way.
            while drivers.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            if client.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }
            drivers.extend(take_started());
            while drivers.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            if (quiet.state.compare_exchange(POLLING, IDLE, AcqRel, Acquire)).is_ok() {
                return Poll::Pending;
            }
        }
        task.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::{
        cell::Cell,
        future::Pending,
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use super::*;

    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn task_is_woken_only_from_outside_or_to_yield() {
        let (polls, self_wakes, waker) = (Cell::new(0), Cell::new(3), Cell::new(None));
        let client = pin!(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            waker.set(Some(cx.waker().clone()));
            if self_wakes.get() > 0 {
                self_wakes.set(self_wakes.get() - 1);
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        }));
        let mut running = pin!(run(client, Vec::<Pending<()>>::new));
        let task = Arc::<Task>::default();
        let task_waker = Waker::from(task.clone());
        let mut poll = || {
            let polled = running.as_mut().poll(&mut Context::from_waker(&task_waker));
            assert!(polled.is_pending());
            (polls.take(), task.0.swap(0, Relaxed))
        };
        assert_eq!(poll(), (4, 0));
        waker.take().unwrap().wake();
        assert_eq!(task.0.swap(0, Relaxed), 1);
        self_wakes.set(usize::MAX);
        assert_eq!(poll(), (ROUNDS_MAX, 1));
    }
}
