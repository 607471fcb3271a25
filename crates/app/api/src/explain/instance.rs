//! Explains whether traffic reaches one instance, by checking each step on the path between its
//! container and its clients.

use catalog::Status;
use problem::{DiagnosticStep, FindingStatus, Problem, shell_quote};
use sys::text::{format_timestamp_millis, pluralize};

use super::{
    DOCTOR_COMMAND, ExplainContext, balancing, has_failed_step, loopback,
    plane::{self, describe_endpoint},
    port::{display_name, port_conflict_steps},
    problem_to_step, project, rejections, section_from_steps, unknown, unresponsive_hosts,
};
use crate::{
    durations::{format_age, format_duration, format_millis},
    schema::{
        CheckStatus, Endpoint, ExplanationSection, HostState, Instance, InstanceStatus, Port,
        Transport,
    },
};

const PASSES_AGAIN_TEXT: &str = "passes again after repeated failures";
const FLAPPING_REMEDY: &str = "to see why it failed";

pub(super) fn explain_instance(
    instance: &Instance,
    context: &ExplainContext,
) -> ExplanationSection {
    let mut steps = Vec::new();
    let is_own = context.is_announced_locally(instance);
    if is_own {
        steps.extend(discovery_steps(instance, context));
        steps.extend(context.discovery_diagnostic_steps(&[&instance.id, &instance.name]));
    }
    steps.extend(health_check_steps(instance, context));
    steps.extend([
        catalog_record_step(instance, context),
        host_membership_step(instance, context),
    ]);
    steps.extend(
        context.unreachable_peer_steps(FindingStatus::Failed, |peer| peer == instance.hostname),
    );
    if !instance.is_tombstone() {
        // For a local instance, also warn about every unreachable host: clients there probably
        // cannot reach this instance.
        steps.extend(context.unreachable_peer_steps(FindingStatus::Warning, |_| is_own));
        let ports = service_port_steps(instance, context);
        if ports.is_empty() {
            match steps.iter_mut().find(|step| corrects_service_port(step)) {
                Some(mistake) => mistake.state = FindingStatus::Failed,
                None => steps.push(missing_service_port_step(instance, context)),
            }
        }
        steps.extend(ports);
    }
    steps.extend(project::data_home_steps(
        &instance.name,
        Some(&instance.hostname),
        context,
    ));
    let is_late = is_routed_while_late(instance, context);
    let is_fallback = project::is_unhealthy_fallback(instance, context);
    if is_late || is_fallback {
        for step in steps
            .iter_mut()
            .filter(|step| ["check", "record"].contains(&&*step.step))
        {
            step.state = step.state.min(FindingStatus::Warning);
        }
    }
    if is_late {
        steps.push(routes::late_instances_problem(&instance.name).into());
        let claims = instance.ports_with_service_port();
        let claims = claims.filter(|claim| claim.kind != Transport::Udp);
        steps.extend(claims.flat_map(|claim| instance_route_steps(instance, claim, context)));
    } else if is_fallback {
        steps.push(DiagnosticStep::ok(
            "route",
            "under its Compose service name, it still gets connections while no instance is healthy",
        ));
        steps.extend(instance.ports_with_service_port().map(|claim| {
            Problem::warning(
                "route",
                format!(
                    "service port {} routes only to healthy instances",
                    claim.service_port
                ),
            )
            .into()
        }));
    } else if !has_failed_step(&steps) {
        let claims = instance.ports_with_service_port();
        steps.extend(claims.flat_map(|claim| instance_route_steps(instance, claim, context)));
        steps.extend(project::compose_name_routing_steps(instance, context));
        steps.extend(plane::fault_steps(instance, context));
    } else {
        steps.extend(route_exclusion_steps(instance, context));
    }
    steps.extend(unresponsive_hosts::unresponsive_host_instance_steps(
        instance, context,
    ));
    steps.extend(balancing::instance_balancing_steps(instance, context));
    let mut part = section_from_steps(display_name(instance), steps);
    // A backup instance that is on standby gets no traffic, so it does not count as routed. If it
    // did, the service would look routed even when this host cannot reach the primary instance.
    part.routed &= !balancing::is_standby_backup(instance, context);
    part
}

