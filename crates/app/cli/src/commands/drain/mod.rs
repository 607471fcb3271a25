//! `sidecar drain` and `sidecar undrain`: take an instance on the agent's own host out of traffic,
//! or put it back. The submodule `host` implements `--host`, which applies to all of the host's
//! instances.

mod host;

use std::time::Duration;

use ::sys::text::{
    format_list, format_timestamp_millis,
    values::{format_duration, parse_duration},
};
use api::schema::{DrainResponse, HostAcknowledgements, Instance, InstanceStatus};
use api_types::selection::{ID_PREFIX_CHARS_MIN, select_by_id, select_by_name};
use clap::Args;
use problem::{CommandExitCode, Error, shell_quote};

use crate::{
    api_client::{
        address::ConnectionFlags,
        agent::AgentClient,
        mutations::{
            DrainAction::{self, Drain, Undrain},
            DrainTimeouts,
        },
        subject::{CONTAINER_NAME_SCOPE_HINT, ResolvedSubject},
    },
    terminal::{
        output::{Colour, Output, print_to_stderr},
        text::escape_for_terminal,
    },
};

/// Maximum of `--wait`, the time to wait for all hosts to confirm a drain or undrain.
const HOST_CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(300);

/// What is to be drained.
#[derive(Debug, Args)]
pub struct DrainOptions {
    /// End the drain after this time; default: when the instance is undrained or replaced.
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration)]
    timeout: Option<Duration>,
    /// With --host, also drain the last healthy instances of a service.
    #[arg(long, requires = "host", conflicts_with = "subject")]
    force: bool,
    #[command(flatten)]
    common: Options,
}

#[derive(Debug, Default, Args)]
pub struct Options {
    /// ID or ID prefix (at least 4 characters), or name of a container or of a service with one
    /// instance on the host.
    #[arg(value_name = "ID|NAME", required_unless_present = "host")]
    subject: Option<String>,
    /// All current and future instances on the agent's host; implies --wait. A name, if given, must
    /// be that host's.
    #[arg(long, value_name = "HOST", num_args = 0..=1, default_missing_value = "", conflicts_with = "subject")]
    host: Option<String>,
    /// Wait until every host has confirmed that it applied the command, at most this long.
    #[arg(
        long, value_name = "DURATION", num_args = 0..=1, require_equals = true,
        default_missing_value = "30s", value_parser = |text: &str| parse_duration_up_to(HOST_CONFIRMATION_WAIT_MAX, text)
    )]
    wait: Option<Duration>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON response.
    #[arg(long)]
    json: bool,
}

pub(super) fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .filter(|duration| !duration.is_zero())
        .ok_or_else(|| "expected a duration such as 30s, 10m or 1h30m".to_owned())
}

pub(super) fn parse_duration_up_to(longest: Duration, text: &str) -> Result<Duration, String> {
    let allowed = Some(parse_positive_duration(text)?).filter(|duration| *duration <= longest);
    allowed.ok_or_else(|| format!("expected at most {}", format_duration(longest)))
}

pub(super) async fn drain(
    options: &DrainOptions,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let DrainOptions {
        timeout,
        force,
        common,
    } = options;
    match &common.subject {
        Some(subject) => {
            common
                .run_drain_or_undrain(subject, Drain, *timeout, output)
                .await
        }
        None => host::run(common, Drain, *timeout, *force, output).await,
    }
}

pub(super) async fn undrain(
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    match &options.subject {
        Some(subject) => {
            options
                .run_drain_or_undrain(subject, Undrain, None, output)
                .await
        }
        None => host::run(options, Undrain, None, false, output).await,
    }
}

