//! The agent state from which an explanation is built.

use std::{collections::BTreeSet, time::Duration};

use api_types::selection::{select_by_id, select_by_name};
use discovery::{
    SourceName,
    docker::{ContainerDiagnosis, DaemonEndpoint, ServiceNaming, diagnose_containers},
};

use net::resolver::Resolver;
use problem::{DiagnosticStep, FindingStatus, Problem, ProblemCode};

use super::{DOCTOR_COMMAND, LIST_ITEMS_MAX, parse_port, problem_to_step};
use crate::schema::{
    BuiltinProxyStats, CheckStatus, HealthCheckFailures, Homes, Host, Instance,
    LocalStatusResponse, Overview, Route, Routes, SourceStatus,
};

/// Timeout for listing the Docker daemon's containers.
const CONTAINER_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The API responses of one agent, from which an explanation is built. They are fetched one after
/// another, so they may be slightly inconsistent.
#[derive(Debug, Default)]
pub struct ExplainContext {
    pub overview: Overview,
    pub instances: Vec<Instance>,
    pub hosts: Vec<Host>,
    pub homes: Homes,
    pub routes: Routes,
    pub local: LocalStatusResponse,
    pub proxy: BuiltinProxyStats,
    /// Descriptions of the failed health checks of the selected instances on other hosts (see
    /// [`ExplainContext::remote_instances`]).
    pub failures: HealthCheckFailures,
    /// Containers of this host. Needed only if no instance matches the name or ID to explain (see
    /// [`ExplainContext::is_unknown_subject`]).
    pub containers: Vec<ContainerDiagnosis>,
    /// The IDs of the instances that come from a static file.
    pub static_ids: BTreeSet<String>,
}

/// Settings for querying a host's Docker daemon.
#[derive(Debug, Clone)]
pub struct DockerSettings {
    pub endpoint: DaemonEndpoint,
    pub naming: ServiceNaming,
    pub resolver: Resolver,
}

impl DockerSettings {
    /// Lists all containers. Returns an empty list if the Docker daemon does not respond; the
    /// Docker discovery source already reports that problem.
    pub async fn list_containers(&self) -> Vec<ContainerDiagnosis> {
        let listing = diagnose_containers(
            &self.endpoint,
            &self.naming,
            &self.resolver,
            CONTAINER_LIST_TIMEOUT,
        );
        listing.await.unwrap_or_default()
    }
}

impl ExplainContext {
    /// Returns the instances that match `subject`, the user's argument. It is tried as a service
    /// name first, then as a port, and then as an ID prefix.
    pub(super) fn instances_matching_subject(&self, subject: &str) -> Vec<&Instance> {
        let is_id = self.instances.iter().any(|instance| instance.id == subject);
        // Leave out only the instances that their own host has removed. The instances of dead hosts
        // are tombstones in the catalog too, but they should still be explained.
        let mut named = Vec::from_iter(self.instances.iter());
        named.retain(|instance| instance.name == subject && !instance.is_removed_by_live_host());
        if named.is_empty() {
            named = select_by_name(subject, &self.instances);
        }
        if named.is_empty()
            && parse_port(subject).is_none()
            && let [name] = self.qualified_names(subject)[..]
        {
            named = self.instances_matching_subject(name);
        }
        if is_id || (named.is_empty() && parse_port(subject).is_none()) {
            return select_by_id(subject, &self.instances);
        }
        named
    }

    /// Returns the full `PROJECT/SERVICE` names of the services whose Compose service name is
    /// `short_name`. Removed services are returned only if there are no others.
    pub(super) fn qualified_names(&self, short_name: &str) -> Vec<&str> {
        let mut instances = Vec::from_iter(&self.instances);
        instances.retain(|instance| instance.compose_service_name() == Some(short_name));
        if !instances
            .iter()
            .all(|instance| instance.is_removed_by_live_host())
        {
            instances.retain(|instance| !instance.is_removed_by_live_host());
        }
        Vec::from_iter(BTreeSet::from_iter(
            instances.iter().map(|instance| &*instance.name),
        ))
    }

