//! `sidecar history`: what happened to a service, or to the cluster, in the last 24 hours.

use std::time::Duration;

use api::schema::{InstanceStatus, Services, encode};
use catalog::Status;
use clap::Args;
use history::{
    AdmissionChange, EventKind, HostState,
    merge::{ClusterEvent, EventPropagation},
};
use problem::{CommandExitCode, Error};

use super::{drain::parse_positive_duration, projects};
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient},
    terminal::{
        output::{Output, print_to_stderr},
        table::Table,
        text::{format_millis, format_short_fingerprints, format_timestamp_millis},
    },
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Show events of this service or project only, and of its hosts.
    #[arg(value_name = "SERVICE|PROJECT")]
    service: Option<String>,
    /// Maximum age of the events, up to 24h.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_positive_duration)]
    since: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let document = agent
        .fetch_history(options.since, options.service.as_deref())
        .await?;
    let mut history = document.deserialize()?;
    let mut text = document.text;
    if let Some(word) = options
        .service
        .as_ref()
        .filter(|_| history.events.is_empty() && history.homes.is_empty())
    {
        let Services { services, .. } = agent.fetch_services().await?;
        let names = projects::service_names_matching(word, &services);
        for name in names.into_iter().filter(|name| name != word) {
            let of_service = agent
                .fetch_history(options.since, Some(name))
                .await?
                .deserialize()?;
            merge_events(&mut history.events, of_service.events);
            history.homes.extend(of_service.homes);
            text = encode(&history);
        }
    }
    merge_events(&mut history.events, history.homes);
    if options.json {
        output.write_json(&text)?;
    } else {
        output.write_table(&events_table(&history.events, output))?;
    }
    if !history.unanswered.is_empty() {
        let hosts = history.unanswered.join(", ");
        print_to_stderr(&format!(
            "no answer from {hosts}; the other hosts' events are complete"
        ));
    }
    match options
        .service
        .as_ref()
        .filter(|_| history.events.is_empty())
    {
        Some(word) => {
            print_to_stderr(&format!(
                "no service or project named {word:?} has an event in this \
                 period; check the name, or use a longer --since"
            ));
            Ok(CommandExitCode::No)
        }
        None => Ok(CommandExitCode::Ok),
    }
}

/// Merges `others` into `events` in time order, skipping duplicates. Duplicates occur because the
/// history of each service also includes the events of its hosts.
fn merge_events(events: &mut Vec<ClusterEvent>, mut others: Vec<ClusterEvent>) {
    others.retain(|other| events.iter().all(|known| known.event != other.event));
    for other in others {
        let place = events.partition_point(|known| known.event.at <= other.event.at);
        events.insert(place, other);
    }
}

fn events_table(events: &[ClusterEvent], output: &Output) -> Table {
    let mut table = Table::new([
        "TIME", "HOST", "SERVICE", "ID", "VERSION", "EVENT", "KNOWN", "REASON",
    ]);
    table.prioritise_columns(&["TIME", "EVENT", "SERVICE", "HOST"]);
    for ClusterEvent { event, reached } in events {
        let spread = match reached {
            Some(EventPropagation { hosts: 1, last, .. }) => format!("to {last}"),
            Some(reached) => {
                let after = format_millis(reached.delay_us as f64 / 1000.0);
                format!("to {} hosts after {after}", reached.hosts)
            }
            None => String::new(),
        };
        let (service, id, version, reason) = match event.kind.clone() {
            EventKind::Instance {
                service,
                id,
                version,
                reason,
                address_changes,
                ..
            } => {
                let moves = address_changes.iter();
                let moves = moves.map(|change| format!("address {} → {}", change.from, change.to));
                (
                    service,
                    id,
                    version,
                    Vec::from_iter(moves.chain(reason)).join("; "),
                )
            }
            EventKind::Host { .. } => Default::default(),
            EventKind::Home { service, reason } => (service, String::new(), String::new(), reason),
            EventKind::Roster {
                by, fingerprints, ..
            } => {
                let id = format_short_fingerprints(&fingerprints);
                (String::new(), id, String::new(), format!("by {by}"))
            }
        };
        let (at, host) = (format_timestamp_millis(event.at), event.host.clone());
        let summary = describe_event(&event.kind, output);
        table.add_row([at, host, service, id, version, summary, spread, reason]);
    }
    table
}

