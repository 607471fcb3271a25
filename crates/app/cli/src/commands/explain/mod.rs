//! `sidecar explain`: prints the agent's explanation of why a service is routed on its host or not,
//! and its callers.

mod callers;

use std::collections::BTreeSet;

use api::{
    explain::{DockerSettings, ExplainContext, explain},
    schema::{Explanation, Services, TrafficSummary, encode},
};
use clap::Args;
use config::{AgentFlags, read_unquoted_env_vars};
use net::resolver::Resolver;
use problem::{CommandExitCode, DiagnosticStep, Error, FindingStatus, Problem, shell_quote};

use super::{projects, traffic};
use crate::{
    api_client::{
        address::ConnectionFlags, agent::AgentClient, settings::AgentSettings,
        subject::ResolvedSubject,
    },
    terminal::{
        finding,
        output::{Colour, Output},
        text::{escape_for_terminal, printable_message},
    },
};

/// Hint for a routed service on a host with a firewall.
const FIREWALL_HINT: &str = "if containers on this host cannot connect, its firewall may drop their packets → sidecar doctor";

/// What is to be explained.
#[derive(Debug, Args)]
pub struct Options {
    /// Name of a service (`shop/db`, or just `db`) or container, ID or ID prefix (at least 4
    /// characters), or service port.
    #[arg(value_name = "NAME|ID|PORT")]
    subject: String,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Output of `--json`.
#[derive(Debug, serde::Serialize)]
struct ExplanationWithTraffic<'a> {
    #[serde(flatten)]
    explanation: &'a Explanation,
    /// Calls to the service in the last hour; `None` if the agent is an older one.
    traffic: Option<TrafficSummary>,
}

pub(super) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let subject = ResolvedSubject::resolve_and_warn(&agent, &options.subject).await;
    let explanation =
        fetch_explanation(&agent, subject.selector_or_container_name(), flags).await?;
    let service = explanation.service.as_deref();
    if options.json {
        let traffic = match service {
            Some(service) => agent.fetch_traffic("1h", Some(service)).await.ok(),
            None => None,
        };
        output.write_json(&encode(&ExplanationWithTraffic {
            explanation: &explanation,
            traffic,
        }))?;
    } else {
        let mut lines = explanation_lines(&explanation, output);
        if explanation.routed && agent.endpoint.is_this_host() && may_firewall_drop_packets() {
            lines.push(FIREWALL_HINT.to_owned());
        }
        if explanation.routed && agent.endpoint.is_this_host() {
            let warnings = super::doctor::gateways::missing_route_warnings(&agent).await;
            lines.extend(
                warnings
                    .iter()
                    .map(|step| finding::format_finding(step, output)),
            );
        }
        output.write_lines(&lines)?;
        // Print the traffic last, because fetching it is slow if a host is down.
        if let Some(service) = service {
            output.write_lines(&http_mode_hint(&agent, service, &explanation).await)?;
            let lines = failure_and_caller_lines(&agent, service, &explanation, output).await;
            output.write_lines(&lines)?;
        }
    }
    Ok(if explanation.routed {
        CommandExitCode::Ok
    } else {
        CommandExitCode::No
    })
}

/// Returns a hint to switch a Compose service to `http` mode, which would add error and latency
/// statistics. Returns `None` if `explanation` already has a step about the hosts that do not use
/// that mode.
async fn http_mode_hint(
    agent: &AgentClient,
    name: &str,
    explanation: &Explanation,
) -> Option<String> {
    let mut steps = explanation.parts.iter().flat_map(|part| &part.steps);
    if !name.contains('/') || steps.any(|step| step.step == routes::PROXY_MODE_COMPONENT) {
        return None;
    }
    let Services { services, .. } = agent.fetch_services().await.ok()?;
    let hint = projects::http_mode_hints(&services, &|other| other == name).pop()?;
    Some(printable_message(&hint.to_string()))
}

/// Describes the calls to a service: whether they fail now, and who has made them in the last hour.
async fn failure_and_caller_lines(
    agent: &AgentClient,
    service: &str,
    explanation: &Explanation,
    output: &Output,
) -> Vec<String> {
    let summaries = tokio::try_join!(
        agent.fetch_traffic(traffic::FAILING_CALLS_WINDOW, Some(service)),
        agent.fetch_traffic(traffic::SHORT_TRAFFIC_WINDOW, Some(service)),
        agent.fetch_traffic("1h", Some(service)),
    );
    let (recent, latest, hour) = match summaries {
        Ok(summaries) => summaries,
        Err(failure) => {
            let text = format!("{service}: its callers are unknown: {failure}");
            return vec![printable_message(&text)];
        }
    };
    let mut lines = Vec::new();
    let failing = recent.services.iter().filter(|stats| stats.failing);
    let mut problems = Vec::from_iter(failing.map(|stats| {
        let problem = Problem::failed("calls", traffic::describe_failed_calls(stats));
        if stats.recovered {
            problem.into_warning()
        } else {
            problem
        }
    }));
    for (fault, problem) in traffic::outlier_problems(&recent.services, &latest.services) {
        // Leave out an instance that is gone, or that this host's proxy has reported above.
        let is_new = explanation.parts.iter().any(|part| {
            let is_reported = |step: &DiagnosticStep| step.step == problem.part;
            part.routed && part.title.contains(&fault.id) && !part.steps.iter().any(is_reported)
        });
        problems.extend(is_new.then_some(problem));
    }
    if !problems.is_empty() {
        lines.push(format!(
            "{}: failing in the last minute",
            escape_for_terminal(service)
        ));
    }
    for problem in problems {
        let problem = problem
            .with_remedy("read the logs of its instances, and see what has changed")
            .with_command(format!("sidecar history {}", shell_quote(service)));
        let step = finding::format_finding(&DiagnosticStep::from(problem), output);
        lines.push(format!("  {step}"));
    }
    lines.extend(callers::caller_lines(service, &hour, output.width));
    lines
}

