//! `sidecar watch`: prints every change as it happens, and reconnects after connection loss.

use std::{collections::BTreeSet, time::Duration};

use api::schema::{Hosts, InstanceChange, InstanceStatus};
use clap::Args;
use problem::{CommandExitCode, Error};
use sys::backoff::Backoff;
use tokio::time::{Instant, sleep};

use super::run_until_ctrl_c;
use crate::{
    api_client::{
        address::ConnectionFlags,
        agent::AgentClient,
        events::{ServerSentEvent, Subscription},
    },
    terminal::{
        output::{Colour, MessageDeduplicator, Output, print_to_stderr, wait_for_stdout_close},
        text::{escape_for_terminal, format_millis, format_timestamp_millis},
        wrap::display_width,
    },
};

/// Backoff between attempts to reconnect to the agent's event stream.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Message shown for a `reset` event, by which the agent says that this client has missed changes.
const MISSED_CHANGES_MESSAGE: &str =
    "some changes are missing: the agent restarted, or there were too many at once";

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Show changes of this service only.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's changes, one JSON object per line.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    tokio::select! {
        outcome = run_until_ctrl_c(options.print_changes_forever(&agent, output)) => outcome,
        () = wait_for_stdout_close() => Ok(CommandExitCode::Ok),
    }
}

impl Options {
    /// Prints changes forever. Fails if the first connection fails, or if the agent rejects a later
    /// one.
    async fn print_changes_forever(
        &self,
        agent: &AgentClient,
        output: &mut Output,
    ) -> Result<CommandExitCode, Error> {
        let mut changes = agent.subscribe_to_changes(None).await?;
        // A new connection resumes after the last received event.
        let mut last_id = None;
        let mut backoff = RECONNECT_BACKOFF;
        let mut down = InstancesOnDeadHosts::default();
        loop {
            match changes.next_events().await {
                Ok(events) => {
                    backoff.reset();
                    for event in events {
                        self.print_event(&event, agent, &mut down, output).await?;
                        last_id = Some(event.id).filter(|id| !id.is_empty()).or(last_id);
                    }
                }
                Err(cause) => {
                    changes = reconnect(agent, &cause, last_id.as_deref(), &mut backoff).await?;
                }
            }
        }
    }

    async fn print_event(
        &self,
        event: &ServerSentEvent,
        agent: &AgentClient,
        down: &mut InstancesOnDeadHosts,
        output: &mut Output,
    ) -> Result<(), Error> {
        let is_wanted = |name: &String| self.service.as_ref().is_none_or(|wanted| wanted == name);
        match event.name.as_str() {
            "reset" => print_to_stderr(MISSED_CHANGES_MESSAGE),
            "change" => match sys::json::decode::<InstanceChange>(&event.data) {
                Ok(change) if !is_wanted(&change.instance.name) => {}
                // Replacing line breaks is safe: in JSON they occur only between tokens.
                Ok(_) if self.json => output.write_json(&event.data.replace(['\n', '\r'], " "))?,
                Ok(mut change) => {
                    let was_down = down.mark_down_if_host_is_dead(&mut change, agent).await;
                    output.write_lines(&[format_change(&change, was_down, output)])?;
                }
                Err(error) => print_to_stderr(&format!("cannot read a change: {error}")),
            },
            _ => {}
        }
        Ok(())
    }
}

/// The host name and ID of each instance on a dead host. The command tracks them itself, because a
/// change event looks the same whether the instance's host died or left.
#[derive(Debug, Default)]
struct InstancesOnDeadHosts(BTreeSet<(String, String)>);

impl InstancesOnDeadHosts {
    /// Marks the instance in `change` as down if its host is dead.
    ///
    /// Returns whether the instance was down, rather than removed, before this change. The result
    /// is meaningful only if the instance's previous status was `Tombstone`, which stands for both.
    async fn mark_down_if_host_is_dead(
        &mut self,
        change: &mut InstanceChange,
        agent: &AgentClient,
    ) -> bool {
        let instance = &mut change.instance;
        let key = (instance.hostname.clone(), instance.id.clone());
        if !(change.derived && instance.is_tombstone()) {
            return self.0.remove(&key) || change.derived;
        }
        if !self.0.contains(&key) {
            let Hosts { hosts, .. } = agent.fetch_hosts().await.unwrap_or_default();
            self.0.clear();
            for host in hosts {
                self.0.extend(
                    host.down_instances
                        .into_iter()
                        .map(|id| (host.name.clone(), id)),
                );
            }
        }
        instance.down = self.0.contains(&key);
        false
    }
}

