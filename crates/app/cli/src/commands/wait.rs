//! `sidecar wait`: returns once instances are healthy and every host routes to them, or once no
//! host does.

use std::time::Duration;

use api::schema::{AwaitedInstanceState, Instance, InstanceWaitResponse, Services, WaitOutcome};
use clap::Args;
use problem::{CommandExitCode, Error};
use sys::text::values::format_duration;
use tokio::time::{Instant, sleep};

use super::{
    drain::{parse_duration_up_to, print_sticky_sessions_note},
    projects,
};
use crate::{
    api_client::{
        address::ConnectionFlags,
        agent::AgentClient,
        queries::WaitCondition,
        retry::RetryPolicy,
        subject::{CONTAINER_NAME_SCOPE_HINT, ResolvedSubject},
    },
    terminal::{
        output::{Colour, Output, print_to_stderr},
        text::{abbreviated_list, escape_for_terminal, format_millis},
    },
};

/// Maximum of `--timeout`. The API has the same limit.
const WAIT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Interval between lookups of a container that does not exist yet.
const CONTAINER_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// Retry policy for an agent that has just been started, for example by the previous line of a
/// script.
const AGENT_START_RETRY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(5),
    interval: Duration::from_millis(100),
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Name of a service or container, or an ID or ID prefix (at least 4 characters).
    #[arg(value_name = "NAME|ID")]
    subject: String,
    /// Only instances of this version, the tag of their image.
    #[arg(long, value_name = "VERSION")]
    version: Option<String>,
    /// Number of healthy instances, up to 256; default: 1.
    #[arg(long, value_name = "NUMBER", conflicts_with = "gone", value_parser = clap::value_parser!(u16).range(1..=256))]
    count: Option<u16>,
    /// Wait until no host routes to any of them.
    #[arg(long)]
    gone: bool,
    /// Wait at most this long, up to 1h.
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = |text: &str| parse_duration_up_to(WAIT_TIMEOUT_MAX, text))]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    await_agent(&agent, options.timeout).await?;
    let subject = ResolvedSubject::resolve_and_warn(&agent, &options.subject).await;
    let until = Instant::now() + options.timeout;
    let removed = subject.removed_container().filter(|_| options.gone);
    let selector = removed.map_or_else(
        || subject.instance_selector_for_api(),
        |container| &container.id,
    );
    if subject.is_unknown_name() && removed.is_none() {
        suggest_full_names(&agent, &options.subject).await;
    }
    let document = tokio::select! {
        document = agent.wait_for_instances(selector, options.condition(), options.timeout) => document,
        id = await_container_id(&agent, &options.subject), if subject.is_unknown_name() && removed.is_none() => {
            agent.wait_for_instances(&id, options.condition(), until.saturating_duration_since(Instant::now())).await
        }
    }?;
    let waited = document.deserialize()?;
    if let Some(notice) = options.ambiguity_notice(&subject, &waited) {
        print_to_stderr(&notice);
    }
    if options.json {
        output.write_json(&document.text)?;
    } else {
        output.write_lines(&options.outcome_lines(&waited, output))?;
    }
    for AwaitedInstanceState { instance, .. } in &waited.instances {
        if options.gone && instance.is_draining() {
            print_sticky_sessions_note(instance);
        }
    }
    Ok(match waited.outcome {
        WaitOutcome::Confirmed => CommandExitCode::Ok,
        WaitOutcome::Unconfirmed => CommandExitCode::Unrouted,
        WaitOutcome::Unhealthy => CommandExitCode::Unhealthy,
        _ => CommandExitCode::No,
    })
}

/// Returns once the agent responds in any way.
async fn await_agent(agent: &AgentClient, timeout: Duration) -> Result<(), Error> {
    let within = AGENT_START_RETRY.timeout.min(timeout);
    let reach = async || match agent.fetch_overview().await {
        Err(error) if error.exit == CommandExitCode::Unreachable => Err(error),
        _ => Ok(()),
    };
    RetryPolicy {
        timeout: within,
        ..AGENT_START_RETRY
    }
    .run_with_retries(reach, |_| true)
    .await
}

