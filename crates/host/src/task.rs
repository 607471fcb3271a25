//! Waiting in asynchronous tasks.

use std::{future::pending, panic::resume_unwind};

use tokio::{
    sync::watch,
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep_until},
};
use tokio_util::sync::CancellationToken;

/// Runs blocking work on another thread, and returns its result. A panic continues in the caller.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = spawn_blocking(work).await;
    match result.map_err(JoinError::try_into_panic) {
        Ok(value) => value,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and drops the caller, too.
        Err(Err(_)) => pending().await,
    }
}

/// Waits for a deadline, and without one for ever.
pub async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Waits for a change of a value, and returns whether there is one. A change that arrives together with the `shutdown` still
/// counts, so that a task that stores the value loses none.
pub async fn changed<T>(value_rx: &mut watch::Receiver<T>, shutdown: &CancellationToken) -> bool {
    tokio::select! {
        biased;
        changed = value_rx.changed() => changed.is_ok(),
        () = shutdown.cancelled() => false,
    }
}