/// Whether a service port routes to the instance although it is unhealthy.
fn is_routed_while_late(instance: &Instance, context: &ExplainContext) -> bool {
    let routes = context.routes.routes.iter();
    let mut endpoints = routes.flat_map(|route| route.endpoints.iter().chain(&route.reserve));
    instance.status == InstanceStatus::Unhealthy
        && endpoints
            .any(|endpoint| endpoint.hostname == instance.hostname && endpoint.id == instance.id)
}

/// Reports whether a discovery source of this host lists the instance.
fn discovery_steps(instance: &Instance, context: &ExplainContext) -> Vec<DiagnosticStep> {
    if !instance.is_tombstone() {
        let sources = context.local.sources.iter();
        return sources
            .flat_map(|(name, source)| context.discovery_source_steps(name, source))
            .collect();
    }
    let mut containers = context.containers.iter();
    if let Some(container) = containers.find(|container| container.id == instance.id) {
        return vec![unknown::unannounced_container_step(
            container,
            &instance.name,
        )];
    }
    let unlisted = Problem::failed("source", "the agent no longer finds this instance");
    vec![DiagnosticStep::from(
        match kubectl_get_command("pods", instance) {
            Some(command) => unlisted
                .with_cause("its pod has terminated")
                .with_command(command),
            None if context.is_static(instance) || !context.watches_docker() => unlisted
                .with_cause("its entry in the static file was removed or changed")
                .with_remedy("restore the entry"),
            None => unlisted
                .with_cause("its container has exited or was removed")
                .with_remedy("start it again; to list the containers that still exist")
                .with_command("docker ps -a"),
        },
    )]
}

/// Returns the `kubectl` command that lists the Kubernetes `objects` of a pod's service, or `None`
/// if the instance is not a pod. The command searches all namespaces, because a catalog record does
/// not store the pod's namespace.
fn kubectl_get_command(objects: &str, instance: &Instance) -> Option<String> {
    let label = shell_quote(&format!("ServiceName={}", instance.name));
    instance
        .is_pod()
        .then(|| format!("kubectl get {objects} --all-namespaces --selector {label}"))
}

fn health_check_steps(instance: &Instance, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let Some(check) = context.health_check_of(instance) else {
        if instance.is_tombstone()
            || context.is_announced_locally(instance)
            || context.host_by_name(&instance.hostname).is_none()
        {
            return Vec::new();
        }
        return vec![remote_health_check_step(instance, context)];
    };
    let result = last_check_result_step(instance, check);
    let state = result.state.max(FindingStatus::Warning);
    let mut steps = context.current_problems_as_steps(("check", &instance.id), "check", state);
    // Only the result tells whether an instance that flaps is held back or still serves.
    if check.damped.is_some() {
        steps.retain(|step| {
            check
                .notices
                .iter()
                .any(|notice| step.what.contains(notice))
        });
    }
    let texts = steps
        .iter()
        .flat_map(|step| [Some(&step.what), step.cause.as_ref(), step.fix.as_ref()]);
    let reported: String = texts.flatten().map(String::as_str).collect();
    let failure = check.last.as_ref().filter(|last| !last.healthy);
    let is_reported = failure.is_some_and(|failure| {
        let mut causes = check
            .notices
            .iter()
            .filter(|notice| failure.summary.contains(*notice));
        // A problem with a cause explains the failure, perhaps better than the check's result.
        steps.iter().any(|step| step.cause.is_some())
            || causes.any(|cause| reported.contains(cause))
    });
    if steps.is_empty() || !is_reported {
        steps.insert(0, result);
    }
    let notices = check.notices.iter();
    let notices = notices.filter(|notice| !is_reported && !reported.contains(*notice));
    // The registered problems have all notices that need action while the check passes.
    let state = match check.status {
        Status::Alive => FindingStatus::Ok,
        _ => FindingStatus::Warning,
    };
    steps.extend(notices.map(|notice| DiagnosticStep {
        state,
        ..DiagnosticStep::ok("check", notice)
    }));
    steps
}

