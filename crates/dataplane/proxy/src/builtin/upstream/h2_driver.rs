//! The future that reads and writes the frames of an HTTP/2 connection to an endpoint. It moves with
//! the connection: from the task of one client, through a task of its own, to that of the next.

use std::{
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker, ready},
};

use futures_util::future::BoxFuture;

use crate::lock;

/// Drives one connection, while one of its [runs](Self::run) is polled.
#[derive(Debug)]
pub(in crate::builtin) struct Driver(Mutex<DriverState>);

#[derive(derive_more::Debug)]
struct DriverState {
    /// `None` once the connection has closed.
    #[debug(skip)]
    future: Option<BoxFuture<'static, ()>>,
    /// Number of the newest run.
    run: u64,
    /// Wakes that run.
    waker: Waker,
}

/// Completes when the connection has closed, or when a newer run has taken it over.
#[derive(Debug, Clone)]
pub(in crate::builtin) struct DriverRun {
    pub(super) driver: Arc<Driver>,
    number: u64,
}

impl Driver {
    pub(in crate::builtin) fn new(future: impl Future<Output = ()> + Send + 'static) -> Arc<Self> {
        Arc::new(Self(Mutex::new(DriverState {
            future: Some(Box::pin(future)),
            run: 0,
            waker: Waker::noop().clone(),
        })))
    }

    /// Takes the connection over from the previous run.
    pub(super) fn run(self: Arc<Self>) -> DriverRun {
        let mut state = lock(&self.0);
        state.run += 1;
        state.waker.wake_by_ref();
        let number = state.run;
        drop(state);
        DriverRun {
            driver: self,
            number,
        }
    }
}

impl Future for DriverRun {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let state = &mut *lock(&self.driver.0);
        if state.run == self.number
            && let Some(future) = &mut state.future
        {
            state.waker.clone_from(cx.waker());
            ready!(future.as_mut().poll(cx));
            state.future = None;
        }
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::{sync::oneshot, task::yield_now};

    use super::*;

    #[tokio::test]
    async fn newest_run_drives_the_connection_and_the_previous_one_completes() {
        let (close_tx, close_rx) = oneshot::channel::<()>();
        let driver = Driver::new(async { drop(close_rx.await) });
        let first = tokio::spawn(driver.clone().run());
        yield_now().await;
        let second = tokio::spawn(driver.run());
        first.await.unwrap();
        assert!(!second.is_finished());
        close_tx.send(()).unwrap();
        second.await.unwrap();
    }
}