    /// Returns the instances that match `subject` and whose health checks run on other hosts.
    pub fn remote_instances(&self, subject: &str) -> Vec<&Instance> {
        let mut selected = self.instances_matching_subject(subject);
        selected.retain(|instance| !self.is_announced_locally(instance));
        selected
    }

    /// Returns whether `subject`, the argument of `sidecar explain`, is a name or an ID that no
    /// existing instance has.
    pub fn is_unknown_subject(&self, subject: &str) -> bool {
        parse_port(subject).is_none()
            && self
                .instances_matching_subject(subject)
                .into_iter()
                .all(Instance::is_tombstone)
    }

    /// Returns whether this agent announces the instance. That includes static file entries for
    /// other hosts, which may have no agent.
    pub(super) fn is_announced_locally(&self, instance: &Instance) -> bool {
        instance.hostname == self.overview.hostname || self.health_check_of(instance).is_some()
    }

    pub(super) fn is_static(&self, instance: &Instance) -> bool {
        self.static_ids.contains(&instance.id)
    }

    /// Returns whether the agent announces containers.
    pub(super) fn watches_docker(&self) -> bool {
        self.local.sources.contains_key(SourceName::Docker.as_str())
    }

    /// Returns whether the agent announces pods, and no containers.
    pub(super) fn announces_only_pods(&self) -> bool {
        let sources = &self.local.sources;
        sources.contains_key(SourceName::Kubernetes.as_str()) && !self.watches_docker()
    }

    /// Returns the agent's health check of the instance, if the agent checks it.
    pub(super) fn health_check_of(&self, instance: &Instance) -> Option<&CheckStatus> {
        let check = self.local.checks.get(&instance.id);
        check.filter(|_| !instance.is_tombstone())
    }

    /// Returns all routes of a service: those at its TCP and UDP service ports, and those by which
    /// its Compose project reaches it by name.
    pub(super) fn routes_of(&self, service: &str) -> impl Iterator<Item = &Route> {
        let all = &self.routes;
        let routes = all
            .routes
            .iter()
            .chain(&all.udp_routes)
            .chain(&all.named_routes);
        routes.filter(move |route| route.service == service)
    }