/// Reports the health check of an instance that another host checks.
fn remote_health_check_step(instance: &Instance, context: &ExplainContext) -> DiagnosticStep {
    let (id, host) = (&instance.id, &instance.hostname);
    if instance.status != InstanceStatus::Unhealthy {
        return DiagnosticStep::ok("check", format!("its health check runs on {host}"));
    }
    let reason = context.failures.get(&(host.clone(), id.clone()));
    let unhealthy = Problem::failed("check", format!("{host} reports it as unhealthy"));
    refer_to_its_host(
        instance,
        unhealthy.with_cause(reason.map_or("", String::as_str)),
    )
    .into()
}

/// Adds the command that shows the fix for `problem`. It must run on the instance's host, because
/// an agent hides the details of checks and labels from remote clients without a token.
fn refer_to_its_host(instance: &Instance, problem: Problem) -> Problem {
    problem
        .with_remedy(format!("for details, run on {}", instance.hostname))
        .with_command(format!("sidecar explain {}", shell_quote(&instance.id)))
}

/// Reports the last result of the instance's health check, and its effect.
fn last_check_result_step(instance: &Instance, check: &CheckStatus) -> DiagnosticStep {
    let name = format!("{} {}", check.kind, check.args);
    let failed = |what: String| Problem::failed("check", format!("{} {what}", name.trim_end()));
    let watch = format!("sidecar watch --service {}", shell_quote(&instance.name));
    let history = format!("sidecar history {}", shell_quote(&instance.name));
    let Some(last) = &check.last else {
        let pending = failed("has no result yet".to_owned())
            .with_cause("the instance is new, or its check is slow");
        return pending.with_command(watch).into();
    };
    let (times, ago) = (
        format_times_in_a_row(check.in_a_row),
        format_duration(last.ended.elapsed()),
    );
    let took = format_millis(last.took.as_secs_f64() * 1e3);
    let evidence = last.summary_with_output();
    let passed = failed(format!("passed {times}, {ago} ago in {took}: {evidence}"));
    let failure = failed(format!("failed {times}, {ago} ago after {took}")).with_cause(evidence);
    DiagnosticStep::from(match (&check.damped, last.healthy, check.status) {
        (Some(_), ..) if instance.is_alive() => failed(PASSES_AGAIN_TEXT.to_owned())
            .with_cause("it still serves, as the last instance of its service")
            .with_remedy(FLAPPING_REMEDY)
            .with_command(history)
            .into_warning(),
        (Some(damped), ..) => failed(PASSES_AGAIN_TEXT.to_owned())
            .with_cause(format!(
                "it is held back until {}",
                format_timestamp_millis(&damped.until)
            ))
            .with_remedy(FLAPPING_REMEDY)
            .with_command(history),
        (None, true, Status::Alive) => return DiagnosticStep::from(passed).into_passed(),
        (None, true, _) => passed
            .with_cause(format!(
                "it must pass {}",
                format_times_in_a_row(check.rise.into())
            ))
            .with_command(watch),
        (None, false, Status::Alive) => failure.into_warning(),
        (None, false, _) => failure,
    })
}

fn format_times_in_a_row(times: u64) -> String {
    match times {
        1 => "once".to_owned(),
        times => format!("{times} times in a row"),
    }
}

