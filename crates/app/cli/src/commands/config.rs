//! `sidecar config`: prints the agent settings from the current shell's environment. If the shell
//! has none, prints those of the systemd service.

use config::{
    AgentFlags, Config, ConfigError, invalid_config_error,
    print::{self, INVALID_CONFIG_MESSAGE, indent_lines},
};
use problem::{DiagnosticStep, FindingStatus};
use sys::text::pluralize;

use crate::{
    api_client::settings::{LocalAgentSettings, SettingsComparison},
    packaged::SystemdService,
    terminal::{finding, output::Output},
};

/// Prints the settings.
///
/// # Errors
/// If the settings are invalid, or if other hosts could not reach an agent that uses them.
pub async fn print_config(
    flags: &AgentFlags,
    json: bool,
    output: &mut Output,
) -> anyhow::Result<()> {
    let packaged = SystemdService::inspect_if_installed(flags, false).await;
    let findings = packaged
        .as_ref()
        .map(|packaged| packaged.unit_and_settings_findings("config"))
        .unwrap_or_default();
    // If this user may not read the systemd service's settings file, show the shell's settings,
    // with a finding that says so.
    let service =
        packaged.filter(|service| service.overrides_shell_settings() && service.settings.is_ok());
    let has_failed = findings
        .iter()
        .any(|finding| finding.state == FindingStatus::Failed);
    let agent = LocalAgentSettings::find().await;
    let outcome = match &service {
        // If a check of the systemd service has failed, return an error even if every setting has a
        // valid value. For example, the settings may hold a join line that the agent would ignore,
        // so that it would not join its cluster.
        Some(service) if has_failed => service.resolve_config().and(Err(Vec::new())),
        Some(service) => service.resolve_config(),
        None => agent.as_ref().map_or_else(
            || flags.resolve_config(),
            |agent| agent.resolve_config(flags),
        ),
    };
    let outcome = outcome.and_then(require_reachable_address);
    let running = agent.zip(outcome.as_ref().ok());
    let running = running.map(|(agent, config)| agent.compare_with_config(config));
    let failure = match (&outcome, &service) {
        (Ok(_), _) => None,
        (Err(_), Some(_)) if has_failed => Some(anyhow::anyhow!(
            "{INVALID_CONFIG_MESSAGE}:{}",
            format_findings(&findings)
        )),
        (Err(errors), _) if json => Some(anyhow::anyhow!(
            "{INVALID_CONFIG_MESSAGE}: it has {}",
            pluralize(errors.len(), "problem")
        )),
        (Err(errors), _) => Some(invalid_config_error(errors)),
    };
    let mut printed = Ok(());
    if json {
        printed = output.write_json(&print::config_report_json(
            &outcome,
            running.as_ref(),
            &findings,
        ));
    } else if let Ok(config) = &outcome {
        let mut lines = config.settings_listing_lines();
        lines.extend(
            config
                .warnings
                .iter()
                .map(|warning| format!("warning: {warning}")),
        );
        lines.extend(
            running
                .iter()
                .flat_map(SettingsComparison::difference_lines),
        );
        lines.extend(
            findings
                .iter()
                .map(|step| finding::format_finding(step, output)),
        );
        printed = output.write_lines(&lines);
    }
    match failure {
        Some(failure) => Err(failure),
        None => Ok(printed?),
    }
}

fn require_reachable_address(config: Config) -> Result<Config, Vec<ConfigError>> {
    match config.loopback_advertise_ip_error() {
        Some(error) => Err(vec![error]),
        None => Ok(config),
    }
}

/// Formats findings as the continuation lines of an error message.
fn format_findings(findings: &[DiagnosticStep]) -> String {
    let output = Output::stderr();
    indent_lines(
        findings
            .iter()
            .map(|step| finding::format_finding(step, &output)),
    )
}
