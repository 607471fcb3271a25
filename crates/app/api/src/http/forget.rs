//! Command to forget a host, or this host's companion, that is gone for good.

use axum::http::{StatusCode, request::Parts};
use tokio::sync::oneshot;

use super::{
    AgentCommandChannels, Api,
    query::QueryParameters,
    response::{HandlerResult, json, reject},
};
use crate::schema::{COMPANION_NAME, ForgetHostResponse, encode};

/// Makes all agents stop reporting a host that has died or left. The request is idempotent, and
/// repeating it informs the agents that were unreachable the first time.
pub(super) async fn handle_forget_host(
    api: &Api,
    member: &AgentCommandChannels,
    name: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    let snapshot = api.views_rx.borrow().catalog.clone();
    if snapshot.members.contains_key(&*name) {
        let message = format!(
            "host {name:?} is still a member, and only a dead host can be \
             forgotten; to remove it from the cluster, stop its agent"
        );
        return reject(StatusCode::CONFLICT, message);
    }
    if name == COMPANION_NAME && !snapshot.departed.contains_key(&*name) {
        return forget_companion(member, name).await;
    }
    let (Some(departures), Some(host)) = (&member.departures, snapshot.departed.get(&*name)) else {
        let message = format!(
            "{name:?} is not a dead host of this cluster; `sidecar members` lists the hosts"
        );
        return reject(StatusCode::NOT_FOUND, message);
    };
    let unconfirmed = departures.forget_host(host).await;
    Ok(json(encode(&ForgetHostResponse { name, unconfirmed })))
}

async fn forget_companion(member: &AgentCommandChannels, name: String) -> HandlerResult {
    let Some(forget_tx) = &member.forget_companion_tx else {
        let message = "this agent has a data plane and no companion; run the command on the host that reports one";
        return reject(StatusCode::NOT_FOUND, message);
    };
    let (reply_tx, reply_rx) = oneshot::channel();
    // If this fails, the reply fails too.
    let _ = forget_tx.send(reply_tx).await;
    match reply_rx.await {
        Ok(true) => Ok(json(encode(&ForgetHostResponse {
            name,
            unconfirmed: Vec::new(),
        }))),
        Ok(false) => reject(
            StatusCode::CONFLICT,
            "the companion is running; stop it first",
        ),
        Err(_) => reject(StatusCode::SERVICE_UNAVAILABLE, "the agent is stopping"),
    }
}
