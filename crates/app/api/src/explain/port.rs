//! Explanation of a service port: the instances that ask to be served at it, and its route.

use problem::{DiagnosticStep, FindingStatus, Problem, shell_quote};
use sys::text::format_list;

use super::{
    ExplainContext, LIST_ITEMS_MAX, balancing, loopback,
    plane::{self, describe_endpoint},
    rejections, section_from_steps, unresponsive_hosts,
};
use crate::schema::{
    Endpoint, ExcludedInstance, ExplanationSection, Instance, Port, Route, Transport,
    UnroutedReason,
};

pub(super) fn explain_service_port(port: u16, context: &ExplainContext) -> ExplanationSection {
    let mut routes = context
        .routes
        .routes
        .iter()
        .chain(&context.routes.udp_routes);
    let route = routes.find(|route| route.service_port == port);
    let mut steps = route
        .map(|route| endpoint_steps(route, context))
        .unwrap_or_default();
    let excluded = context.routes.excluded.iter();
    let excluded: Vec<_> = excluded
        .filter(|exclusion| exclusion.service_port == port)
        .collect();
    let listed = excluded.iter().take(LIST_ITEMS_MAX);
    steps.extend(listed.flat_map(|exclusion| excluded_instance_steps(exclusion, context)));
    let claims = context.instances.iter().filter(|instance| {
        instance
            .ports_with_service_port()
            .any(|claim| claim.service_port == port)
            && !instance.is_alive()
            && (!instance.is_tombstone() || route.is_none())
    });
    let claims: Vec<&Instance> = claims.take(LIST_ITEMS_MAX).collect();
    for instance in &claims {
        let what = format!(
            "{} is {}",
            display_name(instance),
            instance.display_status()
        );
        let claim = Problem::warning("claim", what).with_command(explain_command(&instance.id));
        steps.push(claim.into());
    }
    if let Some(route) = route {
        let instances = context.instances.iter();
        let of_owner = instances.filter(|instance| instance.name == route.service);
        steps.extend(loopback::loopback_tunnel_step(of_owner, port));
        steps.extend(unresponsive_hosts::unresponsive_host_route_steps(route));
        steps.extend(balancing::route_balancing_steps(route, context));
        steps.extend(plane::data_plane_steps(route, context));
        steps.extend(plane::kernel_and_haproxy_steps(route, context));
        steps.extend(rejections::rejected_client_steps(route, context));
        return section_from_steps(format!("service port {port} of {}", route.service), steps);
    }
    let is_left_out = |instance: &&Instance| {
        instance.is_tombstone() || excluded.iter().any(|other| other.id == instance.id)
    };
    let no_route = Problem::failed("route", format!("{port} has no route"));
    let no_route = match context
        .waiting_for_startup_reason()
        .filter(|_| context.routes.routes.is_empty())
    {
        Some(cause) => no_route.with_cause(cause),
        None if excluded.iter().any(|exclusion| exclusion.needs_tunnel()) => {
            no_route.with_cause("this host has no tunnel to its instances")
        }
        None if !excluded.is_empty() && claims.iter().all(is_left_out) => {
            no_route.with_cause("all instances with this service port are excluded or gone")
        }
        None if !excluded.is_empty() => no_route
            .with_cause("the service that owns it has no healthy instance, so clients get 503")
            .with_remedy("fix or remove that service's instances"),
        None if !claims.is_empty() => {
            no_route.with_cause("no instance with this service port is Alive")
        }
        None => {
            steps.extend(mistaken_port_hint(port, context));
            steps.extend(context.discovery_diagnostic_steps(&[&port.to_string()]));
            let no_route = no_route.with_cause("no instance in the cluster has this service port");
            match steps.iter().any(|step| step.fix.is_some()) {
                true => no_route,
                false => no_route
                    .with_remedy("to list the service ports in use")
                    .with_command("sidecar services"),
            }
        }
    };
    steps.push(no_route.into());
    section_from_steps(format!("service port {port}"), steps)
}

/// Reports the port conflicts at the service port of `claim`. If several services ask for the same
/// service port, only one gets it, and the instances of the others are left out of the routes. The
/// steps describe those instances.
pub(super) fn port_conflict_steps(claim: &Port, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let excluded = context.routes.excluded.iter();
    let conflicts = excluded.filter(|other| {
        other.reason == UnroutedReason::PortOwned
            && other.service_port == claim.service_port
            && (other.protocol == Transport::Udp) == (claim.kind == Transport::Udp)
    });
    let listed = conflicts.take(LIST_ITEMS_MAX);
    listed
        .flat_map(|conflict| excluded_instance_steps(conflict, context))
        .collect()
}

fn excluded_instance_steps(
    exclusion: &ExcludedInstance,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let (service, id, hostname) = (&exclusion.service, &exclusion.id, &exclusion.hostname);
    let what = format!("{service} {id} at {hostname} is excluded");
    let fallback = Problem::warning("excluded", what).with_cause(&exclusion.explanation);
    context.problem_steps_or_fallback("route", id, fallback.with_command(explain_command(id)))
}

fn explain_command(id: &str) -> String {
    format!("sidecar explain {}", shell_quote(id))
}

/// Returns an instance's display name: service, ID and host.
pub(super) fn display_name(instance: &Instance) -> String {
    format!("{} {} at {}", instance.name, instance.id, instance.hostname)
}

/// Reports the endpoints of a route, and which of them the clients of this host use.
fn endpoint_steps(route: &Route, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let (port, service, mode) = (route.service_port, &route.service, &route.mode);
    let (endpoints, reserve) = (&route.endpoints, &route.reserve);
    let name = |endpoint: &Endpoint| {
        let Endpoint { id, hostname, .. } = endpoint;
        format!("{} ({id} at {hostname})", describe_endpoint(endpoint))
    };
    let list = format_list(endpoints.iter().map(name));
    let what = format!("{port} routes to {service} in mode {mode}: {list}");
    let mut steps = vec![DiagnosticStep::ok("route", what)];
    let all = || endpoints.iter().chain(reserve);
    let has_endpoint = |peer: &str| all().any(|endpoint| endpoint.hostname == peer);
    steps.extend(context.unreachable_peer_steps(FindingStatus::Warning, has_endpoint));
    if steps.len() == 1 && !reserve.is_empty() {
        let (used, all) = (endpoints.len(), endpoints.len() + reserve.len());
        let what = format!("clients of this host use the nearest {used} of {all} instances");
        let locality = Problem::warning("locality", what)
            .with_cause("the others are used only if none of these responds");
        steps.push(DiagnosticStep::from(locality).into_passed());
    }
    steps
}

/// Reports an instance that itself listens on `port`. The user may have mistaken the instance's own
/// port for its service port.
fn mistaken_port_hint(port: u16, context: &ExplainContext) -> Option<DiagnosticStep> {
    let listens = |instance: &&Instance| instance.ports.iter().any(|real| real.port == port);
    let mut listening = context.instances.iter().filter(listens);
    let instance = listening.find(|instance| !instance.is_tombstone())?;
    let ports = Vec::from_iter(instance.service_ports().iter().map(u16::to_string));
    let cause = match ports.as_slice() {
        [] => "it has no service port".to_owned(),
        ports => format!("its service port is {}", ports.join(", ")),
    };
    let what = format!("{port} is the real port of {}", display_name(instance));
    Some(Problem::warning("port", what).with_cause(cause).into())
}
