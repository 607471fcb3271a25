//! The Docker health check of a stand-in.
//!
//! Docker starts a process for each check, which costs far more than everything else a stand-in
//! does. To keep checks rare, each one blocks until the service's state changes. The first check
//! returns when the service becomes routable. Until then the container is `starting`, and
//! `depends_on` waits.
//!
//! The stand-in cannot see whether Docker received a result or failed to start a check. So it also
//! replies periodically while the state is unchanged.

use std::{
    io::{self, Read as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixStream},
    },
    time::Duration,
};

use sys::task::sleep_until_or_forever;
use tokio::{io::AsyncWriteExt as _, net::UnixListener, sync::watch, time::Instant};

/// Name of the abstract Unix socket through which health check processes reach the stand-in. It
/// exists only in the container's network namespace.
const HEALTH_CHECK_SOCKET_NAME: &str = "sidecar-stand-in";
/// Number of failed checks that make the container unhealthy. A check that Docker cannot start
/// counts too.
pub(crate) const HEALTHCHECK_RETRIES: u32 = 3;
/// How long the stand-in waits before it answers a health check again although its state has not
/// changed. This delay applies to the first such repeat, and `REPEAT_INTERVAL` to
/// later ones.
const FIRST_REPEAT_DELAY: Duration = Duration::from_secs(20);
const REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// A health check counts as late if it arrives this long after the last reply. The value is below
/// the 30 s after which Docker gives up starting a check.
const LATE_CHECK_THRESHOLD: Duration = Duration::from_secs(20);
/// Maximum number of health checks that wait for a reply. If another one arrives, the oldest is
/// dropped and fails.
const PENDING_CHECKS_MAX: usize = 16;

/// Runs the stand-in's Docker health check: connects to the stand-in process, and waits for it to
/// say whether the service is routable.
pub(super) fn run_health_check() -> io::Result<()> {
    let mut is_routed = [0];
    UnixStream::connect_addr(&SocketAddr::from_abstract_name(HEALTH_CHECK_SOCKET_NAME)?)?
        .read_exact(&mut is_routed)?;
    match is_routed {
        [0] => Err(io::Error::other("the service has no healthy instance")),
        _ => Ok(()),
    }
}

/// Replies to health checks forever.
pub(super) async fn serve_health_checks(is_routed_rx: watch::Receiver<bool>) -> io::Result<()> {
    serve_health_checks_on(
        UnixListener::bind(format!("\0{HEALTH_CHECK_SOCKET_NAME}"))?,
        is_routed_rx,
    )
    .await
}

async fn serve_health_checks_on(
    listener: UnixListener,
    mut is_routed_rx: watch::Receiver<bool>,
) -> io::Result<()> {
    let (mut checks, mut schedule) = (Vec::new(), HealthCheckReplySchedule::default());
    loop {
        schedule.set_service_routable(*is_routed_rx.borrow_and_update());
        let due = schedule
            .next_reply_time(Instant::now())
            .filter(|_| !checks.is_empty());
        tokio::select! {
            Ok(()) = is_routed_rx.changed() => {}
            accepted = listener.accept() => {
                schedule.record_arrival(checks.len(), Instant::now());
                if checks.len() == PENDING_CHECKS_MAX {
                    checks.remove(0);
                }
                checks.push(accepted?.0);
            }
            () = sleep_until_or_forever(due) => {
                // Reply to all waiting checks, since Docker may still be waiting for any of them.
                for mut check in checks.drain(..) {
                    let _ = check.write_all(&[u8::from(schedule.is_routed == Some(true))]).await;
                }
                schedule.record_reply(Instant::now());
            }
        }
    }
}

/// Decides when to reply to health checks. Does no I/O.
#[derive(Default)]
struct HealthCheckReplySchedule {
    /// Whether the service is routable; `None` until it first becomes routable.
    is_routed: Option<bool>,
    /// The number of replies sent for the current state, and the time of the latest reply. The
    /// count is reset when the state changes, and when a check arrives late or overlaps another
    /// check.
    replies: Option<(u32, Instant)>,
}

impl HealthCheckReplySchedule {
    fn set_service_routable(&mut self, is_routed: bool) {
        if is_routed != self.is_routed.unwrap_or(false) {
            self.is_routed = Some(is_routed);
            self.replies = None;
        }
    }

    /// Records the arrival of a health check. Resets the reply count if the check is late, or if
    /// earlier checks are still `unanswered`. In both cases Docker may have missed an earlier
    /// reply.
    fn record_arrival(&mut self, unanswered: usize, now: Instant) {
        self.replies
            .take_if(|(_, at)| unanswered > 0 || now - *at >= LATE_CHECK_THRESHOLD);
    }

    fn record_reply(&mut self, now: Instant) {
        let count = self.replies.map_or(0, |(count, _)| count);
        self.replies = Some((count.saturating_add(1), now));
    }

    fn next_reply_time(&self, now: Instant) -> Option<Instant> {
        let needed = if self.is_routed? {
            1
        } else {
            HEALTHCHECK_RETRIES
        };
        Some(match self.replies {
            Some((count, at)) if count == needed => at + FIRST_REPEAT_DELAY,
            Some((count, at)) if count > needed => at + REPEAT_INTERVAL,
            _ => now,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn change_is_told_at_once_and_repeated_without_end() {
        let (mut schedule, now) = (HealthCheckReplySchedule::default(), Instant::now());
        schedule.set_service_routable(false);
        assert_eq!(schedule.next_reply_time(now), None);
        for (is_routed, seconds) in [(true, [0, 20, 300, 300]), (false, [0, 0, 0, 20])] {
            for pause in seconds.map(Duration::from_secs) {
                schedule.set_service_routable(is_routed);
                schedule.record_arrival(0, now);
                assert_eq!(schedule.next_reply_time(now), Some(now + pause));
                schedule.record_reply(now);
            }
        }
    }

    #[test]
    fn late_check_is_answered_at_once() {
        let (mut schedule, start) = (HealthCheckReplySchedule::default(), Instant::now());
        schedule.set_service_routable(true);
        schedule.record_reply(start);
        schedule.record_reply(start);
        let now = start + LATE_CHECK_THRESHOLD;
        schedule.record_arrival(0, now);
        assert_eq!(schedule.next_reply_time(now), Some(now));
    }

    #[tokio::test]
    async fn check_that_the_engine_has_given_up_fails_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("checks");
        let (_is_routed_tx, is_routed_rx) = watch::channel(true);
        tokio::spawn(serve_health_checks_on(
            UnixListener::bind(&path).unwrap(),
            is_routed_rx,
        ));
        let connect = async || tokio::net::UnixStream::connect(&path).await.unwrap();
        assert_eq!(connect().await.read_u8().await.unwrap(), 1);
        for mut check in [connect().await, connect().await] {
            assert_eq!(check.read_u8().await.unwrap(), 1);
        }
    }
}
