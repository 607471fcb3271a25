//! Commands to drain and undrain the whole host, for a reboot or before the host is retired.
//!
//! A drain waits until all hosts have confirmed it, and then until the open connections have
//! closed. An undrain waits until the health checks pass, and then until all hosts have confirmed
//! it. Instances without a proxied port are drained too, but neither command waits for them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::http::{StatusCode, request::Parts};
use catalog::InstanceRecord;
use cluster_state::{
    drains::drains_file::StoredDrains,
    writer::{ConfirmRoutingRequest, DrainOperation, HostDrainRequest},
};
use routes::RoutingView;
use sys::text::format_list_up_to;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

use super::{
    AgentCommandChannels, Api,
    commands::{COMMAND_ACCEPT_TIMEOUT, await_drain_state_saved, parse_timeout_and_wait},
    open_connections::{OpenConnections, await_connections_closed},
    query::QueryParameters,
    response::{HandlerResult, JSON_CONTENT_TYPE, reject, response_with_body},
    v2::wait::is_alive_and_routed,
};
use crate::schema::{HostAcknowledgements, HostDrainInstance, HostDrainResponse, encode};

/// How long a drain or undrain of the host waits for its effect if the request has no `wait`
/// parameter.
const DEFAULT_DRAIN_WAIT: Duration = Duration::from_secs(30);
/// Minimum time to wait for the other hosts' confirmations, even if an earlier step has used up the
/// requested `wait`.
const HOST_CONFIRMATION_WAIT_MIN: Duration = Duration::from_secs(1);
/// Maximum number of instances per request that asks the other hosts to confirm their routes.
const CONFIRMATION_BATCH_MAX: usize = 256;
/// Maximum number of services named in a rejection, and of clients named for one instance.
const SERVICES_IN_MESSAGE_MAX: usize = 16;
const CLIENTS_IN_MESSAGE_MAX: usize = 4;

pub(super) async fn handle_drain_host(
    api: &Api,
    member: &AgentCommandChannels,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["timeout", "wait", "force"])?;
    let (timeout, wait) = parse_timeout_and_wait(&query)?;
    let is_forced = query.parse_bool("force")?;
    let until = Instant::now() + wait.unwrap_or(DEFAULT_DRAIN_WAIT);
    let before = await_view_after_startup(api, until).await?;
    let mut protected = proxied_local_instances(&before);
    protected.retain(|record| !is_forced && is_alive_and_routed(&before.routes, record));
    require_other_serving_hosts(&protected, &before)?;

    let stored_drains = send_drain_operation(member, DrainOperation::Drain { timeout }).await?;
    let instances = proxied_local_instances(&current_view(api));
    let applied = collect_confirmations(api, &instances, false, until).await?;
    // Now that the drain is in force, check again that other hosts still serve this host's
    // services, and undo the drain if they do not. Those hosts may have been drained at the same
    // time.
    if let Err(rejection) = require_other_serving_hosts(&protected, &current_view(api)) {
        send_drain_operation(member, DrainOperation::Undrain).await?;
        return Err(rejection);
    }
    let connections = await_connections_closed(&current_view(api), &instances, until).await;
    host_drain_response(
        api,
        member,
        &stored_drains,
        &instances,
        connections,
        applied,
    )
    .await
}

pub(super) async fn handle_undrain_host(
    api: &Api,
    member: &AgentCommandChannels,
    head: &Parts,
) -> HandlerResult {
    let (_, wait) = parse_timeout_and_wait(&QueryParameters::parse(head, &["wait"])?)?;
    let until = Instant::now() + wait.unwrap_or(DEFAULT_DRAIN_WAIT);
    await_view_after_startup(api, until).await?;
    let stored_drains = send_drain_operation(member, DrainOperation::Undrain).await?;
    let mut views_rx = api.views_rx.clone();
    // A timeout is not an error: the response then shows which instances are still unhealthy.
    let _ = timeout_at(
        until,
        views_rx.wait_for(|view| are_local_instances_healthy(view)),
    )
    .await;

    let view = current_view(api);
    let instances = proxied_local_instances(&view);
    let mut routed = instances.clone();
    routed.retain(|record| {
        is_alive_and_routed(&view.routes, record) && !record.has_port_without_tunnel()
    });
    let applied = collect_confirmations(api, &routed, true, until).await?;
    host_drain_response(
        api,
        member,
        &stored_drains,
        &instances,
        vec![None; instances.len()],
        applied,
    )
    .await
}

