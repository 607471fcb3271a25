//! Reads the settings of a daemon on this host that its API does not report.

use std::time::Duration;

use net::container_sockets::command_lines_of_program;
use serde_json::Value;
use sys::files::user_file;

const DEFAULT_CONFIG_FILE: &str = "/etc/docker/daemon.json";
const CONFIG_FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the option `default-stop-timeout` (Docker 29.7) of the daemon with this data directory,
/// if it is set.
pub fn default_stop_timeout(data_root: Option<&str>) -> Option<Duration> {
    let mut daemons = command_lines_of_program("dockerd");
    // The process may be invisible, while its usual file is readable.
    daemons.extend(daemons.is_empty().then(Vec::new));
    let read = |path: &str| {
        let text = user_file::read(path.as_ref(), CONFIG_FILE_BYTES_MAX).ok()?;
        sys::json::decode(&text).ok()
    };
    let timeouts = daemons.iter();
    timeouts
        .filter_map(|arguments| stop_timeout_of(arguments, data_root, read))
        .max()
}

fn stop_timeout_of(
    arguments: &[String],
    data_root: Option<&str>,
    read: impl Fn(&str) -> Option<Value>,
) -> Option<Duration> {
    let file = read(flag(arguments, "config-file").unwrap_or(DEFAULT_CONFIG_FILE));
    let file = file.unwrap_or_default();
    let root = flag(arguments, "data-root").or_else(|| file["data-root"].as_str());
    if root.is_some_and(|root| Some(root.trim_end_matches('/')) != data_root) {
        return None;
    }
    let seconds = match flag(arguments, "default-stop-timeout") {
        Some(text) => text.parse().ok(),
        None => file["default-stop-timeout"].as_u64(),
    };
    seconds.map(Duration::from_secs)
}

/// Returns the value of `--NAME VALUE` or `--NAME=VALUE`.
fn flag<'a>(arguments: &'a [String], name: &str) -> Option<&'a str> {
    let mut words = arguments.iter();
    let rest = words.find_map(|word| word.strip_prefix("--")?.strip_prefix(name))?;
    rest.strip_prefix('=')
        .or_else(|| words.next().map(String::as_str))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn timeout_comes_from_the_flag_or_the_file_of_the_right_daemon() {
        let read = |path: &str| match path {
            DEFAULT_CONFIG_FILE => Some(json!({ "default-stop-timeout": 180 })),
            "/other.json" => Some(json!({ "default-stop-timeout": 5, "data-root": "/other" })),
            _ => None,
        };
        for (line, seconds) in [
            ("", Some(180)),
            ("dockerd -H fd://", Some(180)),
            ("dockerd --config-file /none", None),
            (
                "dockerd --config-file=/none --default-stop-timeout 60",
                Some(60),
            ),
            (
                "dockerd --default-stop-timeout=0 --data-root /var/lib/docker/",
                Some(0),
            ),
            ("dockerd --data-root /other", None),
            ("dockerd --config-file /other.json", None),
        ] {
            let arguments = Vec::from_iter(line.split_whitespace().map(str::to_owned));
            let found = stop_timeout_of(&arguments, Some("/var/lib/docker"), read);
            assert_eq!(found, seconds.map(Duration::from_secs), "{line}");
        }
    }
}
