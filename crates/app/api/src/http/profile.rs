//! `/debug/pprof/profile`, as in Go programs: CPU profile of the agent and its proxy.

use std::sync::Arc;

use axum::http::{StatusCode, request::Parts};
use tokio::sync::Mutex;

use super::{
    Api,
    response::{HandlerResult, reject, response_with_body},
};

/// Default duration of a CPU profile, in seconds; the same as in Go's `net/http/pprof`.
const PROFILE_SECONDS_DEFAULT: u64 = 30;
/// Maximum length of a profile, in seconds.
pub const PROFILE_SECONDS_MAX: u64 = 120;

/// Lock that allows only one CPU profile at a time.
pub type ProfilerLock = Arc<Mutex<()>>;

/// Records a CPU profile for the requested number of seconds, and then responds with it.
pub(super) async fn handle_profile(api: &Api, head: &Parts) -> HandlerResult {
    let Some(profiler) = &api.profiler else {
        let message = "the profiler is off; enable it with SIDECAR_PROFILER=true";
        return reject(StatusCode::NOT_FOUND, message);
    };
    let Some(seconds) = parse_profile_seconds(head.uri.query().unwrap_or_default()) else {
        let message = format!(
            "seconds must be a number from 1 to {PROFILE_SECONDS_MAX}; the default is {PROFILE_SECONDS_DEFAULT}"
        );
        return reject(StatusCode::BAD_REQUEST, message);
    };
    let Ok(lock) = profiler.clone().try_lock_owned() else {
        let message = "another profile is in progress; try again later";
        return reject(StatusCode::SERVICE_UNAVAILABLE, message);
    };
    let proxy = api.local.proxy_status().process;
    let recorded = sys::task::run_blocking_work(move || {
        let recorded = record_cpu_profile(proxy, seconds);
        drop(lock);
        recorded
    });
    match recorded.await {
        Ok(profile) => Ok(response_with_body(
            StatusCode::OK,
            "application/octet-stream",
            profile,
        )),
        Err(message) => reject(StatusCode::NOT_IMPLEMENTED, message),
    }
}

/// Parses the profile's duration from the `seconds` parameter of a query string. Other parameters
/// are ignored.
fn parse_profile_seconds(query: &str) -> Option<u64> {
    let mut pairs = query.split('&');
    let requested = pairs.find_map(|pair| pair.strip_prefix("seconds="));
    let seconds = requested
        .map_or(Ok(PROFILE_SECONDS_DEFAULT), str::parse)
        .ok()?;
    (1..=PROFILE_SECONDS_MAX)
        .contains(&seconds)
        .then_some(seconds)
}

#[cfg(target_os = "linux")]
fn record_cpu_profile(proxy: Option<u32>, seconds: u64) -> Result<Vec<u8>, String> {
    let agent = std::process::id();
    let proxy = proxy.filter(|proxy| *proxy != agent);
    let processes: Vec<_> = [Some(agent), proxy].into_iter().flatten().collect();
    crate::profiler::record_profile(&processes, std::time::Duration::from_secs(seconds))
        .map_err(|error| error.to_string())
}

#[cfg(not(target_os = "linux"))]
fn record_cpu_profile(_proxy: Option<u32>, _seconds: u64) -> Result<Vec<u8>, String> {
    Err("the profiler is only available on Linux".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profile_duration_is_bounded() {
        for (query, expected) in [
            ("", Some(30)),
            ("seconds=5", Some(5)),
            ("debug=1&seconds=120", Some(120)),
            ("seconds=121", None),
            ("seconds=0", None),
            ("seconds=long", None),
        ] {
            assert_eq!(parse_profile_seconds(query), expected, "{query}");
        }
    }
}
