//! `/servers`: Go Sidecar's text page, for people and for scripts that split it into columns. No
//! I/O.
//!
//! The page is byte for byte the same as Go Sidecar's, except that values are HTML-escaped here.

use catalog::{InstanceRecord, Snapshot, Timestamp};

/// Returns the page as of `now`.
pub(super) fn render_page(snapshot: &Snapshot, now: Timestamp) -> String {
    let mut out = String::with_capacity(1024);
    out.push_str(concat!(
        "\n \t\t\t<head>\n \t\t\t<meta http-equiv=\"refresh\" content=\"4\">\n \t\t\t</head>\n",
        "\t    \t<pre>Services ------------------------------\n"
    ));
    for host in snapshot.hosts.values() {
        push_escaped_line(
            &mut out,
            format_args!("  {}: ({})", host.name, format_age(host.last_updated, now)),
        );
        let mut records: Vec<&InstanceRecord> = host.instances().map(AsRef::as_ref).collect();
        records.sort_by_key(|record| (&record.name, &record.id));
        for record in records {
            let ports: Vec<String> = record
                .port_list()
                .iter()
                .map(|port| format!("{}->{}", port.service_port, port.port))
                .collect();
            push_escaped_line(
                &mut out,
                format_args!(
                    "      {} {:<30} {:<15} {:<45}  {:<15} {:<9}",
                    record.id,
                    record.name,
                    ports.join(","),
                    record.image,
                    format_age(record.updated, now),
                    record.status,
                ),
            );
        }
        out.push('\n');
    }
    out.push_str("\nCluster Hosts -------------------------\n");
    for member in snapshot.members.keys() {
        push_escaped_line(&mut out, format_args!("    {member}"));
    }
    out.push_str("---------------------------------------</pre>");
    out
}

/// Formats `text`, HTML-escapes it, and appends it as a line. Escaping comes after formatting, so
/// that escape sequences do not count towards the width of padded columns.
fn push_escaped_line(out: &mut String, text: std::fmt::Arguments<'_>) {
    for character in text.to_string().chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '"' => out.push_str("&#34;"),
            '\'' => out.push_str("&#39;"),
            // `>` stays unescaped: it opens no tag, and scripts look for the arrow between ports.
            _ => out.push(character),
        }
    }
    out.push('\n');
}

/// Formats the time from `when` to `now`, such as `1.5 hours ago`. It uses the largest unit in
/// which the value is greater than one. Both times are rounded to seconds first.
fn format_age(when: Timestamp, now: Timestamp) -> String {
    const NANOS_PER_SECOND: i128 = 1_000_000_000;
    const AGE_UNITS: [(u32, &str); 4] = [
        (7 * 86_400, "weeks"),
        (86_400, "days"),
        (3_600, "hours"),
        (60, "mins"),
    ];
    if when <= Timestamp::EPOCH {
        return "never".to_owned();
    }
    let rounded = |time: Timestamp| {
        (time.as_unix_nanos() + NANOS_PER_SECOND / 2).div_euclid(NANOS_PER_SECOND)
    };
    let seconds = u32::try_from((rounded(now) - rounded(when)).max(0)).unwrap_or(u32::MAX);
    if seconds <= 1 {
        return "1.0 sec ago".to_owned();
    }
    let unit = AGE_UNITS.iter().find(|(length, _)| seconds > *length);
    let (length, name) = unit.copied().unwrap_or((1, "secs"));
    format!("{:.1} {name} ago", f64::from(seconds) / f64::from(length))
}

#[cfg(test)]
mod tests {
    use catalog::RecordExpiryPolicy;

    use super::*;
    use crate::http::tests::{recorded_body, recorded_state};

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    /// The recorded page with its hosts sorted, as Go Sidecar lists them in arbitrary order.
    fn recorded(file: &str) -> String {
        let text = recorded_body(file);
        let (head, hosts) = text
            .split_once("Cluster Hosts -------------------------\n")
            .unwrap();
        let (hosts, foot) = hosts.split_once("-----").unwrap();
        let mut hosts: Vec<&str> = hosts.lines().collect();
        hosts.sort_unstable();
        format!(
            "{head}Cluster Hosts -------------------------\n{}\n-----{foot}",
            hosts.join("\n")
        )
    }

    #[test]
    fn page_matches_the_recording() {
        let snapshot = recorded_state("api-state.json");
        assert_eq!(
            render_page(&snapshot, at("2026-11-22T07:34:04.9Z")),
            recorded("servers.txt")
        );
        let mut snapshot = recorded_state("after-kill-state.json");
        snapshot.members.remove_mut("web-03");
        let page = render_page(&snapshot, at("2026-11-22T07:35:49.9Z"));
        assert_eq!(page, recorded("after-kill-servers.txt"));
    }

    #[test]
    fn ages_use_the_largest_unit_exceeded() {
        let now = at("2026-02-03T12:00:00.4Z");
        for (when, text) in [
            ("2026-02-03T12:00:09Z", "1.0 sec ago"),
            ("2026-02-03T11:59:59Z", "1.0 sec ago"),
            ("2026-02-03T11:59:57.6Z", "2.0 secs ago"),
            ("2026-02-03T11:59:00Z", "60.0 secs ago"),
            ("2026-02-03T11:57:54Z", "2.1 mins ago"),
            ("2026-02-03T10:30:00Z", "1.5 hours ago"),
            ("2026-02-01T12:00:00Z", "2.0 days ago"),
            ("2026-01-06T12:00:00Z", "4.0 weeks ago"),
            ("0001-01-01T00:00:00Z", "never"),
            ("1970-01-01T00:00:00Z", "never"),
        ] {
            assert_eq!(format_age(at(when), now), text, "{when}");
        }
    }

    #[test]
    fn values_are_escaped_as_text() {
        let mut snapshot = Snapshot::empty("web-01", "lab");
        let name = "<script>alert('x')</script>";
        snapshot
            .members
            .insert_mut(name.into(), RecordExpiryPolicy::Membership);
        let page = render_page(&snapshot, Timestamp::EPOCH);
        assert!(
            page.contains("    &lt;script>alert(&#39;x&#39;)&lt;/script>\n"),
            "{page}"
        );
    }
}
