//! The content of `sidecar status`, which is also its JSON. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::{IpAddr, SocketAddr},
};

use api::schema::{
    CauseCode, ClusterProblem, ClusterProblems, Host, HostState, Instance, LocalStatusResponse,
    OutageCause, Overview, ServiceCondition, ServiceSummary,
};
use discovery::SourceName;
use keys::problems::{INVITE_COMMAND, JOIN_OR_CREATE_HINT};
use net::bind_address::reachable_ip_for_bound;
use problem::{DiagnosticStep, Problem, ProblemCode, Severity, shell_quote};
use serde::Serialize;
use sys::text::pluralize;

use crate::{
    api_client::address::AgentEndpoint,
    commands::{projects, services, traffic::RecentCallFailures},
    terminal::text::{abbreviated_list, format_age},
};

/// All API responses that `sidecar status` has fetched.
#[derive(Debug, Default)]
pub(super) struct StatusResponses {
    pub(super) overview: Overview,
    pub(super) local: LocalStatusResponse,
    pub(super) cluster: ClusterProblems,
    pub(super) services: Vec<ServiceSummary>,
    pub(super) instances: Vec<Instance>,
    pub(super) hosts: Vec<Host>,
    /// Description of a failed health check, by service.
    pub(super) checks: HashMap<String, String>,
    pub(super) failing: RecentCallFailures,
    /// Addresses to which the APIs of this machine's agents are bound.
    pub(super) bound: Vec<SocketAddr>,
}

impl StatusResponses {
    /// Returns whether a running deploy is replacing the service, in which case missing instances
    /// are expected.
    fn is_rolling_out(&self, name: &str) -> bool {
        self.cluster.replacing.contains(name)
    }

    fn down_services(&self) -> Vec<String> {
        let mut names = self.failing.down_services(&self.services);
        names.retain(|name| !self.is_rolling_out(name) || self.failing.is_failing_now(name));
        names
    }
}

/// The result of `sidecar status`. Its JSON keys may be added to, but never changed.
#[derive(Debug, Serialize)]
pub(super) struct StatusReport<'a> {
    pub(super) overview: &'a Overview,
    /// This host's gossip address.
    pub(super) address: Option<&'a str>,
    pub(super) page: String,
    /// Number of services that are up. The next two fields count the degraded ones and those that
    /// are down. Idle services are not counted.
    pub(super) up: usize,
    pub(super) degraded: usize,
    pub(super) down: usize,
    /// The hosts of each service, by project and service name. A service that is down may have
    /// none.
    pub(super) projects: BTreeMap<&'a str, BTreeMap<&'a str, BTreeSet<&'a str>>>,
    /// The problems, failures first.
    pub(super) problems: Vec<DiagnosticStep>,
    /// The command or advice to suggest for the first problem.
    #[serde(skip)]
    pub(super) next_step: Option<String>,
    /// Informational notes that are not problems.
    pub(super) hints: Vec<DiagnosticStep>,
}

impl<'a> StatusReport<'a> {
    pub(super) fn build(responses: &'a StatusResponses, endpoint: &AgentEndpoint) -> Self {
        let StatusResponses {
            overview, services, ..
        } = responses;
        let own = responses.hosts.iter().find(|host| host.own);
        let count = |wanted| {
            services
                .iter()
                .filter(|service| service.condition == wanted)
                .count()
        };
        let (mut problems, warnings): (Vec<_>, Vec<_>) = problems_with_causes_first(responses)
            .into_iter()
            .partition(|entry| entry.problem.severity == Severity::Failed);
        // List Docker outages first: they cause other failures, such as services that are down.
        problems
            .sort_by_key(|entry| entry.problem.part != SourceName::Docker.problem_component_name());
        problems.extend(warnings);
        let next_step = problems.first().map(suggested_command);
        let problems: Vec<Problem> = problems.into_iter().map(prefix_with_hosts).collect();
        let needs_hint = |name: &str| {
            let names_host = |problem: &Problem| {
                problem.part == routes::PROXY_MODE_COMPONENT && problem.subject == name
            };
            responses.failing.service_has_calls(name) && !problems.iter().any(names_host)
        };
        let notes = responses.cluster.notes.iter();
        let mut hints: Vec<_> = notes
            .map(|note| Problem::warning("cluster", note))
            .collect();
        hints.extend(projects::http_mode_hints(services, &needs_hint));
        if problems.is_empty()
            && overview.is_single_host()
            && overview.status.encrypted == Some(false)
        {
            hints.push(
                Problem::warning("keys", "this host has no key")
                    .with_remedy(JOIN_OR_CREATE_HINT)
                    .with_command(INVITE_COMMAND),
            );
        }
        hints.extend(
            responses
                .failing
                .missing_stats_message()
                .map(|gap| Problem::warning("traffic", gap)),
        );
        hints.extend(unseen_failures_hint(responses));
        Self {
            overview,
            address: own.and_then(|host| host.address.as_deref()),
            page: web_ui_url(endpoint, own.and_then(Host::ip), responses),
            up: count(ServiceCondition::Up),
            degraded: count(ServiceCondition::Degraded),
            down: responses.down_services().len(),
            projects: hosts_by_project(responses),
            problems: problems.into_iter().map(DiagnosticStep::from).collect(),
            next_step,
            hints: Vec::from_iter(
                hints
                    .into_iter()
                    .map(|hint| DiagnosticStep::from(hint).into_passed()),
            ),
        }
    }
}

