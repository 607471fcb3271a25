//! Endpoints that list, set and forget homes. A home is the host that holds a stateful service's
//! data.

use std::sync::Arc;

use axum::http::{StatusCode, request::Parts};
use catalog::{HomeError, HomeReason, InstanceRecord, Snapshot, Timestamp};
use cluster_state::data_homes::HomesReplicator;
use history::{Event, EventKind, merge::ClusterEvent};
use sys::text::format_list;

use super::{
    AgentCommandChannels, Api,
    access::remote_client,
    inventories,
    query::{QueryParameters, invalid_parameter},
    response::{HandlerResult, json, no_cache, reject},
};
use crate::schema::{Home, HomeChangeResponse, Homes, encode};

fn homes_replicator(api: &Api) -> Option<&HomesReplicator> {
    api.agent_command_channels().ok()?.homes.as_ref()
}

/// Returns the table of homes, which says which host holds each stateful service's data. It is read
/// from the replicator if there is one, and otherwise from the published view. The replicator's
/// table is updated before a command returns, whereas the view may lag behind.
fn latest_homes_table(api: &Api) -> Arc<catalog::Homes> {
    homes_replicator(api).map_or_else(
        || api.views_rx.borrow().host.homes.clone(),
        HomesReplicator::homes,
    )
}

/// Returns a history event for each time that a service's home was set or forgotten since `since`.
/// With `wanted`, only that service's events are returned.
pub(super) fn home_change_events(
    api: &Api,
    wanted: Option<&str>,
    since: Timestamp,
) -> Vec<ClusterEvent> {
    let mut events = Vec::new();
    let homes = latest_homes_table(api)
        .filtered_by_service(|service| wanted.is_none_or(|wanted| wanted == service));
    for (service, home) in homes.iter() {
        for decision in home
            .decisions()
            .iter()
            .rev()
            .filter(|decision| decision.since >= since)
        {
            let incident = EventKind::Home {
                service: service.to_owned(),
                reason: decision.describe(),
            };
            let event = Event {
                at: decision.since,
                host: decision.host.clone().unwrap_or_default(),
                kind: incident,
                delay_us: None,
            };
            events.push(ClusterEvent {
                event,
                reached: None,
            });
        }
    }
    events
}

/// Lists the homes.
pub(super) fn current_homes(api: &Api) -> Homes {
    let view = api.views_rx.borrow().clone();
    let table = latest_homes_table(api);
    let owned = |hosts: Vec<&str>| hosts.into_iter().map(str::to_owned).collect();
    let homes = table.iter().filter_map(|(service, home)| {
        let (host, decision) = (home.host()?, home.decision());
        Some(Home {
            service: service.to_owned(),
            host: host.to_owned(),
            is_member: view.catalog.members.contains_key(host),
            generation: decision.generation,
            reason: decision.reason,
            since: decision.since.to_string(),
            rivals: owned(home.conflicting_hosts()),
            former_hosts: owned(home.former_hosts()),
        })
    });
    Homes {
        homes: homes.collect(),
        older_agents: Vec::new(),
        silent: Vec::new(),
    }
}

/// Responds with the list of homes. With `probe`, first queries each home host to find those that
/// do not respond.
pub(super) async fn handle_list_homes(api: &Api, head: &Parts) -> HandlerResult {
    let probes = QueryParameters::parse(head, &["probe"])?.parse_bool("probe")?;
    let silent = match homes_replicator(api) {
        Some(replicator) if probes => replicator.sync_with_homes().await,
        _ => Vec::new(),
    };
    let homes = Homes {
        silent,
        ..current_homes(api)
    };
    Ok(no_cache(json(encode(&homes))))
}

