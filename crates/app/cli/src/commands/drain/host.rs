//! `sidecar drain --host` and `sidecar undrain --host`.

use std::time::Duration;

use api::schema::{HostDrainInstance, HostDrainResponse, InstanceStatus, Overview};
use problem::{CommandExitCode, Error};
use sys::text::{format_timestamp_millis, pluralize, values::format_duration};

use super::{Options, confirmation_lines, is_confirmed_by_all_hosts, wrong_host_error};
use crate::{
    api_client::{agent::AgentClient, mutations::DrainAction},
    terminal::{
        output::{Colour, Output},
        text::{escape_for_terminal, printable_message},
    },
};

/// How long a drain or undrain of the host waits for its effect if `--wait` gives no duration.
const DEFAULT_DRAIN_WAIT: Duration = Duration::from_secs(30);

pub(super) async fn run(
    options: &Options,
    action: DrainAction,
    timeout: Option<Duration>,
    is_forced: bool,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let Overview { hostname, .. } = agent.fetch_overview().await?;
    if let Some(meant) = options
        .host
        .as_ref()
        .filter(|name| !name.is_empty() && **name != hostname)
    {
        let mut command = format!("sidecar {action} --host");
        command.extend(timeout.map(|timeout| format!(" --timeout {}", format_duration(timeout))));
        command.extend(
            options
                .wait
                .map(|wait| format!(" --wait={}", format_duration(wait))),
        );
        command.extend(is_forced.then_some(" --force"));
        let what = format!("the command reached the agent on {hostname}, but must go to {meant}");
        return Err(wrong_host_error(&agent, meant, &what, &command).await);
    }
    let wait = options.wait.unwrap_or(DEFAULT_DRAIN_WAIT);
    let response = agent
        .set_host_drain(action, timeout, wait, is_forced)
        .await?;
    let result = response.deserialize()?;
    if options.json {
        output.write_json(&response.text)?;
    } else {
        output.write_lines(&host_drain_outcome_lines(&result, wait, output))?;
    }
    Ok(exit_code(&result))
}

fn exit_code(result: &HostDrainResponse) -> CommandExitCode {
    if !is_confirmed_by_all_hosts(&result.applied) {
        return CommandExitCode::Unconfirmed;
    }
    match result.instances.iter().any(is_still_busy_or_unhealthy) {
        true => CommandExitCode::Unhealthy,
        false => CommandExitCode::Ok,
    }
}

/// Returns whether the instance had not reached its target state when the wait ended. After a
/// drain, that means it still has connections. After an undrain, it is still unhealthy.
fn is_still_busy_or_unhealthy(instance: &HostDrainInstance) -> bool {
    let has_connections = instance.connections.is_some_and(|count| count > 0);
    has_connections
        || !matches!(
            instance.status,
            InstanceStatus::Alive | InstanceStatus::Draining
        )
}

fn host_drain_outcome_lines(
    result: &HostDrainResponse,
    wait: Duration,
    output: &Output,
) -> Vec<String> {
    let (host, is_drained) = (&result.hostname, result.drained);
    let state = if is_drained { "drained" } else { "not drained" };
    let mut lines = vec![escape_for_terminal(&format!("{host} is {state}"))];
    for instance in &result.instances {
        let (id, name) = (&instance.id, &instance.name);
        let detail = match is_drained {
            true => describe_connections(instance, wait),
            false => describe_health(instance, wait),
        };
        let line = printable_message(&format!("  {id} of {name} {detail}"));
        lines.push(match is_still_busy_or_unhealthy(instance) {
            true => output.paint(Colour::Red, &line),
            false => line,
        });
    }
    if result.instances.is_empty() {
        lines.push("  it has no instance with a service port".to_owned());
    }
    lines.extend(confirmation_lines(&result.applied, wait, output));
    lines.extend(output.format_host_list(Colour::Red, "without a healthy instance:", &result.down));
    if !result.saved {
        let warning =
            "the agent cannot save this in SIDECAR_STATE_DIR, so a restart or a reboot may undo it";
        lines.push(output.paint(Colour::Yellow, warning));
    } else if is_drained {
        let end = result
            .until
            .map(|time| format!("{} or ", format_timestamp_millis(time)))
            .unwrap_or_default();
        lines.push(format!(
            "it stays drained, even after a reboot, until {end}`sidecar undrain --host`"
        ));
    }
    lines
}

fn describe_connections(instance: &HostDrainInstance, wait: Duration) -> String {
    let count = match instance.connections {
        None => return "may have open connections: the agent cannot see them".to_owned(),
        Some(0) => return "has no open connection".to_owned(),
        Some(count) => pluralize(count, "open connection"),
    };
    let clients = Vec::from_iter(instance.clients.iter().map(ToString::to_string)).join(", ");
    format!(
        "still has {count} after {}, from {clients}",
        format_duration(wait)
    )
}

fn describe_health(instance: &HostDrainInstance, wait: Duration) -> String {
    let (id, wait) = (&instance.id, format_duration(wait));
    match &instance.status {
        InstanceStatus::Alive => "is Alive".to_owned(),
        InstanceStatus::Draining => {
            format!("was drained separately, and stays so until `sidecar undrain {id}`")
        }
        status => format!(
            "is still {} after {wait}; see `sidecar explain {id}`",
            status.display_name(false)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    const OVERVIEW: &str = r#"{"hostname":"web-01","ready":true}"#;

    async fn drained(
        script: ResponseScript,
        host: &str,
        output: &mut Output,
    ) -> Result<CommandExitCode, Error> {
        let (agent, _heads_rx) =
            scripted::start_mock_agent(script.with_v2_response("overview", OVERVIEW)).await;
        let options = Options {
            host: Some(host.to_owned()),
            connection: scripted::connection_flags_for(&agent),
            ..Options::default()
        };
        run(&options, DrainAction::Drain, None, false, output).await
    }

    #[tokio::test]
    async fn missing_knowledge_is_printed() {
        let response = r#"{"hostname":"web-01","drained":true,"until":null,"saved":false,"down":["db"],
            "instances":[{"id":"0f","name":"db","status":"Draining","connections":null,"clients":[]}],
            "applied":{"confirmed":["web-01"],"unconfirmed":["web-02"],"not_asked":["old"]}}"#;
        let script = ResponseScript::default().with_response("/api/v2/host/drain", 202, response);
        let mut output = Output::in_memory();
        assert_eq!(
            drained(script, "web-01", &mut output).await,
            Ok(CommandExitCode::Unconfirmed)
        );
        expect_test::expect![[r#"
            web-01 is drained
              0f of db may have open connections: the agent cannot see them
            confirmed by web-01
            not confirmed within 30s by web-02
            cannot confirm: old
            without a healthy instance: db
            the agent cannot save this in SIDECAR_STATE_DIR, so a restart or a reboot may undo it
        "#]]
        .assert_eq(&output.buffered_text());
    }

    #[tokio::test]
    async fn name_of_another_host_is_refused() {
        let failure = drained(
            ResponseScript::default(),
            "web-02",
            &mut Output::in_memory(),
        )
        .await;
        let text = failure.unwrap_err().to_string();
        assert!(text.contains("must go to web-02"), "{text}");
    }
}
