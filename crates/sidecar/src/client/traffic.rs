//! Traffic of the cluster as text, for `top` and `explain`.

use std::{collections::BTreeMap, time::Duration};

use api::{
    durations::span,
    schema::{CallerKind, TrafficHost, TrafficSummary, Unit},
};

use super::{
    Failure,
    api::{Agent, Document, with_query},
    table::Table,
    text::printable,
};

/// Extra time for the agent, which waits for hosts that do not answer.
const PATIENCE: Duration = Duration::from_secs(15);
/// Maximum number of hosts that a note names.
const NAMED_MAX: usize = 5;

pub(super) async fn fetch(
    agent: &Agent,
    window: &str,
    service: Option<&str>,
) -> Result<Document, Failure> {
    let query = [("window", Some(window)), ("service", service)];
    let query = query.map(|(name, value)| (name, value.map(str::to_owned)));
    let path = with_query("/api/v2/traffic", query);
    agent.get_later(&path, PATIENCE).await
}

/// Lists the callers of a service in the last hour.
pub(super) fn callers(service: &str, summary: &TrafficSummary, width: usize) -> Vec<String> {
    let (name, mut table) = (printable(service), None);
    for service in summary.services.iter().filter(|row| row.name == service) {
        let unit = match service.unit {
            Unit::Requests => "REQUESTS",
            Unit::Connections => "CONNECTIONS",
        };
        for caller in &service.callers {
            let kind = match caller.kind {
                CallerKind::Service => "service",
                CallerKind::Host => "host",
                CallerKind::Unknown => "any client of host",
            };
            let figures = [caller.total, caller.errors, caller.open].map(|count| count.to_string());
            table
                .get_or_insert_with(|| Table::new(["CALLER", unit, "ERRORS", "OPEN"]))
                .row(
                    [format!("{kind} {}", caller.name)]
                        .into_iter()
                        .chain(figures),
                );
        }
    }
    let heading = match table {
        Some(_) => format!("{name}: callers in the last hour"),
        None => format!("{name}: no calls at its ServicePorts in the last hour"),
    };
    let rows = table.map(|table| table.lines(width.saturating_sub(2)));
    let details = rows.into_iter().flatten().chain(notes(summary, false));
    let details = details.map(|line| format!("  {line}"));
    [heading].into_iter().chain(details).collect()
}

/// Says what the figures lack: either about latency or about callers, and about hosts.
pub(super) fn notes(summary: &TrafficSummary, shows_latency: bool) -> Vec<String> {
    let is_partial = |host: &TrafficHost| {
        host.missing.is_none() && host.seconds < summary.window_seconds as f64 * 0.75
    };
    let partial = summary.hosts.iter().filter(|host| is_partial(host));
    let longest = partial.map(|host| host.seconds).fold(0.0, f64::max);
    let longest = span(Duration::try_from_secs_f64(longest).unwrap_or_default());
    let mut hosts_by_note = BTreeMap::<_, Vec<_>>::new();
    for host in &summary.hosts {
        let lacks = match shows_latency {
            true => host.lacks_latency.then_some("latency is unknown"),
            false => host.lacks_callers.then_some("callers are unknown"),
        };
        let notes = [
            (host.missing.as_deref()).map(|reason| format!("no figures: {reason}")),
            (host.trouble.as_deref()).map(|reason| format!("figures are incomplete: {reason}")),
            is_partial(host).then(|| format!("figures cover only the last {longest}")),
            lacks.map(str::to_owned),
        ];
        for note in notes.into_iter().flatten() {
            let hosts = hosts_by_note.entry(printable(&note)).or_default();
            hosts.push(printable(&host.name));
        }
    }
    let line = |(note, mut hosts): (String, Vec<String>)| {
        let more = hosts.split_off(hosts.len().min(NAMED_MAX)).len();
        let more = (more > 0).then(|| format!(" and {more} more"));
        format!("{}{}: {note}", hosts.join(", "), more.unwrap_or_default())
    };
    hosts_by_note.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn lists_callers_with_the_gaps_of_the_figures() {
        let summary = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":3600,"refresh_ms":2000,"curve_step_seconds":20,
            "hosts":[{"name":"a","seconds":3600,"lacks_callers":true},{"name":"b","seconds":250},
                {"name":"c","missing":"no answer in time"},{"name":"d\u001b","missing":"no answer in time"}],
            "services":[{"name":"db","callers":[{"kind":"unknown","name":"a","total":70,"errors":1},
                {"kind":"service","name":"shop\u001b[2J","open":8}]}]}"#;
        let summary: TrafficSummary = serde_json::from_str(summary).unwrap();
        expect![[r#"
            db: callers in the last hour
              CALLER                 CONNECTIONS  ERRORS  OPEN
              any client of host a   70           1       0
              service shop\u{1b}[2J  0            0       8
              a: callers are unknown
              b: figures cover only the last 4 min
              c, d\u{1b}: no figures: no answer in time"#]]
        .assert_eq(&callers("db", &summary, 80).join("\n"));
        let unused = &callers("web", &summary, 80)[0];
        assert_eq!(unused, "web: no calls at its ServicePorts in the last hour");
    }
}
