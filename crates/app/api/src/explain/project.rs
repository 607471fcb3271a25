//! Explanation steps for an instance of a Compose project.
//!
//! The steps cover the instance's *named ports*: the ports at which the project's other services
//! reach it by service name. They also cover the route from this host's stand-in for the service to
//! the instance.

use problem::{DiagnosticStep, FindingStatus, Problem};
use routes::{DATA_AT_RISK_COMPONENT, REDEPLOY_REMEDY, departed_home_remedy};
use sys::text::{format_list_up_to, format_timestamp_millis, pluralize};

use super::{
    DOCTOR_COMMAND, ExplainContext, LIST_ITEMS_MAX, balancing, local_ports,
    plane::describe_endpoint, rejections,
};
use crate::{
    durations::format_age,
    schema::{Endpoint, Instance, InstanceStatus, Mode, Port, Route, Transport, UnroutedReason},
};

/// Reports the ports at which the other services of the instance's Compose project reach it by
/// service name.
pub(super) fn compose_name_port_steps(instance: &Instance) -> Vec<DiagnosticStep> {
    let Some(project) = &instance.project else {
        return Vec::new();
    };
    let what = match instance.ports_behind_stand_ins().next() {
        None => "it declares no port, and its agent has seen none that other containers can reach"
            .to_owned(),
        Some(_) => {
            let addresses = instance
                .ports_behind_stand_ins()
                .map(|port| format_named_port(instance, port));
            format!(
                "project {} calls it at {}",
                project.name,
                format_list_up_to(addresses, LIST_ITEMS_MAX)
            )
        }
    };
    vec![DiagnosticStep::ok("ports", what)]
}

/// Reports a stateful service's home (the host that holds its data), and any extra copies of the
/// data on other hosts. An extra copy on `host` is reported as a failure, because an instance that
/// uses such a copy gets no traffic.
pub(super) fn data_home_steps(
    service: &str,
    host: Option<&str>,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let mut steps = Vec::new();
    if let Some(home) = context.homes.for_service(service) {
        let what = format!(
            "its home is {} since {} ({} ago): {}",
            home.host,
            format_timestamp_millis(&home.since),
            format_age(&home.since, &context.overview.now),
            home.reason.explanation()
        );
        let mut instances = context.instances.iter();
        let runs_there = instances.any(|instance| {
            instance.name == service && instance.hostname == home.host && !instance.is_tombstone()
        });
        // If the service does not run on its home (the host that holds its data), report only a
        // warning. An instance that was started on another host with `--force` may still serve
        // clients, and the other steps show whether one does.
        let fault = Problem::warning("home", &what);
        steps.push(match (home.is_member, runs_there) {
            (true, true) => DiagnosticStep::ok("home", what),
            (true, false) => fault
                .with_cause("the service is not running on that host")
                .with_remedy(format!("on {}, {REDEPLOY_REMEDY}", home.host))
                .into(),
            (false, _) => fault
                .with_cause("the agent of that host has stopped or left")
                .with_remedy(departed_home_remedy(service))
                .into(),
        });
        steps.extend(context.current_problems_as_steps(
            (DATA_AT_RISK_COMPONENT, ""),
            "data",
            FindingStatus::Warning,
        ));
    }
    let mut excluded = context.routes.excluded.iter();
    let is_second_copy = excluded.any(|exclusion| {
        exclusion.reason == UnroutedReason::SecondCopy
            && exclusion.service == service
            && Some(&*exclusion.hostname) == host
    });
    let state = if is_second_copy {
        FindingStatus::Failed
    } else {
        FindingStatus::Warning
    };
    steps.extend(context.current_problems_as_steps(
        (DATA_AT_RISK_COMPONENT, service),
        "data",
        state,
    ));
    steps.extend(context.current_problems_as_steps(
        ("compose", service),
        "data",
        FindingStatus::Warning,
    ));
    steps
}

/// Whether the instance gets connections under its Compose service name although its health check
/// does not pass. That happens while the service has no healthy instance.
pub(super) fn is_unhealthy_fallback(instance: &Instance, context: &ExplainContext) -> bool {
    let routes = context.routes.named_routes.iter();
    let mut endpoints = routes.flat_map(|route| route.endpoints.iter().chain(&route.reserve));
    matches!(
        instance.status,
        InstanceStatus::Unknown | InstanceStatus::Unhealthy
    ) && endpoints
        .any(|endpoint| endpoint.hostname == instance.hostname && endpoint.id == instance.id)
}

