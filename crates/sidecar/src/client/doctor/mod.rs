//! `sidecar doctor`: reports problems of this host, with cause and remedy, with or without a running agent.
//!
//! The settings come from the running agent; the environment of this process counts only if no agent responds. All
//! other checks are active: they bind ports, connect to the container engine and the seeds, read files with the
//! agent's own code, and use privileges in ways that change nothing. For an agent on another host (`--addr`), only
//! its own report is shown.

mod agent;
mod cluster;
mod container;
mod dns;
#[cfg(target_os = "linux")]
pub(super) mod firewall;
mod host;
mod seeds;
mod sources;
#[cfg(test)]
mod tests;

use clap::Args;

use self::agent::Running;
use super::{
    Exit, Failure,
    address::{Connection, Place},
    api::Agent,
    output::{Colour, Output},
};
use crate::{
    api_beacon,
    config::{AgentFlags, Config, ConfigError, environment},
};
use problem::{Finding, Mark};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    connection: Connection,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let config = flags.resolve();
    // An invalid API address may be the very problem to diagnose; the other checks are still useful then.
    let place = match (
        options
            .connection
            .place(&environment(), &api_beacon::published()),
        &config,
    ) {
        (Err(_), Err(_)) if options.connection.addr.is_none() => None,
        (place, _) => Some(place?),
    };
    let findings = look(place, config).await?;
    let failed = count(&findings, Mark::Failed);
    let warnings = count(&findings, Mark::Warning);
    if options.json {
        let document = serde_json::json!({
            "ok": failed == 0, "failed": failed, "warnings": warnings, "findings": findings,
        });
        output.json(&document.to_string())?;
    } else {
        let mut lines: Vec<String> = findings
            .iter()
            .map(|it| crate::client::finding::line(it, output))
            .collect();
        lines.push(match (failed, warnings) {
            (0, 0) => output.paint(Colour::Green, "no problems found"),
            (0, warnings) => format!("0 failed, {warnings} warnings"),
            (failed, warnings) => {
                let text = format!("{failed} failed, {warnings} warnings");
                output.paint(Colour::Red, &text)
            }
        });
        output.lines(&lines)?;
    }
    Ok(if failed == 0 { Exit::Ok } else { Exit::No })
}

fn count(findings: &[Finding], mark: Mark) -> usize {
    findings.iter().filter(|it| it.state == mark).count()
}

async fn look(
    place: Option<Place>,
    own: Result<Config, Vec<ConfigError>>,
) -> Result<Vec<Finding>, Failure> {
    let is_here = place.as_ref().is_none_or(Place::is_this_host);
    let (found, running) = match place {
        None => (Vec::new(), None),
        Some(place) => agent::look(&Agent::at(place)?).await,
    };
    if !is_here {
        return Ok(found);
    }
    let (mut findings, config) = in_force(running.as_ref(), own);
    findings.extend(found);
    let Some(config) = config else {
        return Ok(findings);
    };
    let running = running.as_ref();
    let network = container::look(&config, running);
    let is_elsewhere = running.is_some_and(Running::is_of_another_network);
    findings.extend(network);
    // The ports and addresses of this network namespace are not those of the agent.
    if !is_elsewhere {
        findings.extend(host::look(&config, running).await);
        findings.extend(dns::look(&config, running.is_some()));
        #[cfg(target_os = "linux")]
        if let Some(running) = running {
            findings.extend(firewall::look(&config, running).await);
        }
    }
    findings.extend(sources::look(&config, running).await);
    match running.and_then(|it| it.local.cluster.as_ref()) {
        // An older agent, or no agent.
        None => findings.extend(seeds::look(&config, running.is_some()).await),
        Some(cluster) if cluster.seeds.is_empty() => findings.push(seeds::unreported(&config)),
        Some(_) => {}
    }
    Ok(findings)
}

/// Returns the configuration to check, with findings about it: that of the running agent, or else that of this
/// process.
fn in_force(
    running: Option<&Running>,
    own: Result<Config, Vec<ConfigError>>,
) -> (Vec<Finding>, Option<Config>) {
    let Some(running) = running else {
        let what = "the settings of this shell are valid; no agent responds";
        return configuration(what, own);
    };
    let Some(settings) = &running.settings else {
        let finding = Finding::warning("config", "the agent does not provide its settings")
            .because("it rejects the request or has an older version, so the settings of this shell are used")
            .fix("restart the agent with this version");
        let (mut findings, config) = configuration("the settings of this shell are valid", own);
        findings.insert(0, finding);
        return (findings, config);
    };
    match settings.config(&environment()) {
        Ok(config) => configuration("the settings of the running agent are valid", Ok(config)),
        Err(errors) => {
            let first = errors.first().map(ToString::to_string);
            let finding = Finding::warning(
                "config",
                "cannot read the agent's settings with this version",
            )
            .because(first.unwrap_or_default())
            .fix("run doctor in the agent's version: docker exec sidecar sidecar doctor");
            (vec![finding], None)
        }
    }
}

fn configuration(
    valid: &str,
    config: Result<Config, Vec<ConfigError>>,
) -> (Vec<Finding>, Option<Config>) {
    match config {
        Ok(config) => {
            let warnings = config.warnings.iter();
            let warnings = warnings.map(|it| Finding::warning("config", it.clone()));
            let findings = std::iter::once(Finding::ok("config", valid)).chain(warnings);
            (findings.collect(), Some(config))
        }
        Err(errors) => {
            let findings = errors.iter().map(|error| {
                let (name, value) = (&error.name, &error.value);
                Finding::failed("config", format!("{name}={value:?} is not usable"))
                    .because(format!("expected {}", error.expected))
                    .fix(format!("correct {name}; all settings: sidecar --help"))
            });
            (findings.collect(), None)
        }
    }
}