/// Prints the full `PROJECT/SERVICE` names that the user may have meant. The command still waits
/// for the name as typed, because a service with that name may be about to start.
async fn suggest_full_names(agent: &AgentClient, argument: &str) {
    let Ok(Services { services, .. }) = agent.fetch_services().await else {
        return;
    };
    let mut names = projects::service_names_matching(argument, &services);
    names.retain(|name| *name != argument);
    if !names.is_empty() {
        let names = abbreviated_list(&Vec::from_iter(names.into_iter().map(str::to_owned)));
        print_to_stderr(&format!(
            "waiting for exactly the name {argument:?}; a service of a project needs its full name: {names}"
        ));
    }
}

/// Waits until a container with this name exists, and returns its ID. The container may appear late
/// because Compose is still pulling its image.
async fn await_container_id(agent: &AgentClient, name: &str) -> String {
    loop {
        sleep(CONTAINER_LOOKUP_INTERVAL).await;
        if let Some(container) = ResolvedSubject::resolve_silently(agent, name)
            .await
            .selected_container()
        {
            return container.id.clone();
        }
    }
}

impl Options {
    fn condition(&self) -> WaitCondition<'_> {
        WaitCondition {
            version: self.version.as_deref(),
            count: self.count,
            is_gone: self.gone,
        }
    }

    /// Returns a message if the argument is also the name of a container that is not among the
    /// instances waited for. The user may have meant that container.
    fn ambiguity_notice(
        &self,
        subject: &ResolvedSubject<'_>,
        waited: &InstanceWaitResponse,
    ) -> Option<String> {
        if waited.instances.is_empty() && subject.is_unknown_name() {
            return Some(CONTAINER_NAME_SCOPE_HINT.to_owned());
        }
        let (name, container) = (&self.subject, subject.container_with_name()?);
        let mut instances = waited.instances.iter().map(|waited| &waited.instance);
        let is_healthy =
            instances.any(|instance| instance.id == container.id && instance.is_alive());
        let is_passed_over = container.service == *name
            && !self.gone
            && waited.outcome == WaitOutcome::Confirmed
            && !is_healthy;
        is_passed_over.then(|| {
            format!(
                "{name:?} is both a service and a container, so the service is used; the container \
                 of that name is not among its healthy instances; its ID is {}",
                container.id
            )
        })
    }

    fn outcome_lines(&self, waited: &InstanceWaitResponse, output: &Output) -> Vec<String> {
        // Describe the instances in the user's own words, such as `orders 1.4.2`.
        let mut subject = self.subject.clone();
        subject.extend(self.version.iter().map(|version| format!(" {version}")));
        let (subject, timeout) = (escape_for_terminal(&subject), format_duration(self.timeout));
        let mut lines = Vec::new();
        let instances = waited.instances.iter();
        let mut alive = instances.filter(|waited| waited.instance.is_alive());
        match waited.outcome {
            WaitOutcome::Confirmed | WaitOutcome::Unconfirmed if self.gone => {
                lines.push(format!("{subject}: no instance is healthy"));
            }
            WaitOutcome::Confirmed | WaitOutcome::Unconfirmed => {
                let names = Vec::from_iter(alive.clone().map(format_instance));
                let names = escape_for_terminal(&names.join(", "));
                lines.push(format!("{subject}: healthy instances: {names}"));
            }
            _ => {
                let wanted = match (self.gone, self.count.unwrap_or(1)) {
                    (true, _) => "not gone".to_owned(),
                    (false, 1) => "no healthy instance that is routed".to_owned(),
                    (false, count) => format!("fewer than {count} healthy instances"),
                };
                let text = match waited.instances.as_slice() {
                    [] => format!("{subject}: there is no such instance"),
                    _ => format!("{subject}: {wanted} within {timeout}"),
                };
                lines.push(output.paint(Colour::Red, &text));
                lines.extend(waited.instances.iter().map(instance_line));
            }
        }
        let (routed, not_routed) = if self.gone {
            ("out of traffic on", "not confirmed to be out of traffic by")
        } else if alive.all(|waited| waited.standby) {
            ("known as a standby by", "not confirmed as a standby by")
        } else {
            ("routed by", "not confirmed to be routed by")
        };
        let hosts = waited.hosts.iter();
        let hosts =
            hosts.map(|host| format!("{} after {}", host.name, format_millis(host.after_ms)));
        lines.extend(output.format_host_list(Colour::Green, routed, &Vec::from_iter(hosts)));
        lines.extend(output.format_host_list(Colour::Red, not_routed, &waited.unconfirmed));
        let mut instances = waited.instances.iter().map(|waited| &waited.instance);
        if !self.gone
            && !waited.unconfirmed.is_empty()
            && instances.any(Instance::has_untunnelled_port)
        {
            lines.push("without a gossip key there is no tunnel to an unpublished port: see `sidecar join-token`".to_owned());
        }
        lines.extend(output.format_host_list(Colour::Yellow, "cannot confirm:", &waited.not_asked));
        lines
    }
}

