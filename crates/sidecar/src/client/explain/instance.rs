//! Explanation of one instance, from its container to its clients.

use std::time::Duration;

use super::{Part, world::World};
use crate::client::{
    documents::{Check, Exclusion, Instance},
    text::{age, millis, span},
};
use problem::{Finding, Mark, shell_word};

/// Prefix of the arguments of a check that can never run. The reason follows.
const UNUSABLE: &str = "unusable: ";
/// Kind of check of a container that has crashed.
const CRASHED: &str = "Container";

pub(super) fn explain(instance: &Instance, world: &World) -> Part {
    let title = format!("{} {} at {}", instance.name, instance.id, instance.hostname);
    let mut steps = Vec::new();
    if world.is_own(instance) {
        steps.extend(sources(instance, world));
        steps.extend(remarks(instance, world));
    }
    steps.extend(check(instance, world));
    steps.push(record(instance, world));
    steps.push(host(instance, world));
    steps.extend(world.broken_paths(|peer| peer == instance.hostname));
    // The clients of those hosts do not reach this instance.
    let paths = world.broken_paths(|_| world.is_own(instance) && !instance.is_gone());
    steps.extend(paths.into_iter().map(Finding::demoted));
    steps.extend(ports(instance));
    steps.extend(unreachable(instance, world));
    if steps.iter().all(|step| step.state != Mark::Failed) {
        steps.extend(routes(instance, world));
    }
    Part::of(title, steps)
}

/// Reports whether a discovery source of this host lists the instance.
fn sources(instance: &Instance, world: &World) -> Vec<Finding> {
    if instance.is_gone() {
        let container = world.containers.iter().find(|it| it.id == instance.id);
        if let Some(container) = container {
            return vec![super::unknown::container(container)];
        }
        let what = "no discovery source of this host lists it any more";
        return vec![
            Finding::failed("source", what)
                .because("its container stopped, or its entry was removed from the static file")
                .fix(remedy_for(instance, "get pods", "docker ps -a")),
        ];
    }
    let sources = world.local.sources.iter();
    let findings = sources.map(|(name, source)| match &source.trouble {
        None => Finding::ok("source", format!("{name} is {}", source.state)),
        Some(trouble) => Finding::warning("source", format!("{name} is {}", source.state))
            .because(trouble.clone())
            .fix("sidecar doctor"),
    });
    findings.collect()
}

fn remarks(instance: &Instance, world: &World) -> Vec<Finding> {
    let remarks = world.remarks(&[&instance.id, &instance.name]);
    let findings = remarks
        .iter()
        .take(8)
        .map(|(subject, remark)| Finding::warning("remark", format!("{subject}: {remark}")));
    findings.collect()
}

fn check(instance: &Instance, world: &World) -> Vec<Finding> {
    if instance.is_gone() {
        return Vec::new();
    }
    let Some(check) = world.check(instance) else {
        if world.is_own(instance) || world.host(&instance.hostname).is_none() {
            return Vec::new();
        }
        let what = format!("its health check runs on {}", instance.hostname);
        return vec![Finding::ok("check", what).fix(world.explain_there(instance))];
    };
    if let Some(reason) = check.args.strip_prefix(UNUSABLE) {
        return vec![unusable(check, reason)];
    }
    let mut findings = vec![evidence(instance, check, world)];
    let notices = check.notices.iter();
    findings.extend(notices.map(|notice| Finding::warning("check", notice.clone())));
    findings
}

/// Reports a check that can never run. Its notices repeat the reason, and may name a misspelt kind.
fn unusable(check: &Check, reason: &str) -> Finding {
    let mut notices = check.notices.iter();
    let notice = notices.find(|it| !it.contains(reason));
    let labels = "correct the labels HealthCheck and HealthCheckArgs, and recreate the container";
    let fix = match notice {
        Some(notice) => format!("{notice}; {labels}"),
        None => labels.to_owned(),
    };
    Finding::failed("check", format!("{} cannot run", check.kind))
        .because(reason.to_owned())
        .fix(fix)
}

