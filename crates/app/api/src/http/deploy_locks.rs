//! Commands by which `sidecar deploy` acquires and releases a service's cluster-wide deploy lock
//! for this host. See `cluster_state::locks`.

use axum::http::request::Parts;
use cluster_state::locks::{self, HolderRequest};
use tokio::sync::oneshot;

use super::{
    AgentCommandChannels,
    host_drain::agent_stopping_error,
    query::QueryParameters,
    response::{HandlerResult, json},
};
use crate::schema::{DeployLockOutcome, DeployLockResponse, encode};

/// Makes one attempt to acquire a service's cluster-wide deploy lock. If this host already holds
/// the lock, the request renews it.
pub(super) async fn handle_acquire_deploy_lock(
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    let (outcome_tx, outcome_rx) = oneshot::channel();
    let request = HolderRequest::DeployLock {
        service,
        outcome_tx,
    };
    member
        .locks_tx
        .send(request)
        .await
        .or_else(|_| agent_stopping_error())?;
    Ok(
        match outcome_rx.await.or_else(|_| agent_stopping_error())? {
            locks::LockOutcome::Granted(_) => lock_response(DeployLockOutcome::Granted, None),
            locks::LockOutcome::Held(problem) => {
                lock_response(DeployLockOutcome::Held, Some(problem.to_string()))
            }
            locks::LockOutcome::Failed(problem) => {
                lock_response(DeployLockOutcome::Failed, Some(problem.to_string()))
            }
        },
    )
}

pub(super) async fn handle_release_deploy_lock(
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    let request = HolderRequest::ReleaseDeployLock(service);
    member
        .locks_tx
        .send(request)
        .await
        .or_else(|_| agent_stopping_error())?;
    Ok(lock_response(DeployLockOutcome::Ended, None))
}

fn lock_response(outcome: DeployLockOutcome, reason: Option<String>) -> axum::response::Response {
    json(encode(&DeployLockResponse { outcome, reason }))
}
