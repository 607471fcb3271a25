//! The Unix socket through which containers on this host send requests to the agent. There are two
//! kinds of request. A helper container asks for the cluster-wide lock that a one-off Compose job
//! needs in order to run. A stand-in asks whether it may exit.

use std::{
    convert::Infallible,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster_state::locks::{self, LockOutcome};
use discovery::docker::stand_in_callers::StandInCallerTracker;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use net::linux::job_lock::{
    self, AgentReply, ContainerRequest, JOB_LOCK_SOCKET_NAME, JobLockRequest,
};
use problem::{Problem, ProblemReporter};
use tokio::{
    net::UnixStream,
    sync::{mpsc, oneshot},
    time::{interval, sleep, timeout},
};

/// Maximum number of open connections. Further containers wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the socket is reopened after a failure, or after another process has removed
/// it.
const SOCKET_REOPEN_INTERVAL: Duration = Duration::from_secs(10);

/// Accepts connections forever, and forwards their requests to the lock holder task.
pub(super) async fn serve_job_lock_socket(
    directory: PathBuf,
    requests_tx: mpsc::Sender<locks::HolderRequest>,
    callers: StandInCallerTracker,
) {
    let mut reporter = ProblemReporter::default();
    loop {
        let Err(error) =
            accept_connections(&directory, &requests_tx, &callers, &mut reporter).await;
        let problem = Problem::warning(
            "compose",
            "migrations and other Compose jobs cannot start, because the agent cannot open its lock socket",
        )
        .with_cause(format!(
            "{}: {error}",
            directory.join(JOB_LOCK_SOCKET_NAME).display()
        ))
        .with_remedy(
            "make the agent's user the owner of that directory, or set SIDECAR_STATE_DIR to \
         another directory and restart the agent",
        );
        reporter.replace_problems([problem]);
        sleep(SOCKET_REOPEN_INTERVAL).await;
    }
}

async fn accept_connections(
    directory: &Path,
    requests_tx: &mpsc::Sender<locks::HolderRequest>,
    callers: &StandInCallerTracker,
    reporter: &mut ProblemReporter,
) -> io::Result<Infallible> {
    let mut listener = job_lock::listen(directory)?;
    reporter.replace_problems([]);
    let (mut connections, mut checks) = (FuturesUnordered::new(), interval(SOCKET_REOPEN_INTERVAL));
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(handle_job_lock_request(accepted?.0, requests_tx, callers));
            }
            Some(_) = connections.next() => {}
            _ = checks.tick() => if !directory.join(JOB_LOCK_SOCKET_NAME).exists() {
                listener = job_lock::listen(directory)?;
            },
        }
    }
}

/// Handles one container's request. Returns `None` on failure, after which the container retries.
async fn handle_job_lock_request(
    mut container: UnixStream,
    requests_tx: &mpsc::Sender<locks::HolderRequest>,
    callers: &StandInCallerTracker,
) -> Option<()> {
    let query = timeout(REQUEST_TIMEOUT, ContainerRequest::receive(&mut container)).await;
    let reply = match query.ok()?.ok()? {
        ContainerRequest::Lock(request) => request_job_lock(request, requests_tx).await?,
        ContainerRequest::MayExit { service, .. } => {
            if callers.must_serve_after_stop_signal(&service).await {
                AgentReply::Held(format!("a caller of {service} may be stopping"))
            } else {
                AgentReply::Granted(format!("the stand-in for {service} may exit"))
            }
        }
    };
    reply.send(&mut container).await.ok()
}

async fn request_job_lock(
    request: JobLockRequest,
    requests_tx: &mpsc::Sender<locks::HolderRequest>,
) -> Option<AgentReply> {
    let JobLockRequest { job, dependencies } = request;
    let (outcome_tx, outcome_rx) = oneshot::channel();
    let granted = format!("job {job} has its lock");
    let attempt = locks::HolderRequest::Job {
        job,
        dependencies,
        outcome_tx,
    };
    requests_tx.send(attempt).await.ok()?;
    Some(match outcome_rx.await.ok()? {
        LockOutcome::Granted(None) => AgentReply::Granted(granted),
        LockOutcome::Granted(Some(warning)) => AgentReply::Granted(warning.to_string()),
        LockOutcome::Held(problem) => AgentReply::Held(problem.to_string()),
        LockOutcome::Failed(problem) => AgentReply::Failed(problem.to_string()),
    })
}
