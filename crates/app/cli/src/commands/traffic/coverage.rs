//! Notes about which hosts and what time span a traffic summary covers. No I/O.

use std::{collections::BTreeMap, time::Duration};

use api::{
    durations::format_duration,
    schema::{HostTrafficCoverage, TrafficSummary},
};

use crate::terminal::text::{abbreviated_list, escape_for_terminal};

/// The statistics that a command shows in addition to rates and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExtraStats {
    Latency,
    Callers,
}

/// Returns the message that there were no calls. It says which hosts and what time span the summary
/// covers.
pub(crate) fn no_calls_message(summary: &TrafficSummary) -> String {
    let hosts = summary.hosts.iter();
    let known = Vec::from_iter(hosts.filter(|host| has_complete_stats(host) && !host.uncounted));
    let Some(shortest) = known.iter().map(|host| host.seconds).reduce(f64::min) else {
        return "calls are unknown on all hosts".to_owned();
    };
    let time = format_seconds(shortest.min(summary.window_seconds as f64));
    let all = summary.hosts.len();
    match all - known.len() {
        0 => format!("no calls at service ports in the last {time}"),
        unknown => format!(
            "calls are unknown on {unknown} of {all} hosts; the others had none in the last {time}"
        ),
    }
}

/// Returns notes that name the hosts whose traffic statistics are missing or incomplete. The notes
/// about the largest gaps come first.
pub(crate) fn coverage_notes(summary: &TrafficSummary, stats_kind: ExtraStats) -> Vec<String> {
    let hosts = &summary.hosts;
    let mut lines = group_hosts_by_note(hosts, |host| {
        Some(format!("no figures ({})", host.missing.as_ref()?))
    });
    lines.extend(group_hosts_by_note(hosts, |host| {
        Some(format!(
            "figures are incomplete ({})",
            host.trouble.as_ref()?
        ))
    }));
    lines.extend(group_hosts_by_note(hosts, |host| {
        let note =
            "calls are not counted while SIDECAR_PROXY is none and no companion reports them";
        host.uncounted.then(|| note.to_owned())
    }));
    lines.extend(partial_window_note(summary));
    lines.extend(group_hosts_by_note(hosts, |host| match stats_kind {
        ExtraStats::Latency if host.lacks_latency => Some("latency is unknown".to_owned()),
        ExtraStats::Callers if host.lacks_callers => Some("callers are unknown".to_owned()),
        _ => None,
    }));
    lines
}

/// Whether the host has responded with the statistics of all its data planes.
pub(crate) fn has_complete_stats(host: &HostTrafficCoverage) -> bool {
    host.missing.is_none() && host.trouble.is_none()
}

/// Groups the hosts by the text that `note` returns, and formats one `hosts: note` line per group.
fn group_hosts_by_note(
    hosts: &[HostTrafficCoverage],
    note: impl Fn(&HostTrafficCoverage) -> Option<String>,
) -> Vec<String> {
    let mut names_by_note = BTreeMap::<_, Vec<_>>::new();
    for host in hosts {
        if let Some(note) = note(host) {
            let names = names_by_note.entry(escape_for_terminal(&note)).or_default();
            names.push(host.name.clone());
        }
    }
    let lines = names_by_note.iter();
    Vec::from_iter(lines.map(|(note, names)| format!("{}: {note}", abbreviated_list(names))))
}

/// Returns a note that names the hosts whose statistics cover only part of the time window. Each
/// host is listed with the time span that it covers, shortest first.
fn partial_window_note(summary: &TrafficSummary) -> Option<String> {
    // Allow a small shortfall. An agent stores its statistics in time buckets, so they always cover
    // slightly less than the whole window.
    let window = summary.window_seconds as f64;
    let enough = window - (window / 10.0).max(5.0);
    let mut hosts = Vec::from_iter(&summary.hosts);
    hosts.retain(|host| host.missing.is_none() && host.seconds < enough);
    hosts.sort_by(|left, right| left.seconds.total_cmp(&right.seconds));
    let hosts = hosts.iter();
    let names = hosts.map(|host| format!("{} ({})", host.name, format_seconds(host.seconds)));
    let names = Vec::from_iter(names);
    let note = "calls from before the start of the agent are unknown";
    (!names.is_empty()).then(|| format!("{}: {note}", abbreviated_list(&names)))
}

fn format_seconds(seconds: f64) -> String {
    format_duration(Duration::try_from_secs_f64(seconds).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    fn hour(hosts: &str) -> TrafficSummary {
        let summary = format!(
            r#"{{"at":"2026-02-03T12:00:00Z","window_seconds":3600,"refresh_ms":2000,"curve_step_seconds":20,
                "services":[],"hosts":[{hosts}]}}"#
        );
        serde_json::from_str(&summary).unwrap()
    }

    #[test]
    fn no_calls_is_claimed_only_for_the_time_that_all_hosts_cover() {
        let hosts = [
            r#"{"name":"a","seconds":3700},{"name":"b","seconds":3600}"#,
            r#"{"name":"a","seconds":3600},{"name":"b","seconds":2}"#,
            r#"{"name":"a","seconds":3600},{"name":"b","missing":"it is dead"}"#,
            r#"{"name":"a","seconds":3600,"trouble":"HAProxy does not answer"}"#,
            r#"{"name":"a","seconds":3600},{"name":"b","seconds":3600,"uncounted":true}"#,
        ];
        expect![[r#"
            no calls at service ports in the last 60 min
            no calls at service ports in the last 2 s
            calls are unknown on 1 of 2 hosts; the others had none in the last 60 min
            calls are unknown on all hosts
            calls are unknown on 1 of 2 hosts; the others had none in the last 60 min"#]]
        .assert_eq(&hosts.map(|hosts| no_calls_message(&hour(hosts))).join("\n"));
    }

    #[test]
    fn each_restarted_host_has_its_own_time() {
        let hosts =
            r#"{"name":"a","seconds":2400},{"name":"b","seconds":2},{"name":"c","seconds":3450}"#;
        let note = "b (2 s), a (40 min): calls from before the start of the agent are unknown";
        assert_eq!(coverage_notes(&hour(hosts), ExtraStats::Callers), [note]);
    }
}