/// Says so if this host's clients could fail without a trace.
fn unseen_failures_hint(responses: &StatusResponses) -> Option<Problem> {
    let local = &responses.local;
    let hint = |what: String| Some(Problem::warning("errors", what));
    if local
        .companion
        .as_ref()
        .is_some_and(|one| one.connected && !one.counts_calls)
    {
        return hint(
            "failed calls of this host are not seen, because its HAProxy has no admin socket"
                .to_owned(),
        );
    }
    let direct = responses
        .failing
        .called_services()
        .filter(|calls| calls.has_direct_connections());
    let names = Vec::from_iter(direct.map(|calls| calls.name.clone()));
    if local.kernel.is_none() || names.is_empty() {
        return None;
    }
    hint(format!(
        "failed connections to {} are not seen, because the kernel makes them directly",
        abbreviated_list(&names)
    ))
}

/// Returns one warning that summarises the problems of the rest of the cluster, which this host's
/// agent does not list as its own.
pub(super) fn cluster_problems_warning(responses: &StatusResponses) -> Option<Problem> {
    let count = unhealthy_member_problems(responses).len()
        + service_problems(responses).len()
        + problems_of_other_members(responses).count();
    let what = match &responses.down_services()[..] {
        [] if count == 0 => return None,
        [] => format!("the cluster has {}", pluralize(count, "problem")),
        [name] => format!("service {name} is down"),
        names => format!("services are down: {}", abbreviated_list(names)),
    };
    Some(Problem::warning("cluster", what).with_command("sidecar status"))
}

/// Returns the command or advice to show next to a problem. If a host reports the problem about
/// itself, the advice is to run `sidecar doctor` on that host, which shows the full fix.
fn suggested_command(ClusterProblem { hosts, problem }: &ClusterProblem) -> String {
    let says_more = ["sidecar explain ", "sidecar members"]
        .iter()
        .any(|start| problem.command.starts_with(start));
    match hosts.first() {
        Some(host) => format!("`sidecar doctor` on {host}"),
        // Alone, this command would read as the fix, although it only silences the problem.
        None if problem.code == Some(ProblemCode::Forgettable) => {
            format!("{} `{}`", problem.remedy, problem.command)
        }
        None if says_more => format!("`{}`", problem.command),
        None if ["release", "members"].contains(&&*problem.part) => problem.remedy.clone(),
        None => "`sidecar doctor`".to_owned(),
    }
}

fn prefix_with_hosts(ClusterProblem { hosts, mut problem }: ClusterProblem) -> Problem {
    if !hosts.is_empty() {
        problem.what = format!("on {}, {}", abbreviated_list(&hosts), problem.what);
        // A host keeps details to itself that may quote a secret.
        if problem.cause.is_empty() && problem.command == "sidecar doctor" {
            problem.what += "; `sidecar doctor` there shows the details and the fix";
        }
    }
    problem
}

/// Returns the web UI's URL. If the API listens on all addresses, the URL uses the host's address
/// `own` instead of loopback, because the user's browser seldom runs on the agent's host.
fn web_ui_url(
    endpoint: &AgentEndpoint,
    own: Option<IpAddr>,
    responses: &StatusResponses,
) -> String {
    let is_open =
        |bound: &&SocketAddr| bound.ip().is_unspecified() && bound.port() == endpoint.address.port;
    let own = own.filter(|_| endpoint.is_this_host());
    match responses.bound.iter().find(is_open).zip(own) {
        Some((bound, own)) => endpoint
            .with_host(&reachable_ip_for_bound(bound.ip(), own).to_string())
            .url("/ui/"),
        None => endpoint.url("/ui/"),
    }
}