/// Waits until the clients of this host's stopping instances have moved to instances on other
/// hosts. Gives up after `within`.
pub async fn await_clients_moved(api: &Api, within: Duration) {
    let until = Instant::now() + within;
    let mut views_rx = api.views_rx.clone();
    // Errors and timeouts are ignored in this function, because the host shuts down anyway.
    let _ = timeout_at(
        until,
        views_rx.wait_for(|view| has_only_unique_services(view)),
    )
    .await;
    let view = current_view(api);
    let mut instances = proxied_local_instances(&view);
    instances.retain(|record| !record.is_alive());
    let _ = collect_confirmations(api, &instances, false, until).await;
    await_connections_closed(&view, &instances, until).await;
}

/// Returns whether this host is left with only services whose clients cannot move elsewhere. That
/// is so if each of its healthy proxied instances belongs to a service with a port that no other
/// host serves.
fn has_only_unique_services(view: &RoutingView) -> bool {
    let mut serving = proxied_local_instances(view);
    serving.retain(|record| record.is_alive());
    let last = services_served_only_here(&serving, view);
    serving.iter().all(|record| last.contains(&*record.name))
}

fn current_view(api: &Api) -> Arc<RoutingView> {
    api.views_rx.borrow().clone()
}

/// Waits until the agent has finished starting, so that its catalog includes both the local
/// instances and those of other hosts.
async fn await_view_after_startup(api: &Api, until: Instant) -> HandlerResult<Arc<RoutingView>> {
    let mut views_rx = api.views_rx.clone();
    match timeout_at(until, views_rx.wait_for(|view| view.is_routing)).await {
        Ok(Ok(view)) => Ok(view.clone()),
        _ => reject(
            StatusCode::SERVICE_UNAVAILABLE,
            "the agent is still starting, and nothing has changed; try again",
        ),
    }
}

/// Returns this host's instances that have a proxied port, without those that are gone.
fn proxied_local_instances(view: &RoutingView) -> Vec<Arc<InstanceRecord>> {
    let host = view.catalog.hosts.get(&*view.catalog.hostname);
    let records = host.into_iter().flat_map(|host| host.instances());
    let records = records.filter(|record| {
        !record.is_tombstone() && record.port_list().iter().any(catalog::Port::is_routable)
    });
    records.cloned().collect()
}

/// Whether all proxied instances of this host are healthy, apart from those that were drained
/// individually.
fn are_local_instances_healthy(view: &RoutingView) -> bool {
    let mut instances = proxied_local_instances(view).into_iter();
    instances.all(|record| record.is_alive_or_draining())
}

/// Returns the names of the services in `instances` that have at least one port which no other host
/// serves. Another host serves a port only if it has a healthy, routed instance with that port, and
/// this host can connect to it.
fn services_served_only_here<'a>(
    instances: &'a [Arc<InstanceRecord>],
    view: &'a RoutingView,
) -> BTreeSet<&'a str> {
    let mut ports = BTreeSet::from_iter(
        instances
            .iter()
            .flat_map(|record| routable_service_ports(record)),
    );
    for other in view.catalog.instances() {
        let is_reachable_peer = *other.hostname != *view.catalog.hostname
            && !view.host.unreachable_members.contains(&other.hostname);
        for port in routable_service_ports(other) {
            if is_reachable_peer
                && ports.contains(&port)
                && is_alive_and_routed(&view.routes, other)
            {
                ports.remove(&port);
            }
        }
    }
    ports.into_iter().map(|(name, ..)| name).collect()
}

/// Returns the service name, protocol and service port number of each routable port of an instance.
/// The number is 0 for a port that is reached only by Compose service name.
fn routable_service_ports(record: &InstanceRecord) -> impl Iterator<Item = (&str, &str, u16)> {
    let claims = record.port_list().iter();
    let claims = claims.filter(|port| port.is_routable());
    claims.map(|port| (&*record.name, &*port.kind, port.service_port))
}

/// Fails if one of these instances belongs to a service that no other host serves.
fn require_other_serving_hosts(
    instances: &[Arc<InstanceRecord>],
    view: &RoutingView,
) -> HandlerResult<()> {
    let services = services_served_only_here(instances, view);
    if services.is_empty() {
        return Ok(());
    }
    let names = format_list_up_to(&services, SERVICES_IN_MESSAGE_MAX);
    let host = &view.catalog.hostname;
    // For a stateful service, do not advise starting a second instance: it would not have the data.
    let has_data = instances
        .iter()
        .any(|record| record.tags.stores_local_data() && services.contains(record.name.as_str()));
    let remedy = if has_data {
        "move the stateful services first (see docs/guides/databases.md)"
    } else {
        "start a reachable instance with the same ServicePorts on another host"
    };
    let message = format!(
        "{host} is not drained: no other host has a healthy instance of {names}; {remedy}, or accept the outage with \
         --force (in the API, force=true)"
    );
    reject(StatusCode::CONFLICT, message)
}