/// Reports whether this host routes to the instance's named ports: the ports at which the other
/// services of its Compose project reach it by service name.
pub(super) fn compose_name_routing_steps(
    instance: &Instance,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let ports = instance.ports_behind_stand_ins().take(LIST_ITEMS_MAX);
    let mut steps =
        Vec::from_iter(ports.flat_map(|port| compose_port_steps(instance, port, context)));
    if steps.is_empty() {
        return steps;
    }
    let stand_in = context.proxy.stand_ins.get(&instance.name);
    if let (Some(guest), None) = (&context.overview.guest, stand_in) {
        let ports = instance.ports_behind_stand_ins().take(LIST_ITEMS_MAX);
        let served = |port: &Port| {
            local_ports::forwarded_port_steps(
                guest,
                &instance.name,
                port.port,
                port.kind == Transport::Udp,
            )
        };
        steps.extend(local_ports::downgrade_partial_failures(
            ports.flat_map(served).collect(),
        ));
        return steps;
    }
    steps.extend(context.current_problems_as_steps(
        ("compose", ""),
        "stand-in",
        FindingStatus::Failed,
    ));
    steps.push(match stand_in {
        Some(ports) => DiagnosticStep::ok(
            "stand-in",
            format!(
                "the proxy serves {} of its stand-in",
                pluralize(ports.len(), "port")
            ),
        ),
        None => {
            let absent = Problem::warning(
                "stand-in",
                "this host has no active stand-in (forwarding container) for the service",
            )
            .with_remedy(format!(
                "no action is needed unless containers on this host use the service; if they do, {REDEPLOY_REMEDY}"
            ));
            DiagnosticStep::from(absent).into_passed()
        }
    });
    steps
}

fn compose_port_steps(
    instance: &Instance,
    port: &Port,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let address = format_named_port(instance, port);
    let is_instance = |hostname: &str, id: &str| hostname == instance.hostname && id == instance.id;
    let is_endpoint = |endpoint: &&Endpoint| is_instance(&endpoint.hostname, &endpoint.id);
    let route = context.routes.named_routes.iter().find(|route| {
        route.service == instance.name
            && route.service_port == port.port
            && (route.mode == Mode::Udp) == (port.kind == Transport::Udp)
    });
    if let Some(route) = route {
        if let Some(endpoint) = route.endpoints.iter().find(is_endpoint) {
            let endpoints = pluralize(route.endpoints.len(), "endpoint");
            let what = format!(
                "{address} routes to {}, 1 of {endpoints}, mode {}",
                describe_endpoint(endpoint),
                route.mode
            );
            let mut steps = vec![DiagnosticStep::ok("route", what)];
            steps.extend(non_http_clients_step(route, context));
            return steps;
        }
        if let Some(standby) = balancing::standby_backup_step(route, instance) {
            return vec![standby];
        }
        if route.reserve.iter().any(|endpoint| is_endpoint(&endpoint)) {
            let what = format!("{address} routes to nearer instances; this one is in reserve");
            return vec![DiagnosticStep::ok("route", what)];
        }
    }
    let unrouted = Problem::failed("route", format!("{address} does not route to it"));
    let unrouted = unrouted.with_cause(context.waiting_for_startup_reason().unwrap_or_default());
    context.problem_steps_or_fallback("route", &instance.id, unrouted.with_command(DOCTOR_COMMAND))
}

/// Warns if a route is in `http` mode, but the clients that use it through this host's stand-in do
/// not seem to speak HTTP.
fn non_http_clients_step(route: &Route, context: &ExplainContext) -> Option<DiagnosticStep> {
    let mut ports = context.proxy.stand_ins.get(&route.service)?.iter();
    let port =
        ports.find(|port| port.service_port == route.service_port && port.mode == route.mode)?;
    let fix = "deploy it without `http: true` or --http";
    rejections::non_http_clients_warning(route, port, fix).map(DiagnosticStep::from)
}

/// Formats a named port as `db:5432` or `dns:53/udp`.
fn format_named_port(instance: &Instance, port: &Port) -> String {
    let service = instance.compose_service_name().unwrap_or_default();
    let suffix = if port.kind == Transport::Udp {
        "/udp"
    } else {
        ""
    };
    format!("{service}:{}{suffix}", port.port)
}
