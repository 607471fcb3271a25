//! HTTP client: runs `wrk` and parses its report.

use std::{net::SocketAddr, time::Duration};

use blackbox::Host;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Report {
    pub(crate) requests: f64,
    pub(crate) per_second: f64,
    pub(crate) p99: Duration,
}

/// Sends requests without a pause over this many connections. With `closes`, each request has a new one.
pub(crate) fn run(
    host: &Host,
    to: SocketAddr,
    path: &str,
    connections: u32,
    secs: u64,
    closes: bool,
) -> Report {
    let (connections, secs) = (
        format!("--connections={connections}"),
        format!("--duration={secs}s"),
    );
    let url = format!("http://{to}{path}");
    let mut command = vec!["wrk", "--threads=1", "--latency", "--timeout=60s"];
    command.extend([connections.as_str(), secs.as_str()]);
    command.extend(closes.then_some("--header=Connection: close"));
    command.push(&url);
    let output = host.run(&command);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "wrk: {report}");
    // `wrk` prints these lines only after errors.
    let mut errors = report.lines().filter(|line| line.contains("Socket errors"));
    // It expects kept connections, and counts their end as an error after the response.
    let are_ends =
        |line: &str| closes && line.contains("connect 0,") && line.contains("write 0, timeout 0");
    assert!(
        !report.contains("Non-2xx") && errors.all(are_ends),
        "requests to {to} failed: {report}"
    );
    parse(&report).unwrap_or_else(|| panic!("not a report of wrk: {report}"))
}

fn parse(text: &str) -> Option<Report> {
    let after = |name: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(name));
        line.map(str::trim)
    };
    let requests = text.lines().find(|line| line.contains(" requests in "))?;
    Some(Report {
        requests: requests.split_whitespace().next()?.parse().ok()?,
        per_second: after("Requests/sec:")?.parse().ok()?,
        p99: duration(after("99%")?)?,
    })
}

/// `870.00us`, `1.23ms` or `1.05s`.
fn duration(text: &str) -> Option<Duration> {
    let units = [("us", 1e-6), ("ms", 1e-3), ("s", 1.0)];
    units.iter().find_map(|(unit, seconds)| {
        let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Some(Duration::from_secs_f64(number * seconds))
    })
}
