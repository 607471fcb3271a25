//! Explanation steps for instances that stay in their routes while their host is unresponsive.

use catalog::SILENT_HOST_GRACE_PERIOD;
use problem::{DiagnosticStep, Problem};

use super::{ExplainContext, LIST_ITEMS_MAX};
use crate::schema::{Endpoint, Instance, Route};

/// Reports the instances of a route whose hosts are unresponsive.
pub(super) fn unresponsive_host_route_steps(route: &Route) -> impl Iterator<Item = DiagnosticStep> {
    let listed = route.silent.iter().take(LIST_ITEMS_MAX);
    listed.map(|endpoint| unresponsive_host_step(route, endpoint))
}

/// Reports the routes that still contain this instance although its host is unresponsive.
pub(super) fn unresponsive_host_instance_steps(
    instance: &Instance,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let is_instance =
        |endpoint: &&Endpoint| endpoint.hostname == instance.hostname && endpoint.id == instance.id;
    let routes = context.routes_of(&instance.name);
    let steps = routes.filter_map(|route| {
        Some(unresponsive_host_step(
            route,
            route.silent.iter().find(is_instance)?,
        ))
    });
    steps.take(LIST_ITEMS_MAX).collect()
}

fn unresponsive_host_step(
    route: &Route,
    Endpoint { id, hostname, .. }: &Endpoint,
) -> DiagnosticStep {
    let is_used_by_all = route
        .endpoints
        .iter()
        .any(|used| used.hostname == *hostname);
    let who = if is_used_by_all {
        "clients"
    } else {
        "sessions"
    };
    let (port, grace) = (route.service_port, SILENT_HOST_GRACE_PERIOD.as_secs());
    Problem::warning(
        "route",
        format!("{who} of {port} wait for {id} at {hostname}"),
    )
    .with_cause(format!(
        "that host does not respond; it has {grace} s to return after it was declared dead"
    ))
    .with_command("sidecar members")
    .into()
}
