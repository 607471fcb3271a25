//! Lists the callers of a service for `sidecar explain`, so that the user can judge whether the
//! service is safe to remove. No I/O.

use api::schema::{CallCountUnit, CallerKind, ServiceTraffic, TrafficSummary};

use crate::{
    commands::traffic::coverage::{self, ExtraStats},
    terminal::{table::Table, text::escape_for_terminal},
};

/// Lists the callers of a service, from a summary of the last hour.
pub(super) fn caller_lines(service: &str, summary: &TrafficSummary, width: usize) -> Vec<String> {
    let name = escape_for_terminal(service);
    let stats = summary.services.iter().find(|row| row.name == service);
    let (heading, mut details) = match stats.filter(|stats| !stats.callers.is_empty()) {
        Some(stats) => (
            format!("{name}: callers in the last hour"),
            callers_table(stats).format_lines(width.saturating_sub(2)),
        ),
        None => (
            format!("{name}: {}", coverage::no_calls_message(summary)),
            vec![],
        ),
    };
    details.extend(coverage::coverage_notes(summary, ExtraStats::Callers));
    let details = details.iter().map(|line| format!("  {line}"));
    [heading].into_iter().chain(details).collect()
}

fn callers_table(service: &ServiceTraffic) -> Table {
    let unit = match service.unit {
        CallCountUnit::Requests => "REQUESTS",
        CallCountUnit::Connections => "CONNECTIONS",
    };
    let mut table = Table::new(["CALLER", unit, "ERRORS", "OPEN"]);
    for caller in &service.callers {
        let kind = match caller.kind {
            CallerKind::Service => "service",
            CallerKind::Host if caller.guest => "guest",
            CallerKind::Host => "host",
            CallerKind::Unknown => "any client of host",
        };
        let are_errors_unseen = service.total > 0 && service.error_share.is_none();
        let errors = match are_errors_unseen {
            true => String::new(),
            false => caller.errors.to_string(),
        };
        table.add_row([
            format!("{kind} {}", caller.name),
            caller.total.to_string(),
            errors,
            caller.open.to_string(),
        ]);
    }
    table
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
              c, d\u{1b}: no figures (no answer in time)
              b (4 min): calls from before the start of the agent are unknown
              a: callers are unknown"#]]
        .assert_eq(&caller_lines("db", &summary, 80).join("\n"));
        let unknown =
            "web: calls are unknown on 2 of 4 hosts; the others had none in the last 4 min";
        assert_eq!(caller_lines("web", &summary, 80)[0], unknown);
    }
}