/// Describes an event in a few words.
fn describe_event(incident: &EventKind, output: &Output) -> String {
    let summary = match *incident {
        EventKind::Host { state } => match state {
            HostState::Alive => "host joined",
            HostState::Dead => "host died",
            HostState::Left => "host left",
        },
        EventKind::Home { .. } => "home changed",
        EventKind::Roster { action, .. } => match action {
            AdmissionChange::Invited => "invitation made",
            AdmissionChange::Admitted => "host admitted",
            AdmissionChange::Expelled => "host expelled",
            AdmissionChange::GuestInvited => "guest invited",
            AdmissionChange::GuestExpelled => "guest expelled",
        },
        EventKind::Instance {
            previous, status, ..
        } => match (previous, status) {
            (Status::Unknown, Status::Unknown) => "started",
            (Status::Unknown, Status::Unhealthy) => "not ready yet",
            // In the history, a tombstone always means that the instance was removed. Instances
            // that went down with their host get no events of their own.
            (_, Status::Tombstone) if output.is_terminal() => "gone",
            (_, Status::Tombstone) => "removed",
            (Status::Tombstone, _) => {
                return format!(
                    "{} → {status}",
                    output.status_text(&InstanceStatus::Tombstone, false)
                );
            }
            _ if previous == status => "changed",
            _ => return format!("{previous} → {status}"),
        },
    };
    summary.to_owned()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn events_are_listed_with_their_evidence_and_spread() {
        let events = r#"[
            {"at":"2026-02-03T12:00:00.1234Z","host":"web-01","kind":"instance","service":"web","id":"aaaa1111",
             "version":"1.4","previous":"Unknown","status":"Unknown","reached":{"hosts":1,"last":"web-01","delay_us":9}},
            {"at":"2026-02-03T12:00:01Z","host":"web-01","kind":"instance","service":"web","id":"aaaa1111",
             "version":"1.4","previous":"Alive","status":"Unhealthy","reason":"status 503: busy\u001b[2J",
             "reached":{"hosts":3,"last":"web-03","delay_us":12345}},
            {"at":"2026-02-03T12:00:02Z","host":"web-02","kind":"host","state":"dead","reached":null}]"#;
        let events: Vec<ClusterEvent> = serde_json::from_str(events).unwrap();
        expect![[r#"
            TIME                      HOST    SERVICE  ID        VERSION  EVENT              KNOWN                   REASON
            2026-02-03T12:00:00.123Z  web-01  web      aaaa1111  1.4      started            to web-01               -
            2026-02-03T12:00:01.000Z  web-01  web      aaaa1111  1.4      Alive → Unhealthy  to 3 hosts after 12 ms  status 503: busy\u{1b}[2J
            2026-02-03T12:00:02.000Z  web-02  -        -         -        host died          -                       -"#]].assert_eq(&events_table(&events, &Output::in_memory()).format_lines(usize::MAX).join("\n"));
        expect![[r#"
            TIME                      HOST    SERVICE  ID        VERSION  EVENT
            2026-02-03T12:00:00.123Z  web-01  web      aaaa1111  1.4      started
                known: to web-01
            2026-02-03T12:00:01.000Z  web-01  web      aaaa1111  1.4      Alive → Unhealthy
                known: to 3 hosts after 12 ms; reason: status 503: busy\u{1b}[2J
            2026-02-03T12:00:02.000Z  web-02  -        -         -        host died"#]]
        .assert_eq(
            &events_table(&events, &Output::in_memory())
                .format_lines(80)
                .join("\n"),
        );
        let narrow = "2026-02-03T12:00:01.000Z  web      Alive → Unhealthy".to_owned();
        assert!(
            events_table(&events, &Output::in_memory())
                .format_lines(55)
                .contains(&narrow)
        );
    }
}
