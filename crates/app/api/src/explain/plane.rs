//! Explanation steps for the data plane that serves a route.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use drivers::kernel::KernelSyncState;
use problem::{DiagnosticStep, FindingStatus, Problem, Severity, shell_quote};
use proxy::builtin::{FaultKind, InstanceFault};
use routes::{InterceptionMode, PrivatePortReason};
use sys::text::pluralize;

use super::{DOCTOR_COMMAND, ExplainContext, LIST_ITEMS_MAX, local_ports};
use crate::schema::{DataPlaneName, Endpoint, Instance, Mode, ProxyPort, Route};

/// Reports whether the data plane of this host serves a route.
pub(super) fn data_plane_steps(route: &Route, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let (plane, port) = (&context.overview.proxy.plane, route.service_port);
    if let Some(guest) = &context.overview.guest {
        return local_ports::forwarded_port_steps(
            guest,
            &route.service,
            port,
            route.mode == Mode::Udp,
        );
    }
    let ip = context.overview.proxy.bind_ip;
    let at = SocketAddr::new(ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)), port);
    // Even if another data plane (such as HAProxy or Envoy) is configured, the built-in proxy
    // serves some routes: UDP routes, routes that need a tunnel or lead to an address that is valid
    // only on its own host, routes with load-balancing labels, and any ports that the other data
    // plane does not take.
    let other = external_data_plane_state(plane, context)
        .filter(|_| route.mode != Mode::Udp && !needs_builtin_proxy(route));
    let mut steps = match (proxy_port_of(route, context), other) {
        _ if *plane == DataPlaneName::None => {
            let mut steps = companion_steps(route, context);
            let private = private_port_steps(route, context);
            steps.retain(|step| private.is_empty() || step.state != FindingStatus::Ok);
            steps.extend(private);
            steps
        }
        (Some(listener), _) if listener.listening => {
            let interception = match listener.intake {
                Some(InterceptionMode::Steered) => ", steered by BPF",
                Some(InterceptionMode::Redirected) => ", redirected by nf_tables",
                Some(InterceptionMode::Direct) => ", bound to that number",
                None => "",
            };
            let protocol = if route.mode == Mode::Udp {
                " for UDP"
            } else {
                ""
            };
            let what = format!("the built-in proxy listens on {at}{protocol}{interception}");
            vec![DiagnosticStep::ok("proxy", what)]
        }
        (Some(listener), _) => {
            let cause = listener.trouble.as_deref();
            let what = format!("the built-in proxy does not listen on {at}");
            let fallback = Problem::failed("proxy", what).with_cause(
                cause.unwrap_or("the port is not open yet, so try again in a few seconds"),
            );
            context.problem_steps_or_fallback(
                "services",
                &port.to_string(),
                fallback.with_command(DOCTOR_COMMAND),
            )
        }
        (None, Some(None)) => vec![DiagnosticStep::ok("proxy", format!("{plane} serves {at}"))],
        (None, Some(Some(error))) => {
            let fallback =
                Problem::failed("proxy", format!("{plane} does not serve {at} correctly"));
            context.problem_steps_or_fallback(
                plane.as_str(),
                "",
                fallback.with_cause(error).with_command(DOCTOR_COMMAND),
            )
        }
        (None, None) => {
            let fallback = Problem::failed("proxy", format!("no data plane listens on {at}"))
                .with_cause("the data plane has not applied the route yet")
                .with_remedy("try again in a few seconds; if the problem remains");
            context.problem_steps_or_fallback("proxy", "", fallback.with_command(DOCTOR_COMMAND))
        }
    };
    if matches!(route.mode, Mode::Tcp | Mode::Udp) && !needs_builtin_proxy(route) {
        steps.extend(kernel_error_steps(context));
    }
    steps
}