/// Makes a host the home of a service. The request is idempotent, and repeating it informs the
/// agents that were unreachable the first time.
pub(super) async fn handle_set_home(
    api: &Api,
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    let query = QueryParameters::parse(head, &["host", "reason", "force"])?;
    let reason = match query.get("reason") {
        None | Some("command") => HomeReason::Command,
        Some("move") => HomeReason::Move,
        Some("restore") => HomeReason::Restore,
        Some(other) => {
            return Err(invalid_parameter(
                "reason",
                other,
                "command, move or restore",
            ));
        }
    };
    let snapshot = api.views_rx.borrow().catalog.clone();
    let known = current_homes(api);
    let known = known.for_service(&service);
    // Check that the service is a known stateful one only if the request comes from `sidecar home`,
    // where the user may have mistyped the name. `sidecar compose` takes the name from a Compose
    // file, so the name is valid even if the cluster has forgotten all instances of the service.
    let is_known = known.is_some()
        || running_stateful_instances(&snapshot, &service)
            .next()
            .is_some();
    if !is_known && reason == HomeReason::Command {
        let message = format!("{service:?} is not a stateful service; `sidecar home` lists them");
        return reject(StatusCode::NOT_FOUND, message);
    }
    let host = query.get("host").unwrap_or_default();
    // Accept the previous home host even if it is not a member now, so that a mistaken move can be
    // undone.
    let was_home = known.is_some_and(|home| {
        home.host == host || home.former_hosts.iter().any(|former| former == host)
    });
    if !snapshot.members.contains_key(host) && !was_home {
        let members = format_list(snapshot.members.keys());
        return Err(invalid_parameter(
            "host",
            host,
            &format!("a member: {members}"),
        ));
    }
    // Check that the new home host has a copy of the service's data. Skip the check if the request
    // has `force`. Also skip it if the home changes because of a move or a restore, since `sidecar
    // compose` has then already inspected the data.
    let is_vouched_for = query.parse_bool("force")? || reason != HomeReason::Command;
    if !is_vouched_for
        && !was_home
        && !has_service_run_on_host(api, &snapshot, &service, host).await
    {
        let message = format!(
            "{host} has no known copy of the data of {service}, so its clients would lose their data: copy the data to \
             {host} and deploy the service on it, or use --force if {host} already has the data"
        );
        return reject(StatusCode::CONFLICT, message);
    }
    apply_home_change(member, service, Some(host), reason, head).await
}

/// Whether the catalog or the host's Docker daemon shows that a service has run on that host.
async fn has_service_run_on_host(
    api: &Api,
    snapshot: &Snapshot,
    service: &str,
    host: &str,
) -> bool {
    if snapshot
        .instances()
        .any(|record| record.name == service && record.hostname == host)
    {
        return true;
    }
    let (project, name) = service.rsplit_once('/').unwrap_or_default();
    let inventories = inventories::collect_inventories(api, project).await;
    let mut services = inventories
        .for_host(host)
        .into_iter()
        .flat_map(|inventory| &inventory.services);
    services.any(|other| other.service == name)
}

/// Forgets the home of a removed service. If the service is started again, it is treated as a new
/// one.
pub(super) async fn handle_forget_home(
    api: &Api,
    member: &AgentCommandChannels,
    service: String,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    let view = api.views_rx.borrow().clone();
    if view.host.homes.get(&service).is_none() {
        let message = format!(
            "{service:?} has no home (the host with its data); `sidecar \
             home` lists the services that have one"
        );
        return reject(StatusCode::NOT_FOUND, message);
    }
    if let Some(copy) = running_stateful_instances(&view.catalog, &service).next() {
        let message = format!(
            "{service} is still running on {}, and --forget is only for removed services: stop it first",
            copy.hostname
        );
        return reject(StatusCode::CONFLICT, message);
    }
    apply_home_change(member, service, None, HomeReason::Command, head).await
}

/// Returns the running instances of a stateful service.
fn running_stateful_instances<'a>(
    snapshot: &'a Snapshot,
    service: &'a str,
) -> impl Iterator<Item = &'a InstanceRecord> {
    let records = snapshot.instances().map(AsRef::as_ref);
    records.filter(move |record: &&InstanceRecord| {
        record.name == service && record.tags.is_routed_only_at_home() && !record.is_tombstone()
    })
}

async fn apply_home_change(
    member: &AgentCommandChannels,
    service: String,
    host: Option<&str>,
    reason: HomeReason,
    head: &Parts,
) -> HandlerResult {
    let Some(replicator) = &member.homes else {
        return reject(
            StatusCode::CONFLICT,
            "this process is not a cluster member; run the command on a member",
        );
    };
    let previous = replicator.homes().host_of(&service).map(str::to_owned);
    let unconfirmed = match replicator
        .set_home(&service, host, reason, remote_client(head))
        .await
    {
        Ok(unconfirmed) => unconfirmed,
        Err(error @ HomeError::Full) => return reject(StatusCode::CONFLICT, error),
        Err(error @ HomeError::InvalidName(_)) => return reject(StatusCode::BAD_REQUEST, error),
    };
    Ok(json(encode(&HomeChangeResponse {
        service,
        host: host.map(str::to_owned),
        previous,
        unconfirmed,
        older_agents: Vec::new(),
    })))
}
