//! Explanation of a service port: its claims, its route, and the data plane.

use super::{Part, world::World};
use crate::client::documents::{Instance, Route};
use problem::{Finding, shell_word};

pub(super) fn explain(port: u16, world: &World) -> Vec<Part> {
    let mut steps = Vec::new();
    let udp = world.routes.of_udp_port(port);
    let route = world.routes.of_port(port).or(udp);
    let mut title = format!("service port {port}");
    if let Some(route) = route {
        title.push_str(&format!(" of {}", route.service));
        let list = route.endpoints.iter().take(8);
        let list: Vec<String> = list
            .map(|it| format!("{} ({} at {})", it.address, it.id, it.hostname))
            .collect();
        let more = match route.endpoints.len() {
            count if count > list.len() => format!(" and {} more", count - list.len()),
            _ => String::new(),
        };
        let list = list.join(", ");
        let (service, mode) = (&route.service, &route.mode);
        let what = format!("{port} leads to {service} in mode {mode}: {list}{more}");
        steps.push(Finding::ok("route", what));
        let paths = world.broken_paths(|peer| {
            route
                .endpoints
                .iter()
                .chain(&route.reserve)
                .any(|endpoint| endpoint.hostname == peer)
        });
        steps.extend(locality(route).filter(|_| paths.is_empty()));
        steps.extend(paths.into_iter().map(Finding::demoted));
    }
    let excluded = world.routes.excluded.iter();
    for it in excluded.filter(|it| it.service_port == port) {
        let what = format!("{} {} at {} is excluded", it.service, it.id, it.hostname);
        steps.push(
            Finding::warning("excluded", what)
                .because(it.explanation.clone())
                .fix(format!("sidecar explain {}", shell_word(&it.id))),
        );
    }
    let claims: Vec<&Instance> = world
        .instances
        .iter()
        .filter(|it| it.service_ports().contains(&port) && it.status != "Alive")
        .filter(|it| !it.is_gone() || route.is_none())
        .collect();
    for it in claims.iter().take(8) {
        let what = format!("{} {} at {} is {}", it.name, it.id, it.hostname, it.status);
        let fix = format!("sidecar explain {}", shell_word(&it.id));
        steps.push(Finding::warning("claim", what).fix(fix));
    }
    match route {
        Some(route) => {
            steps.push(plane(port, &route.mode, world));
            steps.extend(by_kernel(port, &route.mode, world));
            steps.extend(kernel_problem(&route.mode, world));
            steps.extend(haproxy_conflict(port, world));
        }
        None => steps.extend(nobody(port, claims.is_empty(), world)),
    }
    vec![Part::of(title, steps)]
}

/// Reports the effect of a preference for near instances on the clients of this host.
fn locality(route: &Route) -> Option<Finding> {
    let (used, reserve) = (route.endpoints.len(), route.reserve.len());
    let all = used + reserve;
    let what = format!("clients of this host use the nearest {used} of {all} instances");
    (reserve > 0).then(|| {
        Finding::ok("locality", what)
            .because("the others are in reserve until none of these answers")
    })
}

/// Explains why the port has no route.
fn nobody(port: u16, is_unclaimed: bool, world: &World) -> Vec<Finding> {
    let finding = Finding::failed("route", format!("{port} has no route"));
    if !world.overview.ready && world.routes.routes.is_empty() {
        let awaited = world.overview.awaited.join(", ");
        return vec![finding.because(format!(
            "the agent has just started and waits for: {awaited}"
        ))];
    }
    let mut excluded = world.routes.excluded.iter();
    if excluded.any(|it| it.service_port == port) {
        return vec![
            finding
                .because("the service that owns it has no healthy instance, so clients get 503")
                .fix("repair or remove the instances of the owner"),
        ];
    }
    if !is_unclaimed {
        return vec![finding.because("no instance with this service port is Alive")];
    }
    let mut steps = Vec::new();
    let is_real = |it: &&Instance| !it.is_gone() && it.ports.iter().any(|it| it.port == port);
    if let Some(it) = world.instances.iter().find(is_real) {
        let ports: Vec<String> = it.service_ports().iter().map(u16::to_string).collect();
        let what = format!(
            "{port} is the real port of {} {} at {}",
            it.name, it.id, it.hostname
        );
        let known_as = match ports.as_slice() {
            [] => "it has no service port".to_owned(),
            ports => format!("its service port is {}", ports.join(", ")),
        };
        steps.push(Finding::warning("port", what).because(known_as));
    }
    let fix = match world.has_pods() {
        true => {
            format!("create a Service of type NodePort with the label ServiceName and port {port}")
        }
        false => format!("start a container with the label ServicePort_<its port>={port}"),
    };
    steps.push(
        finding
            .because("no instance in the cluster has this service port")
            .fix(format!("{fix}; to list all services: sidecar services")),
    );
    steps
}

