//! The `doctor` findings that come from a running agent: its current problems, and an OK line for
//! each component without a failure.

use std::net::SocketAddr;

use api::{
    explain::rejected_clients_warning,
    schema::{DataPlaneName, GuestPort, GuestStatus, LocalStatusResponse, Overview, PortState},
};
use cluster_state::status::ReachabilityState;
use discovery::SourceName;
use keys::trust::truncate_to_seconds;
use net::agent_port::AgentListenerKind;
use problem::{CommandExitCode, DiagnosticStep, Problem, Severity};
use sys::text::pluralize;

use super::{join_line::JOIN_TOKEN_COMMAND, taken_ports};
use crate::{
    api_client::{address::AgentEndpoint, agent::AgentClient, settings::AgentSettings},
    commands::status,
};

/// Maximum number of warnings about clients that the proxy has rejected because a service is closed
/// to other machines. Each service port gets at most one.
const REJECTION_WARNINGS_MAX: usize = 8;

/// The API responses of a running agent; all are empty if it rejects the requests.
#[derive(Debug, Default)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
pub(super) struct RunningAgentResponses {
    pub(super) overview: Overview,
    pub(super) local: LocalStatusResponse,
    /// The agent's settings; `None` for a guest, or if the agent does not give them to this client.
    pub(super) settings: Option<AgentSettings>,
}

/// Queries the agent, and returns the findings about it. Also returns its API responses if an agent
/// is running.
pub(super) async fn check_running_agent(
    agent: &AgentClient,
) -> (Vec<DiagnosticStep>, Option<RunningAgentResponses>) {
    let mut responses = RunningAgentResponses::default();
    match tokio::try_join!(agent.fetch_overview(), agent.fetch_probed_status()) {
        Ok(fetched) => (responses.overview, responses.local) = fetched,
        Err(failure) => {
            // The request failed, so find out whether an agent is running all the same. If one is,
            // `doctor` must not report the agent's ports as taken by another program.
            let has_answered = match failure.exit {
                CommandExitCode::Unreachable => false,
                CommandExitCode::Refused => true,
                _ => !is_api_port_taken(&agent.endpoint),
            };
            let finding = DiagnosticStep::from(*failure.problem);
            return (
                vec![finding],
                has_answered.then(RunningAgentResponses::default),
            );
        }
    }
    let (overview, local) = (&responses.overview, &responses.local);
    let is_here = agent.endpoint.is_this_host();
    let mut problems = local.problems.clone();
    if let Some(guest) = &overview.guest {
        let findings = guest_findings(&overview.hostname, guest, problems);
        return (findings, Some(responses));
    }
    let settings = AgentSettings::fetch(agent).await;
    problems.extend(rejected_client_warnings(agent).await);
    problems.extend(status::fetch_cluster_warning(agent).await);
    if is_here {
        taken_ports::add_port_owners(agent, &mut problems).await;
        if overview.status.encrypted == Some(false) {
            let is_closed = overview.network == Some(api::schema::NetworkAccess::Closed);
            let has_key = settings.as_ref().is_none_or(super::join_line::has_key);
            problems.push(unencrypted_gossip_warning(is_closed && !has_key));
        }
    }
    let has_failed = |step: &str| {
        let mut failures = problems
            .iter()
            .filter(|problem| problem.severity == Severity::Failed);
        failures.any(|problem| problem.part == step)
    };
    let mut findings = vec![readiness_finding(agent, overview)];
    let facts = component_ok_lines(overview, local).into_iter();
    let facts = facts.filter(|(step, _)| !has_failed(step));
    findings.extend(facts.map(|(step, what)| DiagnosticStep::ok(step, what)));
    findings.extend(problems.into_iter().map(DiagnosticStep::from));
    responses.settings = settings;
    (findings, Some(responses))
}

/// Returns warnings about clients that the proxy has rejected because the service is closed to
/// other machines. The agent does not register these as problems, as a rejection may be just what
/// the operator wants.
async fn rejected_client_warnings(agent: &AgentClient) -> Vec<Problem> {
    // A host without the built-in proxy has no proxy status.
    let proxy = agent.fetch_builtin_proxy_stats().await.unwrap_or_default();
    let mut ports = proxy.ports.iter().chain(&proxy.udp_ports);
    if ports.all(|port| port.last_refused.is_none()) {
        return Vec::new();
    }
    let all = agent.fetch_routes().await.unwrap_or_default();
    let routes = all.routes.iter().chain(&all.udp_routes);
    let warnings = routes.filter_map(|route| rejected_clients_warning(route, &proxy));
    warnings.take(REJECTION_WARNINGS_MAX).collect()
}