/// Sends a drain or undrain of the whole host to the catalog writer. When this function returns,
/// the published catalog and routes already reflect the operation.
async fn send_drain_operation(
    member: &AgentCommandChannels,
    operation: DrainOperation,
) -> HandlerResult<StoredDrains> {
    let (reply_tx, reply_rx) = oneshot::channel();
    let exchange = async {
        let request = HostDrainRequest {
            operation,
            reply_tx,
        };
        member.host_drain_tx.send(request).await.ok()?;
        reply_rx.await.ok()
    };
    match timeout(COMMAND_ACCEPT_TIMEOUT, exchange).await {
        Ok(Some(stored_drains)) => Ok(stored_drains),
        _ => agent_stopping_error(),
    }
}

pub(super) fn agent_stopping_error<T>() -> HandlerResult<T> {
    reject(
        StatusCode::SERVICE_UNAVAILABLE,
        "the agent is stopping or does not answer",
    )
}

/// Asks all hosts to confirm their routing of `instances`. With `is_routed`, each host confirms
/// that it routes to all of them; otherwise, that it routes to none.
async fn collect_confirmations(
    api: &Api,
    instances: &[Arc<InstanceRecord>],
    is_routed: bool,
    until: Instant,
) -> HandlerResult<HostAcknowledgements> {
    let until = until.max(Instant::now() + HOST_CONFIRMATION_WAIT_MIN);
    let [mut confirmed, mut unconfirmed, mut not_asked] = [(); 3].map(|()| BTreeSet::new());
    for batch in instances.chunks(CONFIRMATION_BATCH_MAX) {
        let (applied_tx, applied_rx) = oneshot::channel();
        let keys = batch
            .iter()
            .map(|record| (record.hostname.clone(), record.id.clone()));
        let request = ConfirmRoutingRequest {
            instances: keys.collect(),
            is_routed,
            timeout: until.saturating_duration_since(Instant::now()),
            applied_tx,
        };
        api.routing_tx
            .send(request)
            .await
            .or_else(|_| agent_stopping_error())?;
        let applied = applied_rx.await.or_else(|_| agent_stopping_error())?;
        confirmed.extend(applied.confirmed_hosts().cloned());
        unconfirmed.extend(applied.unconfirmed);
        not_asked.extend(applied.not_asked);
    }
    Ok(HostAcknowledgements {
        confirmed: confirmed.difference(&unconfirmed).cloned().collect(),
        unconfirmed: unconfirmed.into_iter().collect(),
        not_asked: not_asked.into_iter().collect(),
    })
}

async fn host_drain_response(
    api: &Api,
    member: &AgentCommandChannels,
    stored_drains: &StoredDrains,
    instances: &[Arc<InstanceRecord>],
    connections: Vec<OpenConnections>,
    applied: HostAcknowledgements,
) -> HandlerResult {
    // Revision 0 means that nothing has changed since startup, so there is nothing to save.
    let saved = stored_drains.revision == 0
        || await_drain_state_saved(member, stored_drains.revision).await;
    let view = current_view(api);
    let mut down = services_served_only_here(instances, &view);
    for record in instances.iter().filter(|record| record.is_alive()) {
        down.remove(&*record.name);
    }
    let described = instances.iter().zip(connections).map(|(record, open)| {
        let clients =
            BTreeSet::from_iter(open.iter().flatten().map(|connection| connection.client));
        HostDrainInstance {
            id: record.id.clone(),
            name: record.name.clone(),
            status: record.status.into(),
            connections: open.as_ref().map(BTreeSet::len),
            clients: clients.into_iter().take(CLIENTS_IN_MESSAGE_MAX).collect(),
        }
    });
    let document = encode(&HostDrainResponse {
        hostname: view.catalog.hostname.to_string(),
        drained: stored_drains.host.is_some(),
        until: stored_drains.host.and_then(|drain| drain.until),
        saved,
        instances: described.collect(),
        down: down.into_iter().map(str::to_owned).collect(),
        applied,
    });
    Ok(response_with_body(
        StatusCode::ACCEPTED,
        JSON_CONTENT_TYPE,
        document,
    ))
}