/// Reports whether the data plane of this host serves a port that has a route in this mode.
pub(super) fn plane(port: u16, mode: &str, world: &World) -> Finding {
    let name = &world.overview.proxy.plane;
    let bind_ip = world.overview.proxy.bind_ip.as_deref().unwrap_or_default();
    let at = if bind_ip.contains(':') {
        format!("[{bind_ip}]:{port}")
    } else {
        format!("{bind_ip}:{port}")
    };
    let driven = match name.as_str() {
        "none" => {
            return Finding::warning("proxy", "this host has no data plane")
                .because("SIDECAR_PROXY is none, so only other hosts and proxies serve the port")
                .fix("restart the agent with SIDECAR_PROXY=builtin to serve it here");
        }
        "haproxy" => world.local.haproxy.as_ref(),
        "kernel" => {
            let kernel = world.local.kernel.as_ref();
            kernel.filter(|it| it.state != "unusable")
        }
        _ => None,
    };
    // Every data plane leaves these to the built-in proxy.
    let (driven, listener) = match mode {
        "udp" => (None, world.proxy.udp_port(port)),
        _ => (driven, world.proxy.port(port)),
    };
    match (driven, listener) {
        // The built-in proxy serves the ports that the kernel data plane does not support.
        (Some(driven), None) => match &driven.trouble {
            None => Finding::ok("proxy", format!("{name} serves {at}")),
            Some(trouble) => {
                Finding::failed("proxy", format!("{name} does not serve {at} correctly"))
                    .because(trouble.clone())
                    .fix("sidecar doctor")
            }
        },
        (_, Some(port)) if port.listening => {
            Finding::ok("proxy", format!("the built-in proxy listens at {at}"))
        }
        (_, Some(port)) => {
            let number = port.service_port;
            let trouble = port.trouble.clone();
            Finding::failed(
                "proxy",
                format!("the built-in proxy does not listen at {at}"),
            )
            .because(trouble.unwrap_or_else(|| "it is opening the port".to_owned()))
            .fix(format!(
                "to find the program that uses the port: ss -ltnp 'sport = :{number}'"
            ))
        }
        (None, None) => Finding::failed("proxy", format!("no data plane listens at {at}"))
            .because("the data plane has not applied the route yet")
            .fix("try again in a few seconds; if the problem remains: sidecar doctor"),
    }
}

/// Reports a HAProxy that fails, possibly because its template opens a port that it has to leave to a container.
fn haproxy_conflict(port: u16, world: &World) -> Option<Finding> {
    let trouble = world.local.haproxy.as_ref()?.trouble.clone()?;
    world.proxy.port(port)?;
    let what = format!("HAProxy fails, and must leave {port} to the containers of this host");
    Some(
        Finding::warning("haproxy", what)
            .because(trouble)
            .fix(format!("if your template has {port}, remove it there")),
    )
}

/// Reports a problem of the kernel data plane for the modes that it serves. The port works nevertheless.
pub(super) fn kernel_problem(mode: &str, world: &World) -> Option<Finding> {
    let finding = crate::client::kernel::problem(world.local.kernel.as_ref()?)?;
    matches!(mode, "tcp" | "udp").then(|| finding.demoted())
}

/// Reports the connections that the kernel leads to each endpoint.
fn by_kernel(port: u16, mode: &str, world: &World) -> Option<Finding> {
    let kernel = world.local.kernel.as_ref()?;
    let ports = match mode {
        "udp" => &kernel.udp_ports,
        _ => &kernel.ports,
    };
    let port = ports.get(&port.to_string())?;
    let endpoints = port.endpoints.iter();
    let counts = endpoints.map(|it| format!("{} to {}", it.connections, it.address));
    let counts: Vec<String> = counts.collect();
    let mut what = format!("connections by the kernel: {}", counts.join(", "));
    if port.host_only {
        what.push_str("; the built-in proxy serves containers");
    }
    (!counts.is_empty()).then(|| Finding::ok("kernel", what))
}

/// Reports an endpoint that the built-in proxy uses only as a last resort, because connections to it failed.
pub(super) fn avoided(port: u16, address: &str, world: &World) -> Option<Finding> {
    let endpoints = &world.proxy.port(port)?.endpoints;
    let endpoint = endpoints.iter().find(|it| it.address == address)?;
    if !endpoint.avoided {
        return None;
    }
    let failures = endpoint.connect_failures;
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_matches(['[', ']']);
    Some(
        Finding::warning("proxy", format!("{address} is used only as a last resort"))
            .because(format!("{failures} connections to it failed"))
            .fix(format!("to test, on this host: nc -vz {host} {port}")),
    )
}