    pub(super) fn host_by_name(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// Returns the problem that says that this whole host is drained, if the agent currently has
    /// it.
    pub(super) fn host_drained_problem(&self) -> Option<&Problem> {
        let mut problems = self.local.problems.iter();
        problems.find(|problem| problem.code == Some(ProblemCode::HostDrained))
    }

    /// Returns the problem that says that other hosts cannot connect to this agent's advertised
    /// address, if the agent currently has it.
    pub(super) fn reachability_problem(&self) -> Option<&Problem> {
        let mut problems = self.local.problems.iter();
        problems.find(|problem| problem.part == "address")
    }

    /// Returns why the agent has no routes yet, if it is starting.
    pub(super) fn waiting_for_startup_reason(&self) -> Option<String> {
        let status = &self.overview.status;
        let pending = status.awaited.join(", ");
        let is_starting = !status.ready && status.staleness_warning().is_none();
        is_starting.then(|| format!("the agent has just started and waits for {pending}"))
    }

    /// Returns the agent's current problems for a component (`part`) and subject, converted to
    /// explanation steps.
    pub(super) fn current_problems_as_steps(
        &self,
        (part, subject): (&str, &str),
        step: &str,
        state: FindingStatus,
    ) -> Vec<DiagnosticStep> {
        let problems = self.local.problems.iter();
        let problems =
            problems.filter(|problem| problem.part == part && problem.subject == subject);
        problems
            .take(LIST_ITEMS_MAX)
            .map(|problem| problem_to_step(step, state, problem))
            .collect()
    }

    /// Returns the agent's current problems for the component `part` and for `subject`, as
    /// explanation steps. If there are none, returns one step for `fallback`. In both cases the
    /// steps take their name and their state (warning or failure) from `fallback`.
    pub(super) fn problem_steps_or_fallback(
        &self,
        part: &str,
        subject: &str,
        fallback: Problem,
    ) -> Vec<DiagnosticStep> {
        let fallback = DiagnosticStep::from(fallback);
        let problems =
            self.current_problems_as_steps((part, subject), &fallback.step, fallback.state);
        match problems.is_empty() {
            true => vec![fallback],
            false => problems,
        }
    }

    /// Returns the explanation steps for the status of a discovery source.
    pub(super) fn discovery_source_steps(
        &self,
        name: &str,
        source: &SourceStatus,
    ) -> Vec<DiagnosticStep> {
        let what = source.describe_state(name);
        let Some(error) = &source.trouble else {
            return vec![DiagnosticStep::ok("source", what)];
        };
        let part =
            SourceName::from_name(name).map_or(name, |source| source.problem_component_name());
        let fallback = Problem::warning("source", what).with_cause(error);
        self.problem_steps_or_fallback(part, "", fallback.with_command(DOCTOR_COMMAND))
    }

    /// Returns steps for the peers that this host cannot connect to, limited to those that match
    /// `is_concerned`.
    pub(super) fn unreachable_peer_steps(
        &self,
        state: FindingStatus,
        is_concerned: impl Fn(&str) -> bool,
    ) -> Vec<DiagnosticStep> {
        let clusters = self.local.cluster.iter();
        let paths = clusters.flat_map(|cluster| &cluster.unreachable_peers);
        let paths = paths.filter(|path| is_concerned(&path.peer));
        let steps = paths.flat_map(|path| {
            let (own, peer) = (&self.overview.hostname, &path.peer);
            let what = format!("{own} cannot connect to {peer} at {}", path.address);
            let fallback = Problem::failed("network", what).with_cause(&path.reason);
            self.problem_steps_or_fallback("network", peer, fallback.with_command(DOCTOR_COMMAND))
        });
        steps.map(|step| DiagnosticStep { state, ..step }).collect()
    }

    /// Returns explanation steps for the problems and diagnostics of this host's discovery sources
    /// that mention one of `names`. Such messages concern a container, a pod or a file.
    pub(super) fn discovery_diagnostic_steps(&self, names: &[&str]) -> Vec<DiagnosticStep> {
        let is_named = |text: &str| names.iter().any(|name| contains_whole_word(text, name));
        let problems = self.local.problems.iter().filter(|problem| {
            let texts = [&problem.subject, &problem.what, &problem.cause];
            SourceName::ALL
                .map(SourceName::problem_component_name)
                .contains(&&*problem.part)
                && !problem.subject.is_empty()
                && texts.into_iter().any(|text| is_named(text))
        });
        let mut steps: Vec<DiagnosticStep> = problems
            .map(|problem| problem_to_step("remark", FindingStatus::Warning, problem))
            .collect();
        for remarked in &self.local.remarks {
            let subject = &remarked.subject;
            let is_registered = |warning: &str| {
                let mut problems = self.local.problems.iter();
                problems
                    .any(|problem| problem.subject == *subject || problem.to_string() == warning)
            };
            for warning in &remarked.remarks {
                if (is_named(subject) || is_named(warning)) && !is_registered(warning) {
                    steps.push(
                        Problem::warning("remark", subject)
                            .with_cause(warning)
                            .into(),
                    );
                }
            }
        }
        steps.truncate(LIST_ITEMS_MAX);
        steps
    }
}

/// Returns whether `text` contains `word` as a whole name, not as part of a longer one.
fn contains_whole_word(text: &str, word: &str) -> bool {
    let is_part = |char: char| char.is_alphanumeric() || matches!(char, '-' | '_' | '.');
    !word.is_empty()
        && text.match_indices(word).any(|(at, _)| {
            let before = text[..at].chars().next_back();
            let after = text[at + word.len()..].chars().next();
            !before.is_some_and(is_part) && !after.is_some_and(is_part)
        })
}