/// Reports what serves a route on a host whose agent has no data plane.
fn companion_steps(route: &Route, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let port = route.service_port;
    let Some(companion) = &context.local.companion else {
        let absent = Problem::warning("proxy", "this host has no data plane")
            .with_cause("SIDECAR_PROXY is none, so the agent does not open the port")
            .with_remedy("unless another proxy serves it on this host, restart the agent with");
        return vec![absent.with_command("SIDECAR_PROXY=builtin").into()];
    };
    let at = SocketAddr::new(companion.setup.bind_ip, port);
    let unserved = Problem::warning("proxy", format!("the companion does not serve {at}"));
    if route.mode == Mode::Udp {
        return vec![unserved.with_cause("HAProxy does not carry UDP").into()];
    }
    if !companion.setup.is_subscribed_to(&route.service) {
        let remedy = format!("add {} to its subscriptions", route.service);
        return vec![unserved.with_remedy(remedy).into()];
    }
    // Ports that cannot be opened do not affect the others.
    let is_spared = !companion.missing_ports.is_empty() && !companion.missing_ports.contains(&port);
    let faults = context.local.problems.iter().filter(|problem| {
        let is_relevant = problem.severity == Severity::Failed || !companion.connected;
        problem.part == "haproxy" && is_relevant && !is_spared
    });
    let steps = Vec::from_iter(faults.map(|problem| problem.clone().into()));
    match (steps.is_empty(), companion.connected) {
        (false, _) => steps,
        (true, true) => vec![DiagnosticStep::ok(
            "proxy",
            format!("the companion's HAProxy listens on {at}"),
        )],
        (true, false) => {
            let pending = Problem::warning("proxy", "the companion has not connected yet");
            vec![pending.with_remedy("try again in a few seconds").into()]
        }
    }
}

/// Warns about the route's instances that `sidecar haproxy-api` cannot reach because their port is
/// private (its address is valid only on the instance's own host). The agent does not know older
/// companions, so it always warns.
fn private_port_steps(route: &Route, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let instances = context.instances.iter();
    let serving =
        instances.filter(|instance| instance.name == route.service && instance.is_alive());
    let ports = serving.flat_map(|instance| {
        instance
            .ports_with_service_port()
            .map(move |port| (instance, port))
    });
    let private = ports.filter(|(_, port)| {
        route.mode != Mode::Udp && port.service_port == route.service_port && port.private.is_some()
    });
    let problems = private.take(LIST_ITEMS_MAX).map(|(instance, port)| {
        let (service, hostname) = (&instance.name, &instance.hostname);
        let what = format!("`sidecar haproxy-api` does not serve {service} at {hostname}");
        let problem = Problem::warning("proxy", what);
        PrivatePortReason::from_address(&port.ip, port.port)
            .add_cause_and_remedy(problem)
            .into()
    });
    problems.collect()
}

fn needs_builtin_proxy(route: &Route) -> bool {
    route.private || route.balancing.is_some()
}

/// Returns the state of an external data plane (any but the built-in proxy): `None` if it serves
/// nothing, `Some(None)` if it works, and `Some(Some(error))` if it has an error.
fn external_data_plane_state<'a>(
    plane: &DataPlaneName,
    context: &'a ExplainContext,
) -> Option<Option<&'a str>> {
    let local = &context.local;
    match (plane, &local.haproxy, &local.kernel, &local.envoy) {
        (DataPlaneName::Haproxy, Some(haproxy), ..) => Some(haproxy.trouble.as_deref()),
        (DataPlaneName::Kernel, _, Some(kernel), _)
            if kernel.state != KernelSyncState::Unusable =>
        {
            Some(kernel.trouble.as_deref())
        }
        (DataPlaneName::Envoy, .., Some(envoy)) => {
            let absent = envoy.streams.is_empty().then_some("no Envoy is connected");
            Some(envoy.trouble.as_deref().or(absent))
        }
        _ => None,
    }
}

fn proxy_port_of<'a>(route: &Route, context: &'a ExplainContext) -> Option<&'a ProxyPort> {
    let ports = match route.mode {
        Mode::Udp => &context.proxy.udp_ports,
        _ => &context.proxy.ports,
    };
    ports
        .iter()
        // In `sidecar connect`, do not look for the route's port in the proxy. That proxy may serve
        // a route at a local port number other than the service port.
        .filter(|_| context.overview.guest.is_none())
        .find(|port| port.service_port == route.service_port)
}

/// Reports an error of the kernel data plane. It is only a warning, because the service port still
/// works.
fn kernel_error_steps(context: &ExplainContext) -> Vec<DiagnosticStep> {
    let kernel = context.local.kernel.as_ref();
    let Some(error) = kernel.and_then(|kernel| kernel.trouble.as_ref()) else {
        return context.current_problems_as_steps(("kernel", ""), "kernel", FindingStatus::Warning);
    };
    let fallback = Problem::warning(
        "kernel",
        "kernel (BPF) load balancing is unavailable; using the built-in proxy",
    );
    context.problem_steps_or_fallback(
        "kernel",
        "",
        fallback.with_cause(error).with_command(DOCTOR_COMMAND),
    )
}

