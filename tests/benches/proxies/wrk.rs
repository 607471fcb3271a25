//! HTTP client: runs `wrk` and parses its report.

use std::{net::SocketAddr, path::Path, time::Duration};

use blackbox::Host;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Report {
    pub(crate) requests: f64,
    pub(crate) per_second: f64,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    /// Counts heads and bodies.
    pub(crate) bytes_per_second: f64,
}

/// Sends requests without a pause over this many connections.
pub(crate) fn run(host: &Host, to: SocketAddr, path: &str, connections: u32, secs: u64) -> Report {
    run_with(host, to, path, connections, secs, None)
}

/// The same with an additional header line.
pub(crate) fn run_with(
    host: &Host,
    to: SocketAddr,
    path: &str,
    connections: u32,
    secs: u64,
    header: Option<&str>,
) -> Report {
    let option = header.map(|header| format!("--header={header}"));
    execute(host, to, path, connections, secs, option.as_deref())
}

/// Sends the requests of a Lua script.
pub(crate) fn run_script(
    host: &Host,
    to: SocketAddr,
    script: &Path,
    connections: u32,
    secs: u64,
) -> Report {
    let option = format!("--script={}", script.display());
    execute(host, to, "/", connections, secs, Some(&option))
}

fn execute(
    host: &Host,
    to: SocketAddr,
    path: &str,
    connections: u32,
    secs: u64,
    option: Option<&str>,
) -> Report {
    // `wrk` expects kept connections, and counts their end as an error after the response.
    let closes = option == Some("--header=Connection: close");
    let (connections, secs) = (
        format!("--connections={connections}"),
        format!("--duration={secs}s"),
    );
    let url = format!("http://{to}{path}");
    let mut command = vec!["wrk", "--threads=1", "--latency", "--timeout=60s"];
    command.extend([connections.as_str(), secs.as_str()]);
    command.extend(option);
    command.push(&url);
    let output = host.run(&command);
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "wrk: {report}");
    // `wrk` prints these lines only after errors.
    let mut errors = report.lines().filter(|line| line.contains("Socket errors"));
    let are_ends =
        |line: &str| closes && line.contains("connect 0,") && line.contains("write 0, timeout 0");
    assert!(
        !report.contains("Non-2xx") && errors.all(are_ends),
        "requests to {to} failed: {report}"
    );
    parse(&report).unwrap_or_else(|| panic!("not a report of wrk: {report}"))
}

pub(crate) fn parse(text: &str) -> Option<Report> {
    let after = |name: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(name));
        line.map(str::trim)
    };
    let requests = text.lines().find(|line| line.contains(" requests in "))?;
    Some(Report {
        requests: requests.split_whitespace().next()?.parse().ok()?,
        per_second: after("Requests/sec:")?.parse().ok()?,
        p50: duration(after("50%")?)?,
        p99: duration(after("99%")?)?,
        bytes_per_second: bytes(after("Transfer/sec:")?)?,
    })
}

/// `870.00B`, `1.23KB`, `1.05MB` or `1.05GB`, in steps of 1,024.
fn bytes(text: &str) -> Option<f64> {
    let units = [("GB", 30), ("MB", 20), ("KB", 10), ("B", 0)];
    units.iter().find_map(|(unit, bits)| {
        let number: f64 = text.strip_suffix(unit)?.parse().ok()?;
        Some(number * f64::from(1 << bits))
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
