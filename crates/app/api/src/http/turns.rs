//! Commands by which `sidecar deploy` takes and ends this host's turn to replace a service. See `cluster_state::locks`.

use axum::http::request::Parts;
use cluster_state::locks::{self, Request};
use tokio::sync::oneshot;

use super::{
    MemberCommands,
    host_drain::stopping,
    query::Query,
    response::{Outcome, json},
};
use crate::schema::{Turn, TurnOutcome, encode};

/// Makes one attempt to acquire the deploy lock. Repeating the request renews it.
pub(super) async fn take(member: &MemberCommands, service: String, head: &Parts) -> Outcome {
    Query::of(head, &[])?;
    let (outcome_tx, outcome_rx) = oneshot::channel();
    let request = Request::Turn {
        service,
        outcome_tx,
    };
    member
        .locks_tx
        .send(request)
        .await
        .or_else(|_| stopping())?;
    Ok(match outcome_rx.await.or_else(|_| stopping())? {
        locks::Outcome::Granted(_) => document(TurnOutcome::Granted, None),
        locks::Outcome::Held(problem) => document(TurnOutcome::Held, Some(problem.to_string())),
        locks::Outcome::Failed(problem) => document(TurnOutcome::Failed, Some(problem.to_string())),
    })
}

pub(super) async fn end(member: &MemberCommands, service: String, head: &Parts) -> Outcome {
    Query::of(head, &[])?;
    let request = Request::EndTurn(service);
    member
        .locks_tx
        .send(request)
        .await
        .or_else(|_| stopping())?;
    Ok(document(TurnOutcome::Ended, None))
}

fn document(outcome: TurnOutcome, reason: Option<String>) -> axum::response::Response {
    json(encode(&Turn { outcome, reason }))
}
