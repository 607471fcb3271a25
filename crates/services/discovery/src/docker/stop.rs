//! Computes how long a container may take to exit after its stop signal. Pure.
//!
//! `docker stop` sends the stop signal, waits for the grace period, and then kills the container.
//! Docker reports the signal in an event. From then on, the container only serves its established
//! connections.

use std::time::Duration;

use docker::ContainerDetails;

/// Exit code of a process killed by SIGKILL, e.g. by the OOM killer.
pub const SIGKILL_EXIT_CODE: i64 = 137;
/// Exit codes of processes that were killed by SIGINT, SIGKILL or SIGTERM.
pub const SIGNAL_EXIT_CODES: [i64; 3] = [130, SIGKILL_EXIT_CODE, 143];
/// Docker's default grace period, for a container without one of its own.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Upper limit on how long the agent waits for a stopping container to exit. A limit is needed
/// because `docker stop -t` can override the container's own grace period, and no event reports
/// that.
const STOP_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Extra time for Docker to kill a container after the grace period.
const KILL_MARGIN: Duration = Duration::from_secs(5);

/// Returns how long a container may keep running after its stop signal. `of_daemon` is the daemon's
/// `default-stop-timeout`.
pub(super) fn grace_period(container: &ContainerDetails, of_daemon: Option<Duration>) -> Duration {
    let grace = match container.stop_timeout.map(u64::try_from) {
        None => of_daemon.unwrap_or_default(),
        Some(Ok(seconds)) => Duration::from_secs(seconds),
        // Docker treats a negative stop timeout as unlimited.
        Some(Err(_)) => STOP_TIMEOUT_MAX,
    };
    grace.clamp(DEFAULT_STOP_TIMEOUT, STOP_TIMEOUT_MAX) + KILL_MARGIN
}

/// Returns how long a container may keep running after its stop signal if its own stop timeout is
/// unknown. See [`grace_period`].
pub(super) fn default_grace_period() -> Duration {
    DEFAULT_STOP_TIMEOUT + KILL_MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_follows_stop_timeout_within_bounds() {
        for (stop_timeout, of_daemon, seconds) in [
            (None, None, 15),
            (None, Some(0), 15),
            (None, Some(60), 65),
            (Some(1), None, 15),
            (Some(30), Some(60), 35),
            (Some(86400), None, 605),
            (Some(-1), None, 605),
        ] {
            let container = ContainerDetails {
                stop_timeout,
                ..ContainerDetails::default()
            };
            let period = grace_period(&container, of_daemon.map(Duration::from_secs));
            assert_eq!(period, Duration::from_secs(seconds));
        }
        assert_eq!(
            default_grace_period(),
            grace_period(&ContainerDetails::default(), None)
        );
    }
}