/// Returns whether a firewall may drop the packets of this host's containers.
fn may_firewall_drop_packets() -> bool {
    #[cfg(target_os = "linux")]
    return super::doctor::firewall::may_firewall_block_containers();
    #[cfg(not(target_os = "linux"))]
    return false;
}

/// Fetches the explanation of `subject` from the agent. If the agent is too old to have that
/// endpoint, builds the explanation locally from the agent's other API responses.
async fn fetch_explanation(
    agent: &AgentClient,
    subject: &str,
    flags: &AgentFlags,
) -> Result<Explanation, Error> {
    match agent.fetch_explanation(subject).await {
        Err(failure) if failure.exit == CommandExitCode::No => {}
        explanation => return explanation,
    }
    let mut context = ExplainContext {
        overview: agent.fetch_overview().await?,
        instances: agent.fetch_instances().await?.instances,
        hosts: agent.fetch_hosts().await?.hosts,
        routes: agent.fetch_routes().await?,
        local: agent.fetch_local_status().await?,
        proxy: agent.fetch_builtin_proxy_stats().await?,
        ..ExplainContext::default()
    };
    context.failures = agent
        .fetch_check_failures(&context.remote_instances(subject))
        .await;
    if context.is_unknown_subject(subject)
        && agent.endpoint.is_this_host()
        && let Some(daemon) = agent_docker_settings(agent, flags).await
    {
        context.containers = daemon.list_containers().await;
    }
    Ok(explain(subject, &context))
}

/// Returns the agent's settings for the Docker daemon. If the agent does not publish its settings,
/// those of this process are used.
async fn agent_docker_settings(agent: &AgentClient, flags: &AgentFlags) -> Option<DockerSettings> {
    let config = match AgentSettings::fetch(agent).await {
        Some(settings) => settings.to_config(&read_unquoted_env_vars()).ok()?,
        None => flags.resolve_config().ok()?,
    };
    Some(DockerSettings {
        endpoint: config.docker,
        naming: config.docker_naming,
        resolver: Resolver::default(),
    })
}

fn explanation_lines(explanation: &Explanation, output: &Output) -> Vec<String> {
    let (mut lines, host) = (Vec::new(), escape_for_terminal(&explanation.host));
    for part in &explanation.parts {
        let verdict = if part.routed {
            output.paint(Colour::Green, "routed")
        } else {
            output.paint(Colour::Red, "not routed")
        };
        lines.push(format!(
            "{}: {verdict} on {host}",
            escape_for_terminal(&part.title)
        ));
        // One command may correct several mistakes.
        let mut fixes = BTreeSet::new();
        let fails =
            |step: &DiagnosticStep, name| step.step == name && step.state == FindingStatus::Failed;
        let has_failed_check = part.steps.iter().any(|step| fails(step, "check"));
        for step in &part.steps {
            // The status of the record only follows from the check.
            if has_failed_check && fails(step, "record") && step.cause.is_none() {
                continue;
            }
            let mut step = step.clone();
            if step.command.is_some() && !fixes.insert(step.fix.clone()) {
                (step.fix, step.command) = (Some("the same fix as above".to_owned()), None);
            }
            lines.push(format!("  {}", finding::format_finding(&step, output)));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    async fn printed(script: ResponseScript, subject: &str) -> String {
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let explanation = fetch_explanation(&agent, subject, &AgentFlags::default()).await;
        explanation_lines(&explanation.unwrap(), &Output::in_memory()).join("\n")
    }

    #[tokio::test]
    async fn prints_explanation_without_control_characters() {
        let document = r#"{"subject":"..","host":"web-01","routed":false,"parts":[{"title":"a\u001b[2J",
            "routed":false,"steps":[{"step":"record","state":"failed","what":"gone\u001b[1m"}]}]}"#;
        let script = ResponseScript::default().with_v2_response("explain/%2E%2E", document);
        expect![[r#"
            a\u{1b}[2J: not routed on web-01
              ✗ record   gone\u{1b}[1m"#]]
        .assert_eq(&printed(script, "..").await);
    }

    #[tokio::test]
    async fn explains_from_the_documents_of_an_older_agent() {
        let overview = r#"{"hostname":"web-01","ready":true,"now":"2026-02-03T12:00:00Z"}"#;
        let instances = r#"{"instances":[{"id":"aaaa1111","name":"web","hostname":"web-02",
            "status":"Unhealthy","updated":"2026-02-03T11:59:00Z",
            "ports":[{"type":"tcp","port":80,"service_port":10080,"ip":"10.0.0.2"}]}]}"#;
        let hosts = r#"{"hosts":[{"name":"web-02","address":"10.0.0.2:7946","state":"alive"}]}"#;
        let script = ResponseScript::default()
            .with_v2_response("overview", overview)
            .with_v2_response("instances", instances)
            .with_v2_response("instances/web-02/aaaa1111", r#"{"failure":"status 503"}"#)
            .with_v2_response("hosts", hosts)
            .with_v2_response("routes", r#"{"routes":[]}"#)
            .with_v2_response("local", "{}")
            .with_v2_response("proxy", "{}");
        let printed = printed(script, "web").await;
        let title = "web aaaa1111 at web-02: not routed on web-01";
        let step = "web-02 reports it as unhealthy: status 503";
        assert!(printed.starts_with(title), "{printed}");
        assert!(printed.contains(step), "{printed}");
    }
}
