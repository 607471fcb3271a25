//! Adjusts the suggested fixes for an agent without a gossip key.
//!
//! The agent suggests `sidecar join-token`, which on such a host generates the key of a new
//! cluster. That is wrong if the key of an existing cluster is already configured somewhere that
//! the agent does not read, such as this shell. Only `doctor` can see that.

use api::schema::Overview;
use config::Config;
use keys::{
    key_file::GossipKeySource,
    problems::{INVITE_COMMAND, JOIN_OR_CREATE_HINT},
    token::TOKEN_ENV_VAR,
};
use problem::{DiagnosticStep, FindingStatus, Problem};

use crate::{
    api_client::settings::AgentSettings,
    packaged::{SETTINGS_FILE, SystemdAgentRelevance, SystemdService},
};

/// The command that agents of all versions propose for a missing key.
pub(super) const JOIN_TOKEN_COMMAND: &str = "sidecar join-token";

/// Whether the agent has a gossip key, from any source.
pub(super) fn has_key(agent: &AgentSettings) -> bool {
    let names = [
        TOKEN_ENV_VAR,
        "SIDECAR_GOSSIP_KEY",
        "SIDECAR_GOSSIP_KEY_FILE",
    ];
    let mut values = names.into_iter().filter_map(|name| agent.value_of(name));
    values.any(|value| !value.is_empty())
}

/// Replaces the suggested fix of each finding that proposes a new gossip key, if a key already
/// exists or may exist. `own` is the configuration from this shell's environment.
pub(super) fn replace_new_key_advice(
    findings: &mut [DiagnosticStep],
    agent: &AgentSettings,
    own: Option<&Config>,
    packaged: Option<&SystemdService>,
) {
    let is_set = |name: &str| agent.value_of(name).is_some_and(|value| !value.is_empty());
    let has_key = has_key(agent);
    for finding in findings
        .iter_mut()
        .filter(|finding| finding.command.as_deref() == Some(JOIN_TOKEN_COMMAND))
    {
        let advice = Problem::default();
        let advice =
            match (has_key, finding.step == "keys") {
                // Keep the suggestion to run `sidecar join-token`. The agent already has a key, so
                // that command only prints this cluster's join line and generates no new key.
                (true, false) => None,
                (true, true) if is_set(TOKEN_ENV_VAR) => Some(
                    advice
                        .with_remedy("once all hosts have the join line, run")
                        .with_command("sudo sidecar join-token --finish"),
                ),
                (true, true) => Some(advice.with_remedy(
                    "once all hosts have the key, remove SIDECAR_GOSSIP_VERIFY_OUTGOING",
                )),
                (false, _) => use_existing_key_advice(agent, own, packaged),
            };
        if let Some(advice) = advice {
            let DiagnosticStep { fix, command, .. } = advice.into();
            finding.fix = fix;
            finding.command = command;
        }
    }
}

/// If this host is alone and has no gossip key, makes the findings that still suggest `sidecar
/// join-token` suggest `sidecar invite` instead. `join-token` is needed only to add a key to a
/// cluster that already has several hosts.
pub(super) fn suggest_invite_if_alone(findings: &mut [DiagnosticStep], overview: &Overview) {
    if !overview.is_single_host() || overview.status.encrypted != Some(false) {
        return;
    }
    let has_lost_line = findings
        .iter()
        .any(|finding| finding.step == "keys" && finding.state == FindingStatus::Failed);
    let remedy = if has_lost_line {
        "run this on a cluster member, and paste its output into `sudo sidecar join`"
    } else {
        JOIN_OR_CREATE_HINT
    };
    for finding in findings {
        if finding.command.as_deref() == Some(JOIN_TOKEN_COMMAND) {
            finding.fix = Some(format!("{remedy}: {INVITE_COMMAND}"));
            finding.command = Some(INVITE_COMMAND.to_owned());
        }
    }
}

/// Returns a suggested fix that tells the user about an existing gossip key which the agent does
/// not use.
fn use_existing_key_advice(
    agent: &AgentSettings,
    own: Option<&Config>,
    packaged: Option<&SystemdService>,
) -> Option<Problem> {
    let advice = Problem::default();
    if let Some(packaged) = packaged {
        let Ok(settings) = &packaged.settings else {
            let remedy =
                format!("{SETTINGS_FILE} may have a join line that is not in use; to check, run");
            return Some(
                advice
                    .with_remedy(remedy)
                    .with_command("sudo sidecar doctor"),
            );
        };
        if let Some(place) = settings.attempted_key_location() {
            return Some(advice.with_remedy(match packaged.relevance {
                SystemdAgentRelevance::Running => {
                    format!("the key is in {place}; see the settings-file check")
                }
                _ => format!("start this agent with the key in {place}"),
            }));
        }
    }
    if agent.0.misnamed_key {
        return Some(advice.with_remedy(
            "correct the name of the variable that holds the key, and restart the agent",
        ));
    }
    let has_key = |config: &Config| {
        config.gossip_security.keys != GossipKeySource::None || config.has_misnamed_gossip_key
    };
    own.is_some_and(has_key).then(|| {
        advice.with_remedy("start the agent with the gossip key that is set in this shell")
    })
}