fn format_instance(waited: &AwaitedInstanceState) -> String {
    let (id, host) = (&waited.instance.id, &waited.instance.hostname);
    let role = if waited.standby { " (standby)" } else { "" };
    format!("{id} on {host}{role}")
}

fn instance_line(waited: &AwaitedInstanceState) -> String {
    let (id, host) = (&waited.instance.id, &waited.instance.hostname);
    let mut line = format!("  {id} on {host} is {}", waited.instance.display_status());
    line.extend(waited.reason.iter().map(|reason| format!(": {reason}")));
    escape_for_terminal(&line)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn options(arguments: &str) -> Options {
        Line::parse_from(format!("wait {arguments}").split(' ')).options
    }

    /// Returns the request line, the output and the exit code.
    async fn transcript(arguments: &str, outcome: &str, rest: &str) -> String {
        let document = format!(
            r#"{{"outcome":"{outcome}","instances":[
                {{"id":"aaaa1111","name":"web","hostname":"web-01","status":"Alive","reason":null}},
                {{"id":"aaaa2222","name":"web","hostname":"web-02","status":"Unhealthy",
                  "reason":"status 503: busy\u001b[2J"}}],{rest}}}"#
        );
        let (agent, mut heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_json(&document)).await;
        let mut options = options(arguments);
        options.connection.addr = Some(agent.endpoint.address.to_string());
        let mut output = Output::in_memory();
        let exit = run(&options, &mut output).await.unwrap();
        let heads = std::iter::from_fn(|| heads_rx.try_recv().ok());
        let head = heads.last().unwrap();
        let line = head.lines().next().unwrap_or_default();
        format!("{line}\n{}exit: {exit:?}\n", output.buffered_text())
    }

    #[tokio::test]
    async fn outcomes_are_printed_with_the_time_of_each_host() {
        let hosts = r#""hosts":[{"name":"web-01","after_ms":3.2},{"name":"web-02","after_ms":12}]"#;
        let all = format!("{hosts},\"unconfirmed\":[],\"not_asked\":[]");
        let some = format!("{hosts},\"unconfirmed\":[\"web-03\"],\"not_asked\":[\"old\"]");
        let none = r#""hosts":[],"unconfirmed":[],"not_asked":[]"#;
        let versioned = "web --version 1.4/2 --count 1 --timeout 30s";
        let transcripts = [
            transcript(versioned, "confirmed", &all).await,
            transcript("web --gone", "unconfirmed", &some).await,
            transcript("web --count 2", "unhealthy", none).await,
        ];
        expect![[r#"
            GET /api/v2/wait/web?timeout=30s&version=1.4%2F2&count=1 HTTP/1.1
            web 1.4/2: healthy instances: aaaa1111 on web-01
            routed by web-01 after 3 ms, web-02 after 12 ms
            exit: Ok

            GET /api/v2/wait/web?timeout=1m0s&gone=true HTTP/1.1
            web: no instance is healthy
            out of traffic on web-01 after 3 ms, web-02 after 12 ms
            not confirmed to be out of traffic by web-03
            cannot confirm: old
            exit: Unrouted

            GET /api/v2/wait/web?timeout=1m0s&count=2 HTTP/1.1
            web: fewer than 2 healthy instances within 1m0s
              aaaa1111 on web-01 is Alive
              aaaa2222 on web-02 is Unhealthy: status 503: busy\u{1b}[2J
            exit: Unhealthy
        "#]]
        .assert_eq(&transcripts.join("\n"));
    }

    #[test]
    fn timeouts_are_limited() {
        assert_eq!(options("web --timeout 1h").timeout, WAIT_TIMEOUT_MAX);
        for timeout in ["2h", "soon"] {
            assert!(Line::try_parse_from(["wait", "web", "--timeout", timeout]).is_err());
        }
    }
}