/// Reports the instance's catalog record, as its host announces it.
fn catalog_record_step(instance: &Instance, context: &ExplainContext) -> DiagnosticStep {
    let (id, hostname, status) = (&instance.id, &instance.hostname, instance.display_status());
    let updated = format_age(&instance.updated, &context.overview.now);
    if instance.down {
        let down = Problem::failed("record", "it is down");
        return down.with_cause("its host is dead").into();
    }
    let what = format!("its status is {status}, updated {updated} ago");
    let record = Problem::failed("record", what);
    let is_own = context.is_announced_locally(instance);
    let place = match is_own {
        true => String::new(),
        false => format!("on {hostname}"),
    };
    match instance.status {
        InstanceStatus::Alive => DiagnosticStep::from(record).into_passed(),
        InstanceStatus::Draining => {
            if let Some(drain) = context.host_drained_problem().filter(|_| is_own) {
                return record
                    .with_cause(&drain.what)
                    .with_command(&drain.command)
                    .into();
            }
            let drained = record
                .with_cause("it was drained by a command")
                .with_remedy(place);
            drained
                .with_command(format!("sidecar undrain {}", shell_quote(id)))
                .into()
        }
        InstanceStatus::Tombstone => {
            add_cause_of_gone_instance(instance, record.with_remedy(place), context).into()
        }
        // The step of the check has the cause.
        InstanceStatus::Unhealthy => record.into(),
        _ => {
            let pending = record.with_cause("its check has no final result yet");
            match is_own {
                true => pending.into(),
                false => refer_to_its_host(instance, pending).into(),
            }
        }
    }
}

/// Adds to the problem `record` the reason why the catalog marks the instance as gone.
fn add_cause_of_gone_instance(
    instance: &Instance,
    record: Problem,
    context: &ExplainContext,
) -> Problem {
    let cause = match context
        .host_by_name(&instance.hostname)
        .map(|host| &host.state)
    {
        Some(HostState::Alive) => {
            let (host, id) = (&instance.hostname, shell_quote(&instance.id));
            let record = record.with_cause("it was stopped or removed; it stays listed for 3 h");
            return match kubectl_get_command("pods", instance) {
                _ if instance.project.is_some() => record.with_remedy(format!(
                    "on {host}, {}, and with this service placed on that host",
                    routes::REDEPLOY_REMEDY
                )),
                // The step of the source has the fix.
                _ if context.is_announced_locally(instance) => record,
                Some(command) => record.with_command(command),
                None if context.is_static(instance) => {
                    record.with_remedy(format!("restore its entry in the static file on {host}"))
                }
                None => record.with_command(format!("docker start {id}")),
            };
        }
        Some(HostState::Left) => "its host has left the cluster".to_owned(),
        Some(state) => format!("its host is {state}"),
        None => "its host is not a member of the cluster".to_owned(),
    };
    record.with_cause(cause).with_remedy("")
}

fn host_membership_step(instance: &Instance, context: &ExplainContext) -> DiagnosticStep {
    let name = &instance.hostname;
    let examine = |problem: Problem| {
        problem
            .with_remedy(format!("check that the machine is running; on {name}"))
            .with_command(DOCTOR_COMMAND)
    };
    let Some(host) = context.host_by_name(name) else {
        let what = format!("{name} is not a member of the cluster");
        // An instance's host need not be a member: a static file may name hosts without an agent,
        // and one agent may announce the pods of all Kubernetes nodes.
        return if context.is_announced_locally(instance) {
            DiagnosticStep::ok("host", what + "; this host announces its services")
        } else if instance.is_pod() && !instance.is_tombstone() {
            DiagnosticStep::ok("host", what + "; another host announces its pods")
        } else {
            examine(Problem::failed("host", what).with_cause("its agent left, or died long ago"))
                .into()
        };
    };
    let address = host.address.as_deref().unwrap_or("an unknown address");
    let verb = if host.state == HostState::Left {
        "has"
    } else {
        "is"
    };
    let mut what = format!("{name} at {address} {verb} {}", host.state);
    if host.state == HostState::Alive {
        return match context.reachability_problem() {
            Some(problem) if context.is_announced_locally(instance) => {
                problem_to_step("host", FindingStatus::Warning, problem)
            }
            _ => DiagnosticStep::ok("host", what),
        };
    }
    what.push_str(&match &host.last_heard {
        Some(time) => format!(
            ", last heard {} ago",
            format_age(time, &context.overview.now)
        ),
        None => ", its last contact is unknown".to_owned(),
    });
    DiagnosticStep::from(match host.state {
        HostState::Suspect => {
            examine(Problem::warning("host", what).with_cause("it did not answer the last probes"))
        }
        HostState::Left => examine(
            Problem::failed("host", what)
                .with_cause("its agent was stopped or cannot be reached, or an operator has forgotten or expelled the host"),
        ),
        _ => {
            let forget = format!("sidecar members --forget {}", shell_quote(name));
            Problem::failed("host", what)
                .with_cause("its machine or agent has stopped, or it is unreachable")
                .with_remedy(format!("start the machine and its agent; if it is gone for good, run `{forget}`"))
        }
    })
}

