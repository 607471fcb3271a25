//! Helpers for spawning async tasks and waiting in them.
//!
//! Tokio generates about 4 kB of code per task type. The spawn functions here box their task, so
//! all tasks with the same output type share that code. The request hot path calls Tokio directly,
//! to avoid the allocation.

use std::{any::Any, future::pending, panic::resume_unwind, pin::Pin};

use tokio::{
    sync::watch,
    task::{AbortHandle, JoinError, JoinHandle, JoinSet},
    time::{Instant, sleep_until},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

type BoxedTask<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Like [`tokio::spawn`].
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn::<BoxedTask<T>>(Box::pin(task))
}

/// Like [`JoinSet::spawn`].
pub fn spawn_in_join_set<T: Send + 'static>(
    set: &mut JoinSet<T>,
    task: impl Future<Output = T> + Send + 'static,
) -> AbortHandle {
    set.spawn::<BoxedTask<T>>(Box::pin(task))
}

/// Like [`TaskTracker::spawn`].
pub fn spawn_tracked<T: Send + 'static>(
    tracker: &TaskTracker,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    spawn(tracker.track_future(task))
}

/// Like [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    tokio::task::spawn_blocking(work)
}

/// Runs blocking work on another thread, and returns its result. A panic propagates to the caller.
pub async fn run_blocking_work<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // Box the result, so that Tokio's task code is compiled once instead of once per result type.
    let result = spawn_blocking(|| -> Box<dyn Any + Send> { Box::new(work()) }).await;
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => *value
            .downcast()
            .expect("invariant: it is the result of `work`"),
        Err(Ok(panic)) => resume_unwind(panic),
        // The task was cancelled because the runtime is shutting down. Just wait, as the runtime
        // will drop the caller too.
        Err(Err(_)) => pending().await,
    }
}

/// Sleeps until `deadline`, or for ever if it is `None`.
pub async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Waits for the value to change. Returns `false` on `shutdown`, or if the sender is gone. If a
/// change and `shutdown` are both pending, the change is reported first, so that a task that
/// persists the value misses no update.
pub async fn changed_or_shutdown<T>(
    value_rx: &mut watch::Receiver<T>,
    shutdown: &CancellationToken,
) -> bool {
    tokio::select! {
        biased;
        changed = value_rx.changed() => changed.is_ok(),
        () = shutdown.cancelled() => false,
    }
}