/// Reports the last result of the check and its effect.
fn evidence(instance: &Instance, check: &Check, world: &World) -> Finding {
    let name = format!("{} {}", check.kind, check.args);
    let name = name.trim_end();
    let watch = format!("sidecar watch --service {}", shell_word(&instance.name));
    let Some(last) = &check.last else {
        return Finding::failed("check", format!("{name} has no result yet"))
            .because("the instance is new, or its check takes long")
            .fix(watch);
    };
    if check.kind == CRASHED {
        return Finding::failed("check", "its container has crashed")
            .because(last.summary.clone())
            .fix(format!("docker start {}", shell_word(&instance.id)));
    }
    let ago = span(Duration::from_secs_f64(
        (last.age_ms / 1000.0).clamp(0.0, 1e12),
    ));
    let took = millis(last.duration_ms);
    let mut found = last.summary.clone();
    if !last.output.is_empty() {
        found.push_str(&format!(" ({})", last.output));
    }
    if let Some(damped) = &check.damped {
        return Finding::failed("check", format!("{name} keeps changing its result"))
            .because(format!("{}; held back until {}", damped.rule, damped.until))
            .fix(logs(instance, world));
    }
    let times = check.in_a_row;
    if last.healthy {
        let passed = format!(
            "{name} passed {}, {ago} ago in {took}: {found}",
            in_a_row(times)
        );
        if check.status == "Alive" {
            return Finding::ok("check", passed);
        }
        let rise = check.rise;
        return Finding::failed("check", passed)
            .because(format!("it must pass {}", in_a_row(rise.into())))
            .fix(watch);
    }
    let failed = format!("{name} failed {}, {ago} ago after {took}", in_a_row(times));
    if check.status == "Alive" {
        return Finding::warning("check", failed).because(found);
    }
    Finding::failed("check", failed)
        .because(found)
        .fix(remedy(check, instance, world))
}

fn in_a_row(times: u64) -> String {
    match times {
        1 => "once".to_owned(),
        times => format!("{times} times in a row"),
    }
}

/// Returns the remedy for a container, or for a pod the command of kubectl about its service. A record has no namespace.
fn remedy_for(instance: &Instance, kubectl: &str, container: &str) -> String {
    if !instance.is_pod() {
        return container.to_owned();
    }
    let label = shell_word(&format!("ServiceName={}", instance.name));
    format!("kubectl {kubectl} --all-namespaces --selector {label}")
}

/// Returns a hint at the log of the instance. Instances of a static file may have no container.
fn logs(instance: &Instance, world: &World) -> String {
    let id = shell_word(&instance.id);
    let container = match world.local.sources.contains_key("static") {
        true => format!("see the log of the service; for a container: docker logs {id}"),
        false => format!("docker logs {id}"),
    };
    remedy_for(instance, "describe pods", &container)
}

/// Returns the command that reproduces the failure.
fn remedy(check: &Check, instance: &Instance, world: &World) -> String {
    match check.kind.as_str() {
        "HttpGet" => format!("curl -i {}", shell_word(&check.args)),
        "Tcp" => {
            let address = check.args.rsplit_once(':');
            let (host, port) = address.unwrap_or((&check.args, ""));
            let host = host.trim_matches(['[', ']']);
            format!("nc -vz {} {}", shell_word(host), shell_word(port))
        }
        "External" => format!("run the command as the agent's user: {}", check.args),
        "Docker" => format!(
            "docker inspect --format '{{{{json .State.Health}}}}' {}",
            shell_word(&instance.id)
        ),
        _ => logs(instance, world),
    }
}

/// Reports the peers that cannot connect to the instance.
fn unreachable(instance: &Instance, world: &World) -> Vec<Finding> {
    let cluster = world.local.cluster.iter();
    let reports = cluster.flat_map(|it| &it.unreachable_instances);
    let reports = reports.filter(|it| it.id == instance.id).map(|it| {
        let what = format!("{} cannot connect to {}", it.peer, it.endpoint);
        Finding::warning("ports", what)
            .because(it.reason.clone())
            .fix("sidecar doctor")
    });
    reports.collect()
}

