//! Commands for traffic holds. `sidecar deploy` takes such a hold to keep traffic away from a
//! service's new instances on this host.

use api_types::selection::{FULL_ID_CHARS, short_id};
use axum::http::{StatusCode, request::Parts};
use cluster_state::{
    replica::{HELD_SERVICES_MAX, TooManyTrafficHolds, TrafficHoldOperation},
    writer::TrafficHoldRequest,
};
use tokio::{sync::oneshot, time::timeout};

use super::{
    AgentCommandChannels,
    commands::COMMAND_ACCEPT_TIMEOUT,
    host_drain::agent_stopping_error,
    query::QueryParameters,
    response::{HandlerResult, json, reject},
};
use crate::schema::{TrafficHoldState, encode};

/// Takes or renews a hold, which keeps traffic away from a service's new instances on this host.
///
/// The length of the `except` query parameter is not checked, because the limit on the size of the
/// request head already bounds it.
pub(super) async fn handle_take_traffic_hold(
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["except"])?;
    let lists = query.values_of("except");
    let ids = lists.iter().flat_map(|list| list.split_terminator(','));
    let ids = ids.map(|id| {
        if id.len() == FULL_ID_CHARS {
            short_id(id)
        } else {
            id
        }
    });
    let except = ids.map(str::to_owned).collect();
    send_hold_operation(member, service, TrafficHoldOperation::Take { except }).await
}

pub(super) async fn handle_end_traffic_hold(
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    send_hold_operation(member, service, TrafficHoldOperation::End).await
}

async fn send_hold_operation(
    member: &AgentCommandChannels,
    service: String,
    operation: TrafficHoldOperation,
) -> HandlerResult {
    let is_held = operation != TrafficHoldOperation::End;
    let (reply_tx, reply_rx) = oneshot::channel();
    let request = TrafficHoldRequest {
        service: service.clone(),
        operation,
        reply_tx,
    };
    let exchange = async {
        member.hold_tx.send(request).await.ok()?;
        reply_rx.await.ok()
    };
    match timeout(COMMAND_ACCEPT_TIMEOUT, exchange).await {
        Ok(Some(Ok(()))) => Ok(json(encode(&TrafficHoldState { held: is_held }))),
        Ok(Some(Err(TooManyTrafficHolds))) => {
            let message = format!(
                "cannot hold {service}: this host has the maximum of {HELD_SERVICES_MAX} holds"
            );
            reject(StatusCode::CONFLICT, message)
        }
        Ok(None) | Err(_) => agent_stopping_error(),
    }
}
