//! `sidecar doctor`: reports the problems of this host, each with its cause and fix.
//!
//! If an agent is running, the command shows the problems that the agent reports, since the agent's
//! user, files and network may differ from this shell's. It additionally tests what the agent
//! cannot see, such as a firewall between the host and its containers.
//!
//! If no agent is running, the command tests whether one could start, without changing anything. It
//! uses the settings of this shell or of the systemd service.
//!
//! A new problem of the agent needs the same check here, for hosts without an agent.

mod agent;
mod container;
mod files;
#[cfg(target_os = "linux")]
pub(super) mod firewall;
pub(super) mod gateways;
mod host;
mod join_line;
#[cfg(target_os = "linux")]
mod names;
mod seeds;
mod sources;
mod taken_ports;
#[cfg(test)]
mod tests;

use ::sys::text::pluralize;
use clap::Args;
use config::{AgentFlags, Config, ConfigError, read_unquoted_env_vars};
use discovery::SourceName;
use net::api_beacon;
use problem::{CommandExitCode, DiagnosticStep, Error, FindingStatus, Problem, ProblemCode};

use super::public_api;
use crate::{
    api_client::{
        address::{AgentEndpoint, ConnectionFlags},
        agent::AgentClient,
        settings::AgentSettings,
    },
    packaged::SystemdService,
    terminal::{
        finding,
        output::{Colour, Output},
    },
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    options: &Options,
    flags: &AgentFlags,
    advice: fn() -> Option<Problem>,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let config = flags.resolve_config();
    // If both the API address and the configuration are invalid, continue without an agent instead
    // of failing. The invalid address may be the very problem that the user wants diagnosed, and
    // the other checks are still useful.
    let endpoint = match (
        options.connection.select_endpoint(
            &read_unquoted_env_vars(),
            &api_beacon::published_api_addresses(),
        ),
        &config,
    ) {
        (Err(_), Err(_)) if options.connection.addr.is_none() => None,
        (endpoint, _) => Some(endpoint?),
    };
    let mut findings = run_all_checks(endpoint, config, Some(flags)).await?;
    let is_unreachable =
        |finding: &DiagnosticStep| finding.code == Some(ProblemCode::AgentUnreachable);
    if let Some(index) = findings.iter().position(is_unreachable)
        && let Some(problem) = advice()
    {
        // Replace the finding that no agent is reachable with the advice to run the command on one
        // of the project's hosts. Keep the other findings, which still matter if this machine is
        // about to join a cluster.
        findings.remove(index);
        findings.insert(0, problem.into());
    }
    let failed = count_findings_with_status(&findings, FindingStatus::Failed);
    let warnings = count_findings_with_status(&findings, FindingStatus::Warning);
    if options.json {
        let document = serde_json::json!({
            "ok": failed == 0, "failed": failed, "warnings": warnings, "findings": findings,
        });
        output.write_json(&document.to_string())?;
    } else {
        let mut lines: Vec<String> = findings
            .iter()
            .map(|finding| finding::format_finding(finding, output))
            .collect();
        let totals = format!("{failed} failed, {}", pluralize(warnings, "warning"));
        lines.push(match (failed, warnings) {
            (0, 0) => output.paint(Colour::Green, "no problems found"),
            (0, _) => totals,
            _ => output.paint(Colour::Red, &totals),
        });
        output.write_lines(&lines)?;
    }
    Ok(if failed == 0 {
        CommandExitCode::Ok
    } else {
        CommandExitCode::No
    })
}

fn count_findings_with_status(findings: &[DiagnosticStep], mark: FindingStatus) -> usize {
    findings.iter().filter(|step| step.state == mark).count()
}

