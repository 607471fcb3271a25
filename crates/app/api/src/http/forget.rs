//! Command to forget a dead host that is gone for good.

use axum::http::{StatusCode, request::Parts};

use super::{
    AgentCommandChannels, Api,
    query::QueryParameters,
    response::{HandlerResult, json, reject},
};
use crate::schema::{ForgetHostResponse, encode};

/// Makes all agents treat a dead host like one that has left. The request is idempotent, and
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
    let (Some(departures), Some(host)) = (&member.departures, snapshot.departed.get(&*name)) else {
        let message = format!(
            "{name:?} is not a dead host of this cluster; `sidecar members` lists the hosts"
        );
        return reject(StatusCode::NOT_FOUND, message);
    };
    let unconfirmed = departures.forget_dead_host(host).await;
    Ok(json(encode(&ForgetHostResponse { name, unconfirmed })))
}
