//! Commands by which `sidecar deploy` acquires and releases a service's cluster-wide deploy lock
//! for this host. See `cluster_state::locks`.

use axum::http::request::Parts;
use cluster_state::locks::{self, HolderRequest};
use tokio::sync::oneshot;

use super::{
    MemberCommands,
    host_drain::reject_as_stopping,
    query::QueryParameters,
    response::{HandlerResult, json},
};
use crate::schema::{Turn, TurnOutcome, encode};

/// Makes one attempt to acquire the deploy lock. Repeating the request renews it.
pub(super) async fn handle_acquire(
    member: &MemberCommands,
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
        .or_else(|_| reject_as_stopping())?;
    Ok(match outcome_rx.await.or_else(|_| reject_as_stopping())? {
        locks::LockOutcome::Granted(_) => lock_response(TurnOutcome::Granted, None),
        locks::LockOutcome::Held(problem) => {
            lock_response(TurnOutcome::Held, Some(problem.to_string()))
        }
        locks::LockOutcome::Failed(problem) => {
            lock_response(TurnOutcome::Failed, Some(problem.to_string()))
        }
    })
}

pub(super) async fn handle_release(
    member: &MemberCommands,
    service: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    let request = HolderRequest::ReleaseDeployLock(service);
    member
        .locks_tx
        .send(request)
        .await
        .or_else(|_| reject_as_stopping())?;
    Ok(lock_response(TurnOutcome::Ended, None))
}

fn lock_response(outcome: TurnOutcome, reason: Option<String>) -> axum::response::Response {
    json(encode(&Turn { outcome, reason }))
}