/// Reports the ports through which clients can reach the instance, and the hosts that cannot connect
/// to them.
fn service_port_steps(instance: &Instance, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let mut steps: Vec<DiagnosticStep> = instance
        .ports_with_service_port()
        .map(service_port_mapping_step)
        .collect();
    let claims = instance.ports_with_service_port();
    steps.extend(
        claims.filter_map(|claim| loopback::loopback_tunnel_step([instance], claim.service_port)),
    );
    steps.extend(project::compose_name_port_steps(instance));
    // A port whose address is valid only on its own host needs a tunnel for other hosts to reach
    // it. Warn about a missing tunnel only for a local instance. For a remote instance, the missing
    // tunnel is already reported as the reason for its exclusion from the route.
    if context.is_announced_locally(instance) && instance.has_untunnelled_port() {
        let local = Problem::warning("tunnel", "other hosts cannot reach it")
            .with_cause("its port is not published, and without a gossip key there is no tunnel");
        steps.push(DiagnosticStep::from(if context.overview.is_single_host() {
            local
                .with_remedy(keys::problems::JOIN_OR_CREATE_HINT)
                .with_command(keys::problems::INVITE_COMMAND)
        } else {
            local
                .with_remedy("to enable tunnels, start all agents with the join line that this command prints")
                .with_command("sidecar join-token")
        }));
    }
    let clusters = context.local.cluster.iter();
    let reports = clusters.flat_map(|cluster| &cluster.unreachable_instances);
    for report in reports.filter(|report| report.id == instance.id) {
        let what = format!("{} cannot connect to {}", report.peer, report.endpoint);
        let fallback = Problem::warning("ports", what).with_cause(&report.reason);
        steps.extend(context.problem_steps_or_fallback(
            "services",
            &instance.id,
            fallback.with_command(DOCTOR_COMMAND),
        ));
    }
    steps
}

