//! The lock container's process: `sidecar stand-in-lock JOB DEPENDENCY…`. It exits successfully
//! once this host holds the job's lock, and Compose then starts the job. The agent keeps the lock
//! from then on.

use std::{io, path::Path, time::Duration};

use net::linux::job_lock::{AgentReply, ContainerRequest, JobLockRequest};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep, timeout},
};

use super::{PROXY_SOCKET_DIRECTORY, print_to_stderr};

const LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the lock container keeps retrying while agents are unreachable, as during an agent
/// restart. This timeout does not apply to waiting for another host's job, which has no limit.
const AGENT_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the agent's reply to a lock request. The agent has to query several hosts first.
const LOCK_REPLY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn wait_for_lock(job: &str, dependencies: &[String]) -> io::Result<()> {
    let request = JobLockRequest {
        job: job.to_owned(),
        dependencies: dependencies.to_vec(),
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        outcome = retry_until_granted(&request) => return outcome,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Err(io::Error::other(format!(
        "stopped while waiting for the lock of job {job}"
    )))
}

async fn retry_until_granted(request: &JobLockRequest) -> io::Result<()> {
    let (mut last_line, mut outage_deadline) =
        (String::new(), Instant::now() + AGENT_OUTAGE_TIMEOUT);
    loop {
        let line = match request_lock(request).await {
            AgentReply::Granted(line) => {
                print_to_stderr(&format!("sidecar: {line}"));
                return Ok(());
            }
            AgentReply::Held(line) => {
                outage_deadline = Instant::now() + AGENT_OUTAGE_TIMEOUT;
                line
            }
            AgentReply::Failed(line) if Instant::now() < outage_deadline => line,
            AgentReply::Failed(line) => {
                return Err(io::Error::other(format!(
                    "giving up after {AGENT_OUTAGE_TIMEOUT:?}, so the job does not run: {line}"
                )));
            }
        };
        if line != last_line {
            print_to_stderr(&format!("sidecar: {line}"));
            last_line = line;
        }
        sleep(LOCK_RETRY_INTERVAL).await;
    }
}

async fn request_lock(request: &JobLockRequest) -> AgentReply {
    let query = ContainerRequest::Lock(request.clone());
    let reply = timeout(
        LOCK_REPLY_TIMEOUT,
        query.send(Path::new(PROXY_SOCKET_DIRECTORY)),
    )
    .await;
    let reply = reply.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    reply.unwrap_or_else(|error| {
        AgentReply::Failed(format!(
            "job {} cannot get its lock: the sidecar agent on this host does not respond: \
             {error}; start the agent, and deploy again",
            request.job
        ))
    })
}