/// Runs all checks. `own` is the configuration from this shell's environment. If `flags` is `None`,
/// the checks of this machine's systemd service are skipped.
async fn run_all_checks(
    endpoint: Option<AgentEndpoint>,
    own: Result<Config, Vec<ConfigError>>,
    flags: Option<&AgentFlags>,
) -> Result<Vec<DiagnosticStep>, Error> {
    let agent = endpoint.map(AgentClient::new).transpose()?;
    let (mut reported, running) = match &agent {
        Some(agent) => agent::check_running_agent(agent).await,
        None => (Vec::new(), None),
    };
    // Skip the checks of this machine if the API belongs to `sidecar connect` or to a remote agent,
    // because their results would be irrelevant.
    let is_guest = running
        .as_ref()
        .is_some_and(|running| running.overview.guest.is_some());
    if is_guest
        || agent
            .as_ref()
            .is_some_and(|agent| !agent.endpoint.is_this_host())
    {
        return Ok(sort_docker_outage_first(reported));
    }
    let settings = running
        .as_ref()
        .and_then(|running| running.settings.as_ref());
    let packaged = match flags {
        Some(flags) => SystemdService::inspect_if_installed(flags, running.is_some()).await,
        None => None,
    };
    if let Some((running, settings)) = running.as_ref().zip(settings) {
        join_line::replace_new_key_advice(
            &mut reported,
            settings,
            own.as_ref().ok(),
            packaged.as_ref(),
        );
        join_line::suggest_invite_if_alone(&mut reported, &running.overview);
    }
    let (mut findings, config) = match &packaged {
        Some(service) if running.is_none() && service.overrides_shell_settings() => {
            let config = service.resolve_config().ok();
            (config.iter().flat_map(config_warnings).collect(), config)
        }
        _ => select_config_to_check(running.is_some(), settings, own),
    };
    findings.extend(packaged.iter().flat_map(SystemdService::doctor_findings));
    findings.extend(reported);
    let Some(config) = config else {
        return Ok(sort_docker_outage_first(findings));
    };
    let is_in_other_netns = settings.is_some_and(AgentSettings::is_in_other_netns);
    findings.extend(
        container::check_host_networking(&config, is_in_other_netns).map(DiagnosticStep::from),
    );
    if let Some((running, settings)) = running.as_ref().zip(settings) {
        findings.extend(
            public_api::unauthenticated_public_api_warning(&running.overview, settings)
                .map(DiagnosticStep::from),
        );
    }
    if running.is_none() {
        findings.extend(host::check_host_requirements(&config).await);
        findings.extend(sources::check_discovery_sources(&config).await);
        findings.extend(seeds::check_seeds(&config.seeds_with_error_context()).await);
    }
    // Skip these checks for an agent in a container: it sees other files and another network than
    // this process.
    if !is_in_other_netns {
        findings.extend(files::check_secret_files(&config, running.is_some()).await);
        #[cfg(target_os = "linux")]
        findings.extend(firewall::check_gossip_port(&config, running.as_ref()).await);
        #[cfg(target_os = "linux")]
        if let Some((agent, running)) = agent.zip(running) {
            findings.extend(firewall::check_container_firewall(&config, &agent, &running).await);
            findings.extend(gateways::check_container_gateways(&config).await);
            findings.extend(names::check_dns_in_containers(&config, &running).await);
        }
    }
    Ok(sort_docker_outage_first(findings))
}

/// Moves a Docker outage to the top, because it causes other failures, such as an agent that is not
/// ready.
fn sort_docker_outage_first(mut findings: Vec<DiagnosticStep>) -> Vec<DiagnosticStep> {
    let docker = SourceName::Docker.problem_component_name();
    findings
        .sort_by_key(|finding| finding.step != docker || finding.state != FindingStatus::Failed);
    findings
}

fn config_warnings(config: &Config) -> Vec<DiagnosticStep> {
    let warnings = config.warnings.iter();
    warnings
        .map(|warning| Problem::warning("config", warning).into())
        .collect()
}

/// Returns the configuration that `doctor` should check, together with the findings about it. If an
/// agent is running, this is the agent's configuration. Otherwise it is `own`, the configuration of
/// this process.
fn select_config_to_check(
    is_running: bool,
    settings: Option<&AgentSettings>,
    own: Result<Config, Vec<ConfigError>>,
) -> (Vec<DiagnosticStep>, Option<Config>) {
    if is_running {
        let config =
            settings.and_then(|settings| settings.to_config(&read_unquoted_env_vars()).ok());
        let finding = match config {
            Some(_) => DiagnosticStep::ok("config", "the settings of the running agent are valid"),
            None => Problem::warning("config", "cannot read the agent's settings")
                .with_cause(
                    "the agent rejected the request or runs another \
                     version, so the host checks were skipped",
                )
                .with_remedy(
                    "run doctor with the agent's token and version, for example in its container",
                )
                .with_command("docker exec sidecar sidecar doctor")
                .into(),
        };
        return (vec![finding], config);
    }
    match own {
        Ok(config) => {
            let valid = DiagnosticStep::ok(
                "config",
                "the settings of this shell are valid; no agent responds",
            );
            (
                [valid]
                    .into_iter()
                    .chain(config_warnings(&config))
                    .collect(),
                Some(config),
            )
        }
        Err(errors) => {
            let findings = errors.iter().map(|error| {
                let (name, value) = (&error.name, &error.value);
                Problem::failed("config", format!("{name}={value:?} is not usable"))
                    .with_cause(format!("expected {}", error.expected))
                    .with_remedy(format!("correct {name}; to list all settings"))
                    .with_command("sidecar help variables")
                    .into()
            });
            (findings.collect(), None)
        }
    }
}