/// Reports how many connections the kernel data plane has routed to each endpoint.
///
/// Also warns if HAProxy is failing while the built-in proxy serves the route's port. The HAProxy
/// template may be trying to bind the same port.
pub(super) fn kernel_and_haproxy_steps(
    route: &Route,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let port = route.service_port;
    let mut steps = Vec::new();
    let kernel = context.local.kernel.as_ref();
    let in_kernel = kernel.and_then(|kernel| match route.mode {
        Mode::Udp => kernel.udp_ports.get(&port),
        _ => kernel.ports.get(&port),
    });
    if let Some(served) = in_kernel.filter(|served| !served.endpoints.is_empty()) {
        let endpoints = served.endpoints.iter();
        let counts =
            endpoints.map(|endpoint| format!("{} to {}", endpoint.connections, endpoint.address));
        let counts = Vec::from_iter(counts).join(", ");
        let mut what = format!("connections by the kernel: {counts}");
        if served.host_only {
            what.push_str("; the built-in proxy serves containers");
        }
        steps.push(DiagnosticStep::ok("kernel", what));
    }
    let relayed = proxy_port_of(route, context).filter(|_| !needs_builtin_proxy(route));
    if let (Some(Some(error)), Some(_)) = (
        external_data_plane_state(&DataPlaneName::Haproxy, context),
        relayed,
    ) {
        let what = format!("HAProxy failed, possibly because the built-in proxy uses port {port}");
        let conflict = Problem::warning("haproxy", what).with_cause(error);
        let remedy = format!("if your HAProxy template binds port {port}, remove that bind line");
        steps.push(conflict.with_remedy(remedy).into());
    }
    steps
}

/// Reports an endpoint that the built-in proxy uses only as a last resort, because connections to
/// it failed.
pub(super) fn last_resort_endpoint_step(
    route: &Route,
    routed: &Endpoint,
    context: &ExplainContext,
) -> Option<DiagnosticStep> {
    let listener = proxy_port_of(route, context).filter(|_| route.mode != Mode::Udp)?;
    let Endpoint { address, via, .. } = routed;
    let endpoint = listener.endpoints.iter().find(|endpoint| {
        endpoint.address == *address && endpoint.via == *via && endpoint.avoided
    })?;
    let fails_calls = |fault: &InstanceFault| {
        (&fault.host, &fault.id, fault.kind) == (&routed.hostname, &routed.id, FaultKind::Errors)
    };
    if listener.faults.iter().any(fails_calls) {
        return None;
    }
    let (host, port) = via.as_ref().unwrap_or(address).rsplit_once(':')?;
    let [host, port] = [host.trim_matches(['[', ']']), port].map(shell_quote);
    let what = format!(
        "{} is used only as a last resort",
        describe_endpoint(routed)
    );
    let connections = pluralize(endpoint.connect_failures, "connection");
    let cause = format!("{connections} to it failed");
    let avoided = Problem::warning("proxy", what)
        .with_cause(cause)
        .with_remedy("to test, on this host");
    Some(avoided.with_command(format!("nc -vz {host} {port}")).into())
}

/// Reports the ways in which the built-in proxy finds an instance worse than the others.
pub(super) fn fault_steps(instance: &Instance, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let named = context.proxy.stand_ins.get(&instance.name);
    let ports = context
        .proxy
        .ports
        .iter()
        .chain(named.into_iter().flatten());
    let faults = ports.flat_map(|port| &port.faults);
    let own = faults.filter(|fault| fault.host == instance.hostname && fault.id == instance.id);
    let step = |fault: &InstanceFault| {
        let problem = Problem {
            remedy: "read its logs".to_owned(),
            command: String::new(),
            ..fault.problem(&instance.name)
        };
        problem.into()
    };
    BTreeSet::from_iter(own).into_iter().map(step).collect()
}

/// Formats an endpoint's address, and its tunnel if it has one.
pub(super) fn describe_endpoint(Endpoint { address, via, .. }: &Endpoint) -> String {
    match via {
        Some(via) => format!("{address} through a tunnel to {via}"),
        None => address.clone(),
    }
}