fn hosts_by_project(responses: &StatusResponses) -> BTreeMap<&str, BTreeMap<&str, BTreeSet<&str>>> {
    let mut projects = BTreeMap::<_, BTreeMap<_, BTreeSet<_>>>::new();
    let services = responses
        .services
        .iter()
        .filter(|service| service.condition != ServiceCondition::Idle);
    for (project, name) in services.filter_map(projects::split_project_name) {
        projects
            .entry(project)
            .or_default()
            .entry(name)
            .or_default();
    }
    let mut copies = BTreeSet::new();
    for service in &responses.services {
        copies.extend(
            service
                .second_copies
                .iter()
                .map(|host| (&*service.name, &**host)),
        );
    }
    let is_shown = |instance: &&Instance| {
        !instance.is_removed_by_live_host()
            && !copies.contains(&(&*instance.name, &*instance.hostname))
    };
    for instance in responses.instances.iter().filter(is_shown) {
        if let Some((project, name)) = instance
            .project
            .as_ref()
            .zip(instance.compose_service_name())
        {
            let services = projects.entry(&*project.name).or_default();
            services
                .entry(name)
                .or_default()
                .insert(&*instance.hostname);
        }
    }
    projects
}

/// Returns all problems, with likely causes before their effects: first those of this host, then
/// those of other hosts, then those of services.
fn problems_with_causes_first(responses: &StatusResponses) -> Vec<ClusterProblem> {
    let status = &responses.overview.status;
    let unready = (!status.ready).then(|| {
        Problem::failed("agent", "the agent is not ready")
            .with_cause(format!("it is waiting for {}", status.awaited.join(", ")))
    });
    // Rank a stale catalog as a failure, so that it is listed before the other problems, which may
    // be based on outdated data.
    let stale = status.staleness_warning().map(|stale| Problem {
        severity: Severity::Failed,
        ..stale
    });
    let mut problems = Vec::from_iter(stale.or(unready));
    let own = responses.local.problems.iter();
    let own = own.filter(|own| !is_redundant(own, responses));
    let (failures, warnings): (Vec<_>, Vec<_>) = own
        .cloned()
        .partition(|own| own.severity == Severity::Failed);
    // List unreachable seeds and missing services after the other failures, because they are
    // usually caused by those. An unreachable seed usually means that the peers are dead, and a
    // missing service can result from any other failure.
    let (effects, failures): (Vec<_>, Vec<_>) = failures
        .into_iter()
        .partition(|own| own.part == "seeds" || own.code == Some(ProblemCode::MissingService));
    problems.extend(failures);
    problems.extend(unhealthy_member_problems(responses));
    problems.extend(effects);
    // Other hosts' problems must not push those of this host's own clients off the screen.
    let (own_calls, services): (Vec<_>, Vec<_>) = service_problems(responses)
        .into_iter()
        .partition(|problem| {
            let host = &responses.overview.hostname;
            responses.failing.fails_from(&problem.subject, host)
        });
    problems.extend(own_calls);
    let mut problems: Vec<ClusterProblem> = problems.into_iter().map(Into::into).collect();
    let of_members = |severity| {
        problems_of_other_members(responses)
            .filter(move |entry| entry.problem.severity == severity)
            .cloned()
    };
    problems.extend(of_members(Severity::Failed));
    problems.extend(services.into_iter().map(Into::into));
    problems.extend(warnings.into_iter().map(Into::into));
    problems.extend(of_members(Severity::Warning));
    problems
}

fn problems_of_other_members(responses: &StatusResponses) -> impl Iterator<Item = &ClusterProblem> {
    let reported = responses.cluster.problems.iter();
    reported.filter(|entry| !is_redundant(&entry.problem, responses))
}

fn is_redundant(problem: &Problem, responses: &StatusResponses) -> bool {
    is_redundant_warning(problem, responses) || is_cause_of_outage(problem, responses)
}

/// Whether the problem is about an unrouted instance, and its service is listed as down for that.
fn is_cause_of_outage(problem: &Problem, responses: &StatusResponses) -> bool {
    let is_unrouted = |name: &str| {
        let mut services = responses.services.iter();
        let service = services.find(|service| service.name == name && service.is_down());
        let mut causes = service.iter().flat_map(|service| &service.causes);
        causes.any(|cause| cause.code == CauseCode::NotRouted)
    };
    let mut instances = responses.instances.iter();
    problem.part == "route"
        && instances.any(|instance| instance.id == problem.subject && is_unrouted(&instance.name))
}

