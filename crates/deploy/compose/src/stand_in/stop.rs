//! The time between the stop signal of a stand-in and its end.
//!
//! Compose stops callers before their stand-ins, but an engine that shuts down signals all containers at once. Only the agent can
//! tell that from a restart, so the stand-in serves on for as long as the agent says.

use std::{path::Path, time::Duration};

use net::linux::job_lock::{Question, Reply};
use tokio::time::{Instant, sleep, timeout};

use super::PROXY_DIRECTORY;

const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Time for the agent, which may ask the engine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns at once on a guest, without an agent, and with one of 0.5.0. The engine's kill is the only time limit.
pub(super) async fn outlast_callers(service: &str) {
    let signalled = Instant::now();
    loop {
        let question = Question::End {
            service: service.to_owned(),
            waited: signalled.elapsed(),
        };
        let reply = timeout(REPLY_TIMEOUT, question.send(Path::new(PROXY_DIRECTORY))).await;
        if !matches!(reply, Ok(Ok(Reply::Held(_)))) {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