/// Whether the step is a mistake in the instance's configuration, whose fix gives it a service port.
fn corrects_service_port(step: &DiagnosticStep) -> bool {
    let names_port = |fix: &String| fix.contains("ServicePort") || fix.contains(r#""Ports""#);
    step.step == "remark" && step.fix.as_ref().is_some_and(names_port)
}

fn missing_service_port_step(instance: &Instance, context: &ExplainContext) -> DiagnosticStep {
    let unported = Problem::failed("ports", "it has no service port");
    let entry = "its entry in the static file";
    DiagnosticStep::from(match kubectl_get_command("services", instance) {
        Some(command) => unported.with_command(command),
        None if !context.is_announced_locally(instance) => {
            let cause = "no ServicePort matches one of its ports, so clients cannot reach it";
            refer_to_its_host(instance, unported.with_cause(cause))
        }
        None if context.is_static(instance) => unported.with_remedy(match instance.ports.first() {
            Some(real) => format!(r#"add "ServicePort" to port {} of {entry}"#, real.port),
            None => format!(r#"add "Ports", with a "Port" and a "ServicePort", to {entry}"#),
        }),
        None => unported.with_remedy(
            "recreate its container with the label ServicePort_<container port>=<service port>",
        ),
    })
}

fn service_port_mapping_step(claim: &Port) -> DiagnosticStep {
    let (kind, service_port) = (&claim.kind, claim.service_port);
    let (ip, port) = (&claim.ip, claim.port);
    let private = claim.private.as_ref().map_or("", |_| ", a private port");
    let what = format!("service port {service_port} routes to {ip}:{port}{private}");
    match kind {
        Transport::Tcp => DiagnosticStep::ok("ports", what),
        Transport::Other(word) if word.is_empty() => DiagnosticStep::ok("ports", what),
        Transport::Udp => DiagnosticStep::ok("ports", format!("UDP {what}")),
        Transport::Other(_) => Problem::warning(
            "ports",
            format!("service port {service_port} is of type {kind}"),
        )
        .with_cause("only tcp and udp are routed")
        .into(),
    }
}

/// Warns about each service port whose route explicitly excludes the instance, for example because
/// another service uses that port. Such an exclusion would remain even if the instance's other
/// failures were fixed.
fn route_exclusion_steps(instance: &Instance, context: &ExplainContext) -> Vec<DiagnosticStep> {
    let excluded = context.routes.excluded.iter();
    let own =
        excluded.filter(|other| other.hostname == instance.hostname && other.id == instance.id);
    let own = own.filter(|exclusion| exclusion.service_port != 0);
    let steps = own.flat_map(|exclusion| {
        let port = exclusion.service_port;
        let fallback = Problem::warning("route", format!("{port} would not route to it"))
            .with_cause(&exclusion.explanation)
            .with_command(format!("sidecar explain {port}"));
        context.problem_steps_or_fallback("route", &instance.id, fallback)
    });
    steps.collect()
}

/// Reports whether this host routes a service port to the instance.
fn instance_route_steps(
    instance: &Instance,
    claim: &Port,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let port = claim.service_port;
    let routes = match claim.kind {
        Transport::Udp => &context.routes.udp_routes,
        _ => &context.routes.routes,
    };
    let is_instance = |hostname: &str, id: &str| hostname == instance.hostname && id == instance.id;
    let is_endpoint = |endpoint: &&Endpoint| is_instance(&endpoint.hostname, &endpoint.id);
    if let Some(route) = routes.iter().find(|route| route.service_port == port) {
        if let Some(endpoint) = route.endpoints.iter().find(is_endpoint) {
            let (destination, total, mode) = (
                describe_endpoint(endpoint),
                route.endpoints.len(),
                &route.mode,
            );
            let endpoints = pluralize(total, "endpoint");
            let what = format!("{port} routes to {destination}, 1 of {endpoints}, mode {mode}");
            let mut steps = vec![DiagnosticStep::ok("route", what)];
            steps.extend(plane::data_plane_steps(route, context));
            steps.extend(plane::last_resort_endpoint_step(route, endpoint, context));
            steps.extend(rejections::rejected_client_steps(route, context));
            steps.extend(port_conflict_steps(claim, context));
            return steps;
        }
        if let Some(standby) = balancing::standby_backup_step(route, instance) {
            return vec![standby];
        }
        if route.reserve.iter().any(|endpoint| is_endpoint(&endpoint)) {
            let what = format!("{port} routes to nearer instances; this one is in reserve");
            let mut steps = vec![DiagnosticStep::ok("route", what)];
            steps.extend(rejections::rejected_client_steps(route, context));
            return steps;
        }
    }
    let unrouted = Problem::failed("route", format!("{port} does not route to it"))
        .with_command(format!("sidecar explain {port}"));
    if let Some(exclusion) = context.routes.excluded.iter().find(|exclusion| {
        exclusion.service_port == port && is_instance(&exclusion.hostname, &exclusion.id)
    }) {
        let fallback = unrouted.with_cause(&exclusion.explanation);
        return context.problem_steps_or_fallback("route", &instance.id, fallback);
    }
    vec![DiagnosticStep::from(
        match context.waiting_for_startup_reason() {
            Some(cause) => unrouted.with_cause(cause).with_command(DOCTOR_COMMAND),
            None => unrouted
                .with_cause("the instance has just changed, and the agent has not routed it yet"),
        },
    )]
}