/// Returns the findings for a running `sidecar connect`: the cluster member that it uses, its
/// problems, and its ports.
fn guest_findings(name: &str, guest: &GuestStatus, problems: Vec<Problem>) -> Vec<DiagnosticStep> {
    let until = truncate_to_seconds(guest.until);
    let link = match &guest.member {
        Some(member) => DiagnosticStep::ok(
            "guest",
            format!(
                "{name} is connected to {member} until {until}; it can use \
                 services, but cannot provide any"
            ),
        ),
        None => Problem::failed(
            "guest",
            format!(
                "{name} is not connected to any cluster member, so its \
                 service list may be out of date"
            ),
        )
        .into(),
    };
    let wanted_ports = guest
        .ports
        .iter()
        .filter(|port| port.state != PortState::Unasked);
    let problems = problems
        .into_iter()
        .chain(wanted_ports.filter_map(GuestPort::problem));
    [link]
        .into_iter()
        .chain(problems.map(DiagnosticStep::from))
        .collect()
}

/// Whether a process other than an agent listens at the API's address on this host.
fn is_api_port_taken(endpoint: &AgentEndpoint) -> bool {
    let Ok(ip) = endpoint.address.host.parse() else {
        return false;
    };
    let address = SocketAddr::new(ip, endpoint.address.port);
    let owner = endpoint
        .is_this_host()
        .then(|| AgentListenerKind::Api.find_port_owner(address));
    owner
        .flatten()
        .is_some_and(|owner| !owner.name.starts_with("sidecar"))
}

fn unencrypted_gossip_warning(refuses_peers: bool) -> Problem {
    let (what, cause) = match refuses_peers {
        true => ("this host has no key", "no other host can join"),
        false => (
            "gossip is in plain text",
            "every host that reaches the gossip port can join and take over services",
        ),
    };
    Problem::warning("keys", what)
        .with_cause(format!("{cause}, and there are no tunnels"))
        .with_remedy("to encrypt it, start all agents with the join line that this command prints")
        .with_command(JOIN_TOKEN_COMMAND)
}

fn readiness_finding(agent: &AgentClient, overview: &Overview) -> DiagnosticStep {
    let (host, endpoint) = (&overview.hostname, &agent.endpoint);
    let version = &overview.agent_version;
    let what = format!("the agent of {host} (version {version}) answers at {endpoint}");
    if overview.status.ready {
        return DiagnosticStep::ok("agent", format!("{what} and is ready"));
    }
    Problem::failed("agent", format!("{what} and is not ready"))
        .with_cause(format!(
            "it is waiting for {}",
            overview.status.awaited.join(", ")
        ))
        .with_remedy("fix the other problems in this list; if there are none, try again in 10 s")
        .into()
}

/// Returns each component's name with the message that says that it works. The message is shown
/// only if the component has no failure.
fn component_ok_lines<'a>(
    overview: &'a Overview,
    local: &'a LocalStatusResponse,
) -> Vec<(&'a str, String)> {
    let mut facts = vec![(
        "clock",
        "this host's clock agrees with the cluster".to_owned(),
    )];
    if let Some(cluster) = &local.cluster {
        if let Some(address) = &cluster.advertised {
            let chosen = format!("{address} (chosen by {})", cluster.chosen_by);
            facts.push(("gossip", format!("the agent gossips at {address}")));
            let reach = match cluster.reachability.state {
                ReachabilityState::Unknown => {
                    format!("this host advertises {chosen}; no other host has tested it yet")
                }
                ReachabilityState::Reachable => format!("other hosts reach this one at {chosen}"),
                ReachabilityState::Unreachable => format!("this host advertises {chosen}"),
            };
            facts.push(("address", reach));
        }
        let joined = cluster.seeds.iter().filter(|seed| seed.reason.is_none());
        facts.extend(joined.map(|seed| ("seeds", format!("{} is a member", seed.seed))));
        facts.extend(
            cluster
                .seeds
                .is_empty()
                .then(|| ("seeds", super::seeds::NO_SEEDS_TEXT.to_owned())),
        );
    }
    for (name, source) in &local.sources {
        let step = SourceName::from_name(name)
            .map_or(name.as_str(), |source| source.problem_component_name());
        let instances = pluralize(source.instances, "instance");
        facts.push((
            step,
            format!("{} ({instances})", source.describe_state(name)),
        ));
    }
    let plane = &overview.proxy.plane;
    if let Some(ip) = &overview.proxy.bind_ip {
        facts.push(("bind-ip", format!("{ip} is on an interface")));
        facts.push((
            "services",
            "no service port is taken by another program".to_owned(),
        ));
        let step = if *plane == DataPlaneName::Builtin {
            "proxy"
        } else {
            plane.as_str()
        };
        let envoy = local
            .envoy
            .as_ref()
            .filter(|_| *plane == DataPlaneName::Envoy);
        let envoys = envoy.map(|envoy| format!("; connected Envoys: {}", envoy.streams.len()));
        facts.push((
            step,
            format!("the data plane is {plane}{}", envoys.unwrap_or_default()),
        ));
    } else if let Some(companion) = &local.companion {
        let ip = companion.setup.bind_ip;
        let fact = format!("the companion's HAProxy serves the service ports at {ip}");
        facts.extend(companion.connected.then_some(("haproxy", fact)));
    } else {
        facts.push(("bind-ip", super::host::NO_DATA_PLANE_TEXT.to_owned()));
    }
    let dns = local.dns.as_ref().and_then(|dns| dns.listening);
    facts.extend(dns.map(|address| ("dns", format!("the DNS server listens on {address}"))));
    facts
}