/// Reports the record that the instance's host announces.
fn record(instance: &Instance, world: &World) -> Finding {
    let updated = age(&instance.updated, &world.overview.now);
    let what = format!("its status is {}, updated {updated} ago", instance.status);
    let own = world.is_own(instance);
    let there = || world.explain_there(instance);
    let failed = Finding::failed("record", what.clone());
    match instance.status.as_str() {
        "Alive" => Finding::ok("record", what),
        "Unhealthy" if own => failed.because("its check fails"),
        "Unhealthy" => {
            let key = (instance.hostname.clone(), instance.id.clone());
            let failure = world.failures.get(&key);
            let failure = failure.map_or_else(String::new, |failure| format!(": {failure}"));
            failed
                .because(format!("its check at {} fails{failure}", instance.hostname))
                .fix(there())
        }
        "Draining" => failed
            .because("it was drained by a command")
            .fix(match own {
                true => format!("sidecar undrain {}", shell_word(&instance.id)),
                false => format!(
                    "on {}: sidecar undrain {}",
                    instance.hostname,
                    shell_word(&instance.id)
                ),
            }),
        "Tombstone" => match world.host(&instance.hostname) {
            Some(host) if host.state != "alive" => failed.because(match host.state.as_str() {
                "left" => "its host has left the cluster".to_owned(),
                state => format!("its host is {state}"),
            }),
            None => failed.because("its host is not a member of the cluster"),
            Some(_) => failed
                .because("it was stopped or removed; its tombstone is kept for 3 h")
                .fix(remedy_for(
                    instance,
                    "get pods",
                    &format!(
                        "docker start {}, unless it was removed",
                        shell_word(&instance.id)
                    ),
                )),
        },
        _ if own => failed.because("its check has no final result yet"),
        _ => failed
            .because(format!(
                "its check at {} has no final result yet",
                instance.hostname
            ))
            .fix(there()),
    }
}

fn host(instance: &Instance, world: &World) -> Finding {
    let name = &instance.hostname;
    let Some(host) = world.host(name) else {
        let finding = format!("{name} is not a member of the cluster");
        // A static file may announce services at addresses without an agent, and an agent the pods of all nodes.
        return if world.is_own(instance) {
            Finding::ok(
                "host",
                format!("{finding}; this host announces its services"),
            )
        } else if instance.is_pod() && !instance.is_gone() {
            Finding::ok(
                "host",
                format!("{finding}; another host announces its pods"),
            )
        } else {
            Finding::failed("host", finding)
                .because("its agent left, or died long ago")
                .fix(format!("on {name}: sidecar doctor"))
        };
    };
    let heard = match &host.last_updated {
        Some(time) if !host.own => format!(", last heard {} ago", age(time, &world.overview.now)),
        _ => String::new(),
    };
    let address = host.address.as_deref().unwrap_or("an unknown address");
    let what = format!("{name} at {address} is {}{heard}", host.state);
    match host.state.as_str() {
        "alive" => Finding::ok("host", what),
        "suspect" => Finding::warning("host", what)
            .because("it did not answer the last probes")
            .fix(format!("on {name}: sidecar doctor")),
        _ => Finding::failed("host", what)
            .because("it left the cluster, or did not answer within the suspicion timeout")
            .fix(format!(
                "check that the machine is running; on {name}: sidecar doctor"
            )),
    }
}