impl Options {
    async fn run_drain_or_undrain(
        &self,
        argument: &str,
        action: DrainAction,
        timeout: Option<Duration>,
        output: &mut Output,
    ) -> Result<CommandExitCode, Error> {
        let agent = AgentClient::from_connection(&self.connection)?;
        let overview = agent.fetch_overview().await?;
        let subject = ResolvedSubject::resolve_and_warn(&agent, argument).await;
        let all = agent.fetch_instances().await?;
        let times = DrainTimeouts {
            timeout,
            wait: self.wait,
            idle: None,
        };
        let send = async |id: &str| agent.set_instance_drain(id, action, times).await;
        let selected = select_instance(
            subject.instance_selector_for_api(),
            &overview.hostname,
            &all.instances,
        );
        let selected = selected.map_err(|failure| with_container_hint(failure, argument, &subject));
        let (instance, response) = match (selected, subject.container_id()) {
            (Ok(instance), _) if instance.hostname != overview.hostname => {
                let (timeout, wait) =
                    (timeout.map(format_duration), self.wait.map(format_duration));
                let mut command = format!("sidecar {action} {}", shell_quote(&instance.id));
                command.extend(
                    timeout
                        .iter()
                        .map(|timeout| format!(" --timeout {timeout}")),
                );
                command.extend(wait.iter().map(|wait| format!(" --wait={wait}")));
                let (id, name, host) = (&instance.id, &instance.name, &instance.hostname);
                let what = format!(
                    "{id} of {name} runs on {host}, not on {}",
                    overview.hostname
                );
                return Err(wrong_host_error(&agent, host, &what, &command).await);
            }
            (Ok(instance), _) => (Some(instance), send(&instance.id).await?),
            // No instance matches the container's ID, but send the command anyway. The agent also
            // accepts it for a one-off container of `docker compose run`, which is not an instance.
            (Err(failure), Some(id)) if failure.exit == CommandExitCode::No => {
                (None, send(id).await.map_err(|_| failure)?)
            }
            (Err(failure), _) => return Err(failure),
        };
        let result = response.deserialize()?;
        if self.json {
            output.write_json(&response.text)?;
        } else {
            output.write_lines(&self.outcome_lines(&result, output))?;
        }
        if let Some(instance) = instance.filter(|_| result.status == InstanceStatus::Draining) {
            print_sticky_sessions_note(instance);
        }
        let is_confirmed = match result.applied {
            Some(applied) => is_confirmed_by_all_hosts(&applied),
            // The agent reported no confirmations, which is a failure only if the user asked to
            // wait for them.
            None => self.wait.is_none(),
        };
        Ok(if is_confirmed {
            CommandExitCode::Ok
        } else {
            CommandExitCode::Unconfirmed
        })
    }

    /// Returns the output lines that state the outcome of the command, and list the hosts that
    /// confirmed it.
    fn outcome_lines(&self, result: &DrainResponse, output: &Output) -> Vec<String> {
        let (id, name, host) = (&result.id, &result.name, &result.hostname);
        if result.one_off {
            let outcome = format!(
                "{id} of {name} on {host} is a one-off container (docker \
                 compose run), and gets no traffic"
            );
            return vec![escape_for_terminal(&outcome)];
        }
        let mut outcome = format!("{id} of {name} on {host} is {}", result.status);
        let until = result.until.map(format_timestamp_millis);
        outcome.extend(until.map(|time| format!(" until {time}")));
        let mut lines = vec![escape_for_terminal(&outcome)];
        if result.host_drained {
            let hint = "its whole host is drained, until `sidecar undrain --host`";
            lines.push(output.paint(Colour::Yellow, hint));
        }
        if let Some(applied) = &result.applied {
            lines.extend(confirmation_lines(
                applied,
                self.wait.unwrap_or_default(),
                output,
            ));
        }
        lines
    }
}

/// Tells the user if a draining instance still serves sticky sessions.
pub(super) fn print_sticky_sessions_note(instance: &Instance) {
    if instance.sticky.as_deref() == Some("cookie") {
        print_to_stderr(&format!(
            "{} has Sticky=cookie, and serves its existing sessions until it stops",
            instance.id
        ));
    }
}

fn is_confirmed_by_all_hosts(applied: &HostAcknowledgements) -> bool {
    applied.unconfirmed.is_empty() && applied.not_asked.is_empty()
}

/// Returns output lines that list the hosts that confirmed a command within `wait`, and those that
/// did not.
fn confirmation_lines(
    applied: &HostAcknowledgements,
    wait: Duration,
    output: &Output,
) -> Vec<String> {
    let late = format!("not confirmed within {} by", format_duration(wait));
    let lines = [
        output.format_host_list(Colour::Green, "confirmed by", &applied.confirmed),
        output.format_host_list(Colour::Red, &late, &applied.unconfirmed),
        output.format_host_list(Colour::Yellow, "cannot confirm:", &applied.not_asked),
    ];
    lines.into_iter().flatten().collect()
}

/// Returns the error for an instance on another host. It suggests the command to run there, since
/// only an instance's own host can drain it.
async fn wrong_host_error(agent: &AgentClient, host: &str, what: &str, command: &str) -> Error {
    let place = host_ip(agent, host)
        .await
        .map(|ip| agent.endpoint.with_host(&ip));
    let from_here = place.map(|place| format!("`{command} --addr {place} --token-file FILE`, or "));
    let from_here = from_here.unwrap_or_default();
    Error::msg(format!("{what}; run {from_here}`{command}` on that host"))
}

/// Returns the IP address of a host, as the agent knows it.
async fn host_ip(agent: &AgentClient, host: &str) -> Option<String> {
    let hosts = agent.fetch_hosts().await.ok()?;
    let member = hosts.hosts.iter().find(|member| member.name == host)?;
    Some(member.ip()?.to_string())
}

