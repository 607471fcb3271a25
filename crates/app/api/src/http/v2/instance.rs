//! `/api/v2/instances/HOST/ID`: all that this agent knows about one instance.

use std::{collections::BTreeSet, net::SocketAddr};

use axum::http::{StatusCode, request::Parts};
use catalog::{InstanceRecord, Protocol};
use proxy::builtin::BuiltinProxyStatus;
use routes::{Endpoint, RouteExclusion, Routes, RoutingView};

use super::uncached_json;
use crate::{
    http::{
        Api,
        response::{HandlerResult, reject},
        routes_response,
    },
    schema::{Instance, InstanceDetail, InstanceRoute, UnroutedReason, encode},
};

/// Handles a request for an instance. The response has no entity tag: the result of a health check
/// differs each time.
pub(super) async fn handle_instance_detail(
    api: &Api,
    hostname: &str,
    id: &str,
    head: &Parts,
) -> HandlerResult {
    let view = api.views_rx.borrow().clone();
    let dead = view.catalog.departed.get(hostname);
    let of_dead_host = || dead?.instances.iter().find(|instance| instance.id == id);
    let Some(record) = view
        .catalog
        .instance_by_host_and_id(hostname, id)
        .or_else(of_dead_host)
    else {
        let message = format!("there is no instance {id} on host {hostname}");
        return reject(StatusCode::NOT_FOUND, message);
    };
    let trust_level = api.access.audience_of(head);
    let failures = api
        .fetch_check_failures(&view.catalog, vec![record], trust_level)
        .await;
    let check = api.local.health_check_of(id, trust_level);
    let is_own = *hostname == *view.catalog.hostname;
    let claims = record.port_list().iter();
    let claims =
        claims.filter(|port| port.service_port > 0 && port.protocol() == Some(Protocol::Tcp));
    let claims: BTreeSet<u16> = claims.map(|port| port.service_port).collect();
    let routes = claims.into_iter().map(|service_port| {
        let (reason, explanation) = why_unrouted(record, service_port, &view.routes).unzip();
        InstanceRoute {
            service_port,
            routed: reason.is_none(),
            reason,
            explanation,
        }
    });
    Ok(uncached_json(encode(&InstanceDetail {
        version: view.catalog.changes,
        instance: Instance::from_record(&view.catalog, record),
        check: check.filter(|_| is_own),
        check_at_host: is_own,
        failure: failures.into_values().next(),
        routes: routes.collect(),
        called_ports: ports_reached_by_proxy(record, &view, &api.local.proxy_status()),
    })))
}

fn ports_reached_by_proxy(
    record: &InstanceRecord,
    view: &RoutingView,
    proxy: &BuiltinProxyStatus,
) -> BTreeSet<u16> {
    // Report no ports as reached if the instance is on another host or was removed. The proxy's
    // statistics are looked up by address, and on this host the instance's address may belong to a
    // different container.
    if *record.hostname != *view.catalog.hostname || record.is_tombstone() {
        return BTreeSet::new();
    }
    let ports = record.port_list().iter();
    let ports =
        ports.filter(|port| port.has_host_only_address() && port.protocol() == Some(Protocol::Tcp));
    let addresses = ports.filter_map(|port| {
        Some(SocketAddr::new(
            InstanceRecord::port_ip_address(port)?,
            port.port,
        ))
    });
    let called = addresses.filter(|address| {
        proxy.has_instance_been_called(
            &record.name,
            view.host.local_address_for(Protocol::Tcp, *address),
        )
    });
    called.map(|address| address.port()).collect()
}

/// Returns why a port is not routed to an instance, as an identifier and as a sentence; `None` if
/// it is routed.
fn why_unrouted(
    record: &InstanceRecord,
    port: u16,
    routes: &Routes,
) -> Option<(UnroutedReason, String)> {
    let is_instance = |hostname: &str, id: &str| hostname == record.hostname && id == record.id;
    let is_endpoint = |endpoint: &Endpoint| is_instance(&endpoint.hostname, &endpoint.id);
    let route = routes.by_port.get(&port);
    if route.is_some_and(|route| route.endpoints.iter().any(is_endpoint)) {
        return None;
    }
    if !record.is_alive() {
        let status = record.status;
        let message = format!("only alive instances are routed, this one is {status}");
        return Some((UnroutedReason::NotAlive, message));
    }
    if route.is_some_and(|route| route.reserve.iter().any(is_endpoint)) {
        let message = "the clients of this host use nearer instances; this one is in reserve";
        return Some((UnroutedReason::Reserve, message.to_owned()));
    }
    let balancing = route.and_then(|route| route.balancing.as_ref());
    if balancing.is_some_and(|balancing| balancing.standby.iter().any(is_endpoint)) {
        return Some((
            UnroutedReason::Standby,
            "it is a backup, and another instance is healthy".to_owned(),
        ));
    }
    let Some(RouteExclusion { reason, .. }) = routes.excluded.iter().find(|exclusion| {
        exclusion.service_port == port && is_instance(&exclusion.hostname, &exclusion.id)
    }) else {
        let message = "this agent has not computed its route yet: the instance or the agent may have just started";
        return Some((UnroutedReason::Pending, message.to_owned()));
    };
    Some((routes_response::to_api_reason(reason), reason.to_string()))
}
