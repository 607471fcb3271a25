//! Delays a stand-in's exit after its stop signal.
//!
//! Compose stops callers before their stand-ins, but a Docker daemon that shuts down signals all
//! containers at once. Only the agent can distinguish that from a restart, so the stand-in keeps
//! serving for as long as the agent says.

use std::{path::Path, time::Duration};

use net::linux::job_lock::{AgentReply, ContainerRequest};
use tokio::time::{Instant, sleep, timeout};

use super::PROXY_SOCKET_DIRECTORY;

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for the agent's reply. The agent may have to query Docker first.
const STOP_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the agent lets the stand-in exit. Returns at once on a guest, or if there is no agent.
/// The wait has no timeout of its own, and ends at the latest when Docker kills the container.
pub(super) async fn wait_for_callers_to_stop(service: &str) {
    let signalled = Instant::now();
    loop {
        let query = ContainerRequest::MayExit {
            service: service.to_owned(),
            waited: signalled.elapsed(),
        };
        let reply = timeout(
            STOP_REPLY_TIMEOUT,
            query.send(Path::new(PROXY_SOCKET_DIRECTORY)),
        )
        .await;
        if !matches!(reply, Ok(Ok(AgentReply::Held(_)))) {
            return;
        }
        sleep(STOP_POLL_INTERVAL).await;
    }
}