/// Extends the error for an `argument` that selects no single instance. If a container has that
/// name, the error mentions the container.
fn with_container_hint(failure: Error, argument: &str, subject: &ResolvedSubject<'_>) -> Error {
    match (failure.exit, subject.container_with_name()) {
        (_, None) => failure,
        (CommandExitCode::Usage, Some(container)) => Error::usage(format!(
            "{failure}; the container of that name is {}",
            container.id
        )),
        (_, Some(container)) => Error::msg(format!(
            "container {argument} ({}) is not announced; see `sidecar explain {}`",
            container.id,
            shell_quote(argument)
        )),
    }
}

/// Selects the single instance that matches an ID, a service name or an ID prefix, preferring
/// instances on `host`.
fn select_instance<'a>(
    argument: &str,
    host: &str,
    all: &'a [Instance],
) -> Result<&'a Instance, Error> {
    let mut matching = select_by_name(argument, all);
    matching.retain(|instance| !instance.is_tombstone());
    if matching.is_empty() || all.iter().any(|instance| instance.id == argument) {
        matching = select_by_id(argument, all);
    }
    if matching.iter().any(|instance| instance.hostname == host) {
        matching.retain(|instance| instance.hostname == host);
    }
    match matching.as_slice() {
        [] => {
            let mut text = format!(
                "no instance has the ID or the name {argument:?}; {CONTAINER_NAME_SCOPE_HINT}"
            );
            if argument.chars().count() < ID_PREFIX_CHARS_MIN {
                text.push_str("; an ID prefix needs at least 4 characters");
            }
            Err(Error::msg(text))
        }
        [one] => Ok(one),
        several => {
            let list = several.iter();
            let list = list.map(|one| format!("{} ({} on {})", one.id, one.name, one.hostname));
            let (count, list) = (several.len(), format_list(list));
            let text =
                format!("{argument:?} matches {count} instances; specify one by its ID: {list}");
            Err(Error::usage(text))
        }
    }
}