async fn reconnect(
    agent: &AgentClient,
    cause: &str,
    last_id: Option<&str>,
    backoff: &mut Backoff,
) -> Result<Subscription, Error> {
    let (lost, place) = (Instant::now(), &agent.endpoint);
    print_to_stderr(&format!(
        "lost the connection to {place}: {cause}; reconnecting"
    ));
    let mut notices = MessageDeduplicator::default();
    loop {
        sleep(backoff.next_delay()).await;
        match agent.subscribe_to_changes(last_id).await {
            Ok(changes) => {
                let away = format_millis(lost.elapsed().as_secs_f64() * 1000.0);
                print_to_stderr(&format!("reconnected after {away}"));
                return Ok(changes);
            }
            // A rejected client stays rejected, so do not retry.
            Err(failure) if failure.exit == CommandExitCode::Refused => return Err(failure),
            Err(failure) => notices.update_and_print_new([failure.to_string()]),
        }
    }
}

/// Formats a change: time, service, instance, host, old and new status, and propagation delay. On a
/// narrow terminal, the status starts a second line.
fn format_change(change: &InstanceChange, was_down: bool, output: &Output) -> String {
    let instance = &change.instance;
    let [name, id, host] =
        [&instance.name, &instance.id, &instance.hostname].map(|cell| escape_for_terminal(cell));
    let status = escape_for_terminal(output.status_text(&instance.status, instance.down));
    let colour = match instance.status {
        InstanceStatus::Alive => Colour::Green,
        InstanceStatus::Unhealthy | InstanceStatus::Tombstone => Colour::Red,
        _ => Colour::Yellow,
    };
    let previous = change.previous.as_ref();
    let previous =
        escape_for_terminal(previous.map_or("new", |status| output.status_text(status, was_down)));
    let taken = match change.latency_ms {
        Some(latency) => format!("after {}", format_millis(latency.max(0.0))),
        None if change.derived => "inferred by this agent".to_owned(),
        None => String::new(),
    };
    let at = escape_for_terminal(&format_timestamp_millis(&change.at));
    let status = output.paint(colour, &status);
    let transition = format!("{previous} → {status}  {taken}");
    // Use fixed column widths, because lines are printed as they arrive and later values are
    // unknown.
    let line = format!("{at}  {name:20}  {id:14}  {host:16}  {transition}");
    match display_width(&line) <= output.width {
        true => line.trim_end().to_owned(),
        false => format!("{at}  {name} {id} on {host}\n{}", transition.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    const CHANGES: &str = "id: 1f-4\nevent: hello\ndata: {}\n\n\
        id: 1f-5\nevent: change\ndata: {\"id\":\"1f-5\",\"at\":\"2026-02-03T12:00:00.123456Z\",\
        \"latency_ms\":12,\"derived\":false,\"previous\":\"Unknown\",\"instance\":{\"id\":\"0123456789ab\",\
        \"name\":\"web\",\"hostname\":\"web-01\",\"status\":\"Alive\"}}\n\n\
        id: 1f-6\nevent: change\ndata: {\"id\":\"1f-6\",\"at\":\"2026-02-03T12:00:01Z\",\
        \"latency_ms\":null,\"derived\":true,\"previous\":null,\"instance\":{\"id\":\"x\\u001b[2J\",\
        \"name\":\"db\",\"hostname\":\"web-02\",\"status\":\"Tombstone\"}}\n\n";

    /// Watches until the second subscription. Returns the output, and the head of that request.
    async fn watched(json: bool, service: Option<&str>) -> (Output, String) {
        let response =
            format!("HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n{CHANGES}");
        let hosts = r#"{"hosts":[{"name":"web-02","down_instances":["x\u001b[2J"]}]}"#;
        let (agent, mut heads_rx) = scripted::start_mock_agent(
            ResponseScript::always_raw(&response).with_v2_response("hosts", hosts),
        )
        .await;
        let options = Options {
            service: service.map(str::to_owned),
            connection: ConnectionFlags::default(),
            json,
        };
        let mut output = Output::in_memory();
        output.width = 200;
        let second = async {
            heads_rx.recv().await.unwrap();
            loop {
                let head = heads_rx.recv().await.unwrap();
                if head.contains("/events") {
                    return head;
                }
            }
        };
        let head = tokio::select! {
            biased;
            head = second => head,
            outcome = options.print_changes_forever(&agent, &mut output) => panic!("{outcome:?}"),
        };
        (output, head)
    }

    #[tokio::test]
    async fn changes_are_printed_and_a_new_connection_resumes() {
        let (output, head) = watched(false, None).await;
        assert!(head.contains("last-event-id: 1f-6\r\n"), "{head}");
        expect![[r#"
            2026-02-03T12:00:00.123Z  web                   0123456789ab    web-01            Unknown → Alive  after 12 ms
            2026-02-03T12:00:01.000Z  db                    x\u{1b}[2J      web-02            new → Down  inferred by this agent
        "#]].assert_eq(&output.buffered_text());
    }

    #[tokio::test]
    async fn changes_are_filtered_by_service_and_printed_as_json_lines() {
        let (output, _) = watched(true, Some("web")).await;
        let text = output.buffered_text();
        let lines: Vec<&str> = text.lines().collect();
        let [line] = lines.as_slice() else {
            panic!("{text}");
        };
        let change: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(change["instance"]["name"], "web");
    }
}