/// Whether a health check warning is redundant, because the report already gives the same cause for
/// its service, or because a running deploy is replacing that service.
fn is_redundant_warning(problem: &Problem, responses: &StatusResponses) -> bool {
    if problem.part != "check" || problem.severity == Severity::Failed {
        return false;
    }
    let instance = responses
        .instances
        .iter()
        .find(|instance| instance.id == problem.subject);
    if instance.is_some_and(|instance| responses.is_rolling_out(&instance.name)) {
        return true;
    }
    let instance = instance.filter(|instance| instance.is_unhealthy());
    let service = instance.and_then(|instance| {
        responses
            .services
            .iter()
            .find(|service| service.name == instance.name)
    });
    service.is_some_and(|service| {
        let evidence = responses.checks.get(&service.name);
        let has_its_cause =
            service.is_down() || evidence.is_some_and(|evidence| evidence.contains(&problem.cause));
        problem.cause.is_empty() || (service.instances.unhealthy == 1 && has_its_cause)
    })
}

fn unhealthy_member_problems(responses: &StatusResponses) -> Vec<Problem> {
    let with_state =
        |state| Vec::from_iter(responses.hosts.iter().filter(|host| host.state == state));
    let names = |hosts: &[&Host]| {
        abbreviated_list(&Vec::from_iter(hosts.iter().map(|host| host.name.clone())))
    };
    let mut problems = Vec::new();
    match &with_state(HostState::Dead)[..] {
        [] => {}
        [host] => {
            let heard = host
                .last_heard
                .as_ref()
                .map(|time| format_age(time, &responses.overview.now));
            let dead = Problem::failed("hosts", format!("host {} is dead", host.name));
            problems.push(
                dead.with_cause(
                    heard
                        .map(|age| format!("last heard {age} ago"))
                        .unwrap_or_default(),
                ),
            );
        }
        hosts => {
            let what = format!("{} are dead", pluralize(hosts.len(), "host"));
            problems.push(Problem::failed("hosts", what).with_cause(names(hosts)));
        }
    }
    let suspects = with_state(HostState::Suspect);
    let mut reported = responses.cluster.problems.iter();
    if !suspects.is_empty() && !reported.any(|entry| entry.problem.part == "hosts") {
        problems.push(Problem::warning(
            "hosts",
            format!("no answer from {}", names(&suspects)),
        ));
    }
    problems
        .into_iter()
        .map(|problem| problem.with_command("sidecar members"))
        .collect()
}

fn service_problems(responses: &StatusResponses) -> Vec<Problem> {
    let StatusResponses {
        services, failing, ..
    } = responses;
    let about = |name: &str, problem: Problem| {
        problem
            .with_subject(name)
            .with_command(format!("sidecar explain {}", shell_quote(name)))
    };
    let causes = |service: &ServiceSummary| {
        services::format_outage_causes(service, responses.checks.get(&service.name), failing)
    };
    let mut problems = Vec::new();
    for name in responses.down_services() {
        let service = services.iter().find(|service| service.name == name);
        let cause = service.map_or_else(|| OutageCause::NO_INSTANCE_TEXT.to_owned(), causes);
        problems.push(about(
            &name,
            Problem::failed("services", format!("{name} is down")).with_cause(cause),
        ));
    }
    let is_served = |service: &&ServiceSummary| {
        matches!(
            service.condition,
            ServiceCondition::Up | ServiceCondition::Degraded
        )
    };
    for service in services.iter().filter(is_served) {
        let name = &service.name;
        let problem = match service.condition {
            _ if failing.is_failing_now(name) => {
                Problem::failed("calls", format!("{name} is failing"))
            }
            ServiceCondition::Degraded if !responses.is_rolling_out(name) => {
                Problem::warning("services", format!("{name} is degraded"))
            }
            _ if failing.describe_service_failures(name).is_some() => {
                Problem::warning("calls", format!("{name} was failing"))
            }
            _ => continue,
        };
        problems.push(about(name, problem.with_cause(causes(service))));
    }
    problems.extend(failing_instance_problems(responses));
    problems
}

/// Reports the routed instances that fail many calls, unless their service counts as failing or a
/// proxy reports them. Only the built-in proxy does, and only from the calls of its own host.
fn failing_instance_problems(responses: &StatusResponses) -> Vec<Problem> {
    let of_others = responses.cluster.problems.iter().map(|one| &one.problem);
    let reported = responses.local.problems.iter().chain(of_others);
    let routed = responses.instances.iter().filter(|one| one.is_alive());
    let outliers = routed.filter_map(|one| responses.failing.outlier(&one.hostname, &one.id));
    let unreported = outliers.filter(|new| reported.clone().all(|old| old.what != new.what));
    unreported.cloned().collect()
}