#[cfg(test)]
mod tests {
    use api::schema::Instances;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    const INSTANCES: &str = r#"{"version":7,"instances":[
        {"id":"aaaa1111","name":"web","hostname":"web-01","status":"Alive"},
        {"id":"aaaa2222","name":"web","hostname":"web-02","status":"Alive"},
        {"id":"bbbb1111","name":"db","hostname":"web-01","status":"Alive"},
        {"id":"bbbb2222","name":"db","hostname":"web-01","status":"Alive"},
        {"id":"cccc1111","name":"cart","hostname":"web-02","status":"Alive"},
        {"id":"dddd1111","name":"old","hostname":"web-01","status":"Tombstone"}]}"#;
    const OVERVIEW: &str = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:00Z"}"#;
    const HOSTS: &str = r#"{"version":7,"hosts":[
        {"name":"web-02","address":"10.0.0.2","state":"alive"}]}"#;

    fn script(response: &str) -> ResponseScript {
        ResponseScript::default()
            .with_v2_response("overview", OVERVIEW)
            .with_v2_response("instances", INSTANCES)
            .with_v2_response("hosts", HOSTS)
            .with_response("/api/v2/instances/aaaa1111/drain", 202, response)
            .with_response("/api/v2/instances/aaaa1111/undrain", 202, response)
    }

    fn response(applied: &str) -> String {
        format!(
            r#"{{"id":"aaaa1111","name":"web","hostname":"web-01","status":"Draining",
                "until":"2026-02-03T12:10:00Z","applied":{applied}}}"#
        )
    }

    async fn drained(
        agent: &AgentClient,
        subject: &str,
        wait: Option<Duration>,
        output: &mut Output,
    ) -> Result<CommandExitCode, Error> {
        let options = DrainOptions {
            timeout: Some(Duration::from_secs(600)),
            force: false,
            common: Options {
                subject: Some(subject.to_owned()),
                wait,
                connection: scripted::connection_flags_for(agent),
                ..Options::default()
            },
        };
        drain(&options, output).await
    }

    const WAIT: Option<Duration> = Some(Duration::from_secs(30));

    #[tokio::test]
    async fn confirmations_are_shown_and_determine_the_exit_code() {
        for (applied, wait, exit, lines) in [
            ("null", None, CommandExitCode::Ok, ""),
            (
                r#"{"confirmed":["web-01","web-02"],"unconfirmed":[],"not_asked":[]}"#,
                WAIT,
                CommandExitCode::Ok,
                "confirmed by web-01, web-02\n",
            ),
            (
                r#"{"confirmed":["web-01"],"unconfirmed":["web-02","x\u001b[1m"],"not_asked":["go"]}"#,
                WAIT,
                CommandExitCode::Unconfirmed,
                "confirmed by web-01\nnot confirmed within 30s by web-02, x\\u{1b}[1m\n\
                 cannot confirm: go\n",
            ),
            ("null", WAIT, CommandExitCode::Unconfirmed, ""),
        ] {
            let (agent, mut heads_rx) =
                scripted::start_mock_agent(script(&response(applied))).await;
            let mut output = Output::in_memory();
            let outcome = drained(&agent, "web", wait, &mut output).await;
            assert_eq!(outcome, Ok(exit), "{applied}");
            let first = "aaaa1111 of web on web-01 is Draining until 2026-02-03T12:10:00.000Z\n";
            assert_eq!(output.buffered_text(), format!("{first}{lines}"));
            let last = std::iter::from_fn(|| heads_rx.try_recv().ok())
                .last()
                .unwrap();
            let waits = if wait.is_some() { "&wait=30s" } else { "" };
            let line =
                format!("POST /api/v2/instances/aaaa1111/drain?timeout=10m0s{waits} HTTP/1.1\r\n");
            assert!(last.starts_with(&line), "{last}");
        }
    }

    #[tokio::test]
    async fn container_that_is_no_instance_fails_unless_the_agent_knows_it_as_a_job() {
        let job = r#"{"id":"eeee11112222","name":"web","hostname":"web-01","status":"Unknown","until":null,
            "applied":{},"one_off":true}"#;
        let script = script("{}").with_response("/api/v2/instances/eeee11112222/drain", 202, job);
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let mut output = Output::in_memory();
        let outcome = drained(&agent, "eeee11112222", WAIT, &mut output).await;
        assert_eq!(outcome, Ok(CommandExitCode::Ok));
        assert!(
            output
                .buffered_text()
                .contains("is a one-off container (docker compose run)")
        );
        let failure = drained(&agent, "ffff11112222", WAIT, &mut output)
            .await
            .unwrap_err();
        assert_eq!(failure.exit, CommandExitCode::No);
        assert!(
            failure.to_string().contains("no instance has the ID"),
            "{failure}"
        );
    }

    #[tokio::test]
    async fn instance_on_another_host_fails_with_the_right_command() {
        let (agent, _heads_rx) = scripted::start_mock_agent(script("{}")).await;
        let failure = drained(&agent, "cart", WAIT, &mut Output::in_memory()).await;
        let port = agent.endpoint.address.port;
        let expected = format!(
            "cccc1111 of cart runs on web-02, not on web-01; run `sidecar drain cccc1111 --timeout 10m0s --wait=30s --addr \
             10.0.0.2:{port} --token-file FILE`, or `sidecar drain cccc1111 --timeout 10m0s --wait=30s` on that host"
        );
        assert_eq!(failure, Err(Error::msg(expected)));
    }

    #[test]
    fn argument_selects_exactly_one_instance() {
        let all: Instances = serde_json::from_str(INSTANCES).unwrap();
        let select = |argument| select_instance(argument, "web-01", &all.instances);
        for argument in ["aaaa1111", "aaaa1", "web"] {
            assert_eq!(select(argument).unwrap().id, "aaaa1111", "{argument}");
        }
        // The prefix matches two instances, one of them on this host.
        assert_eq!(select("aaaa").unwrap().id, "aaaa1111");
        assert_eq!(select("aaaa2").unwrap().hostname, "web-02");
        for argument in ["db", "bbbb"] {
            let failure = select(argument).unwrap_err();
            assert_eq!(failure.exit, CommandExitCode::Usage);
            let text = failure.to_string();
            assert!(text.contains("bbbb1111 (db on web-01), bbbb2222"), "{text}");
        }
        for argument in ["aaa", "nothing", "old"] {
            assert_eq!(
                select(argument).unwrap_err().exit,
                CommandExitCode::No,
                "{argument}"
            );
        }
    }

    #[test]
    fn durations_are_validated_by_the_parser() {
        assert_eq!(parse_positive_duration("10m"), Ok(Duration::from_secs(600)));
        for text in ["", "0", "-1s", "ten"] {
            assert!(parse_positive_duration(text).is_err(), "{text}");
        }
        assert_eq!(
            parse_duration_up_to(HOST_CONFIRMATION_WAIT_MAX, "5m"),
            Ok(HOST_CONFIRMATION_WAIT_MAX)
        );
        let error = parse_duration_up_to(HOST_CONFIRMATION_WAIT_MAX, "11m").unwrap_err();
        assert_eq!(error, "expected at most 5m0s");
    }
}