/// Reports whether the instance has a service port for clients.
fn ports(instance: &Instance) -> Vec<Finding> {
    if instance.is_gone() {
        return Vec::new();
    }
    let claims = instance.service_ports();
    if claims.is_empty() {
        let real: Vec<String> = instance
            .ports
            .iter()
            .map(|it| it.port.to_string())
            .collect();
        let cause = match real.as_slice() {
            [] => "it publishes no port".to_owned(),
            ports => format!("it publishes {} without a service port", ports.join(", ")),
        };
        return vec![
            Finding::failed("ports", "it has no service port")
                .because(cause)
                .fix(remedy_for(
                    instance,
                    "get services",
                    "start the container with the port that it listens on, such as 80: \
                     docker run -p 80 --label ServicePort_80=10080 …",
                )),
        ];
    }
    let claims = instance.ports.iter().filter(|it| it.service_port != 0);
    let claims = claims.map(|it| {
        let (service_port, ip, port, kind) = (it.service_port, &it.ip, it.port, &it.kind);
        if ["tcp", "udp", ""].contains(&kind.as_str()) {
            let protocol = if kind == "udp" { "UDP " } else { "" };
            let what = format!("{protocol}service port {service_port} leads to {ip}:{port}");
            return Finding::ok("ports", what);
        }
        Finding::warning(
            "ports",
            format!("service port {service_port} is of type {kind}"),
        )
        .because("only tcp and udp are routed")
    });
    claims.collect()
}

/// Reports whether this host routes to the instance.
fn routes(instance: &Instance, world: &World) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (service_port, is_udp) in instance.routed_ports() {
        let is_it = |hostname: &str, id: &str| hostname == instance.hostname && id == instance.id;
        let route = if is_udp {
            world.routes.of_udp_port(service_port)
        } else {
            world.routes.of_port(service_port)
        };
        let endpoint = route.and_then(|route| {
            let mut endpoints = route.endpoints.iter();
            Some((route, endpoints.find(|it| is_it(&it.hostname, &it.id))?))
        });
        let mut excluded = world.routes.excluded.iter();
        let excluded =
            excluded.find(|it| it.service_port == service_port && is_it(&it.hostname, &it.id));
        match (endpoint, excluded) {
            (Some((route, endpoint)), _) => {
                let (total, mode) = (route.endpoints.len(), &route.mode);
                let address = &endpoint.address;
                findings.push(Finding::ok(
                    "route",
                    format!(
                        "{service_port} leads to {address}, 1 of {total} endpoints, mode {mode}"
                    ),
                ));
                findings.push(super::port::plane(service_port, mode, world));
                findings.extend(super::port::kernel_problem(mode, world));
                findings.extend(super::port::avoided(service_port, address, world));
            }
            (None, _)
                if route
                    .is_some_and(|it| it.reserve.iter().any(|it| is_it(&it.hostname, &it.id))) =>
            {
                let what =
                    format!("{service_port} leads to nearer instances; this one is in reserve");
                findings.push(Finding::ok("route", what));
            }
            (None, Some(exclusion)) => findings.push(excluded_here(exclusion)),
            (None, None) => findings.push(unrouted(service_port, world)),
        }
    }
    findings
}

fn excluded_here(exclusion: &Exclusion) -> Finding {
    let port = exclusion.service_port;
    let fix = match exclusion.reason.as_str() {
        "port-owned" => {
            format!("use another service port; to see its owner: sidecar explain {port}")
        }
        "unknown-mode" => "set its label ProxyMode to http, tcp or ws".to_owned(),
        "mode-differs" => format!(
            "give all instances of {} the same label ProxyMode",
            exclusion.service
        ),
        "no-address" => format!(
            "publish the port, or set SIDECAR_ADVERTISE_IP on {}",
            exclusion.hostname
        ),
        "on-loopback" => {
            "publish the port on all addresses: docker run -p PORT, not -p 127.0.0.1:…:PORT"
                .to_owned()
        }
        "no-port" => "publish the port: docker run -p …".to_owned(),
        _ => "run explain in the agent's version: docker exec sidecar sidecar explain".to_owned(),
    };
    Finding::failed("route", format!("{port} does not lead to it"))
        .because(exclusion.explanation.clone())
        .fix(fix)
}

fn unrouted(service_port: u16, world: &World) -> Finding {
    let finding = Finding::failed("route", format!("{service_port} does not lead to it"));
    if !world.overview.ready {
        return finding
            .because(format!(
                "the agent has just started and waits for: {}",
                world.overview.awaited.join(", ")
            ))
            .fix("sidecar doctor");
    }
    finding
        .because("the instance has just changed, and the agent has not routed it yet")
        .fix(format!("sidecar explain {service_port}"))
}
