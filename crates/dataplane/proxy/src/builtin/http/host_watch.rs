//! Watches the host of an endpoint while a request waits for its response.
//!
//! The only evidence is whether the host's kernel acknowledges what is sent on the request's own
//! connection: the request, and then keep-alive probes. A slow, paused or overloaded instance does
//! not affect that, whereas it may well leave a connect or an HTTP/2 ping unanswered.
//!
//! A short silence makes the host *suspected*, which only moves new requests. A request that the
//! host may be working on is given up only when the host is *lost*: it has been silent for longer
//! than packet loss or an outage of 1 s can explain.

use std::{
    sync::{Mutex, Weak},
    time::{Duration, Instant},
};

use tokio::net::TcpStream;

use super::retry::{Attempt, AttemptError};
use crate::{
    builtin::{
        link::{BorrowedProxyStream, ProxyStream},
        socket_options::{
            KEEPALIVE_TIME_MIN, TCP_KEEPALIVE_FASTEST, TCP_KEEPALIVE_SHORT, set_keepalive,
        },
    },
    lock,
    lost_host_signs::TcpAckState,
};

/// A host is suspected when a packet has been unacknowledged for this long.
const SUSPECTED_AFTER: Duration = Duration::from_millis(800);
/// A host is lost after this time without an acknowledgement, in addition to the round trip. By then
/// it has had four chances to answer a probe. An outage of 1 s causes a silence of up to 2 s, since
/// it may begin just before a probe.
const LOST_AFTER: Duration = Duration::from_millis(2700);
/// Number of unanswered probes or retransmissions that a lost host must have had. The kernel sends
/// the third retransmission at least 1.4 s after the data, and later on a slow path.
const UNANSWERED_MIN: u8 = 3;
/// Time between probes of a silent host. Linux answers only one in 500 ms (`tcp_invalid_ratelimit`),
/// so every second one should come just after that.
const PROBE_INTERVAL: Duration = Duration::from_millis(255);
/// The kernel's own first probe is late by up to this time, since its timers are coarse.
const FIRST_PROBE_DELAY_MAX: Duration = Duration::from_millis(80);
/// Inaccuracy of the times that the kernel reports.
const KERNEL_CLOCK_ERROR_MAX: Duration = Duration::from_millis(20);

/// The connection that carries a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum WatchedConnection<'a> {
    /// An HTTP/1.1 connection.
    Own(BorrowedProxyStream<'a>),
    /// An HTTP/2 connection, which carries other requests too.
    Shared(&'a Weak<Mutex<ProxyStream>>),
}

impl WatchedConnection<'_> {
    fn with_socket<T>(self, action: impl FnOnce(&TcpStream) -> T) -> Option<T> {
        match self {
            Self::Own(stream) => Some(action(stream.tcp())),
            Self::Shared(stream) => (stream.upgrade()).map(|stream| action(lock(&stream).tcp())),
        }
    }
}

/// Watches the host for one attempt. Most responses arrive before the first check is due.
#[derive(Debug)]
pub(super) struct HostWatch<'a> {
    connection: WatchedConnection<'a>,
    silence: Silence,
    /// When to call [`Self::check`]; `None` if there is nothing left to find out.
    pub(super) due: Option<Instant>,
    is_probing: bool,
}

impl<'a> HostWatch<'a> {
    pub(super) fn new(connection: WatchedConnection<'a>, sent: Instant) -> Self {
        Self {
            connection,
            silence: Silence::since(sent),
            due: Some(sent + SUSPECTED_AFTER),
            is_probing: false,
        }
    }

    /// Reads the state of the connection, and acts on it.
    ///
    /// # Errors
    /// When the host is lost, and the request should be repeated.
    #[cold]
    pub(super) fn check(&mut self, attempt: &Attempt<'_>) -> Result<(), AttemptError> {
        // The clock of the timer, by which the next check must lie in the future.
        let now = tokio::time::Instant::now().into_std();
        let upstream = attempt.upstream();
        // A request that has arrived, and has nowhere else to go, is better left where it is.
        let may_move = attempt.can_fail_over
            && (attempt.selected.has_alternative() || upstream.is_removed_from_routes());
        // Other connections do not vouch for a request that has not arrived: a firewall may have
        // forgotten its connection.
        if self.silence.is_acknowledged {
            self.silence.hear(match may_move {
                true => upstream.last_sign_of_life(),
                false => now,
            });
        }
        let before = self.silence.verdict;
        if self.silence.is_worth_reading(now) {
            match self.connection.with_socket(TcpAckState::read).flatten() {
                Some(acks) => {
                    self.silence.observe(acks, now);
                    upstream.record_earlier_sign_of_life(acks.since_last_ack, now);
                    if may_move && self.silence.is_acknowledged {
                        self.probe();
                    }
                }
                // The connection is left to the kernel's timeouts.
                None => self.silence.hear(now),
            }
        }
        match self.silence.verdict {
            Verdict::Lost if attempt.can_fail_over => {
                // After a graceful close, the kernel would still try to deliver the request.
                if let WatchedConnection::Own(stream) = self.connection {
                    stream.reset_on_close();
                }
                return Err(AttemptError::HostLost);
            }
            Verdict::Suspected if before == Verdict::Alive => attempt.avoid_host(),
            _ => {}
        }
        let is_in_doubt = !self.silence.is_acknowledged && self.silence.verdict == Verdict::Alive;
        self.due = (attempt.can_fail_over || is_in_doubt).then(|| self.silence.next_look(now));
        Ok(())
    }

    /// Has the kernel probe an idle connection every second. Linux also sends a probe at once if
    /// the connection has been silent for that long, which allows several probes a second.
    fn probe(&mut self) {
        self.is_probing = true;
        (self.connection).with_socket(|socket| set_keepalive(socket, &TCP_KEEPALIVE_FASTEST));
    }
}

impl Drop for HostWatch<'_> {
    fn drop(&mut self) {
        if self.is_probing {
            (self.connection).with_socket(|socket| set_keepalive(socket, &TCP_KEEPALIVE_SHORT));
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Alive,
    Suspected,
    Lost,
}

/// What the acknowledgements of a connection say about its host. No I/O.
#[derive(Debug)]
struct Silence {
    /// When the request was sent, or the host was last heard from after that.
    since: Instant,
    /// Whether the request has arrived.
    is_acknowledged: bool,
    /// Whether the previous observation had [`UNANSWERED_MIN`] unanswered packets. The last of them
    /// has then had the time for a round trip.
    was_unanswered: bool,
    round_trip: Duration,
    verdict: Verdict,
}

impl Silence {
    fn since(sent: Instant) -> Self {
        Self {
            since: sent,
            is_acknowledged: false,
            was_unanswered: false,
            round_trip: Duration::ZERO,
            verdict: Verdict::Alive,
        }
    }

    /// Records that the host was alive `at` that time.
    fn hear(&mut self, at: Instant) {
        if at > self.since + KERNEL_CLOCK_ERROR_MAX {
            self.since = at;
            self.is_acknowledged = true;
            self.was_unanswered = false;
            self.verdict = Verdict::Alive;
        }
    }

    fn observe(&mut self, acks: TcpAckState, now: Instant) {
        self.hear(now.checked_sub(acks.since_last_ack).unwrap_or(self.since));
        self.is_acknowledged |= acks.in_flight == 0;
        self.round_trip = acks.round_trip;
        let silence = now.saturating_duration_since(self.since);
        let idle = match acks.in_flight {
            0 => KEEPALIVE_TIME_MIN,
            _ => Duration::ZERO,
        };
        let is_unanswered = acks.retransmissions >= UNANSWERED_MIN;
        if is_unanswered && self.was_unanswered && now >= self.lost_at() {
            self.verdict = Verdict::Lost;
        } else if acks.retransmissions > 0 && silence >= idle + SUSPECTED_AFTER {
            self.verdict = Verdict::Suspected;
        }
        self.was_unanswered = is_unanswered;
    }

    /// Returns `false` if the host has been heard from so recently that no probe is overdue. Of
    /// many requests to one endpoint, only a few therefore read the state of their connection.
    fn is_worth_reading(&self, now: Instant) -> bool {
        !self.is_acknowledged || now >= self.since + KEEPALIVE_TIME_MIN
    }

    fn lost_at(&self) -> Instant {
        self.since + LOST_AFTER + self.round_trip
    }

    fn next_look(&self, now: Instant) -> Instant {
        let last_probe = match self.is_acknowledged {
            true => now.max(self.since + KEEPALIVE_TIME_MIN + FIRST_PROBE_DELAY_MAX),
            false => now + self.round_trip,
        };
        let next = last_probe + PROBE_INTERVAL;
        match now < self.lost_at() {
            true => next.min(self.lost_at()),
            false => next,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Runs a watch for 10 s against a model of the kernel, on a path with a round trip of `trip`
    /// ms that drops all packets during `outage`. Returns when each verdict was first reached, in
    /// ms after the request.
    fn verdicts(trip: u64, outage: &Range<u64>) -> (Option<u64>, Option<u64>) {
        verdicts_with_loss(trip, outage, 0, 0)
    }

    /// The path also drops the first `lost_answers` to probes, and the kernel's keep-alive timer is
    /// `timer_delay` ms late.
    fn verdicts_with_loss(
        trip: u64,
        outage: &Range<u64>,
        mut lost_answers: u8,
        timer_delay: u64,
    ) -> (Option<u64>, Option<u64>) {
        let mut next_probe_answer = 0;
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let (mut silence, mut due) = (Silence::since(start), start + SUSPECTED_AFTER);
        let (mut suspected, mut lost) = (None, None);
        // The kernel's state. `timer` is its next retransmission or keep-alive probe.
        let (mut last_ack, mut unanswered, mut in_flight) = (0, 0_u8, 1);
        let (mut timer, mut backoff, mut answers) = (0, 200 + trip, Vec::new());
        for now in 0..10_000 {
            if answers.contains(&now) {
                (last_ack, unanswered, in_flight, timer) = (now, 0, 0, now + 1000 + timer_delay);
            }
            if at(now) >= due {
                let acks = TcpAckState {
                    retransmissions: unanswered,
                    in_flight,
                    since_last_ack: Duration::from_millis(now - last_ack),
                    round_trip: Duration::from_millis(trip),
                };
                silence.observe(acks, at(now));
                due = silence.next_look(at(now));
                match silence.verdict {
                    Verdict::Alive => {}
                    Verdict::Suspected => suspected = suspected.or(Some(now)),
                    Verdict::Lost => lost = lost.or(Some(now)),
                }
                if in_flight == 0 && now >= last_ack + 1000 {
                    timer = now;
                }
            }
            if now == timer {
                unanswered = unanswered.saturating_add(u8::from(now > 0));
                timer += if in_flight == 0 { 1000 } else { backoff };
                backoff = 2 * backoff.min(10_000);
                if outage.contains(&now) || (in_flight == 0 && now < next_probe_answer) {
                    continue;
                }
                if in_flight == 0 {
                    next_probe_answer = now + 500;
                }
                if in_flight == 0 && lost_answers > 0 {
                    lost_answers -= 1;
                } else if !outage.contains(&(now + trip)) {
                    answers.push(now + trip);
                }
            }
        }
        (suspected, lost)
    }

    #[test]
    fn outage_of_a_second_loses_no_host() {
        for trip in [1, 40, 150, 600] {
            assert_eq!(verdicts(trip, &(0..0)), (None, None));
            for start in (0..3000).step_by(20) {
                let (_, lost) = verdicts(trip, &(start..start + 1000));
                assert_eq!(lost, None, "round trip {trip} ms, outage at {start} ms");
            }
        }
    }

    #[test]
    fn three_lost_answers_lose_no_host() {
        for trip in [1, 40, 150, 600] {
            for timer_delay in [0, 30, 80] {
                let (_, lost) = verdicts_with_loss(trip, &(0..0), 3, timer_delay);
                assert_eq!(lost, None, "round trip {trip} ms, {timer_delay} ms late");
            }
        }
    }

    #[test]
    fn vanished_host_is_suspected_first_and_lost_within_three_seconds() {
        for trip in [1, 40, 100] {
            for start in (0..3000).step_by(20) {
                let (suspected, lost) = verdicts(trip, &(start..u64::MAX));
                let (suspected, lost) = (suspected.unwrap(), lost.unwrap());
                assert!(
                    suspected < lost && lost < start + 3000,
                    "round trip {trip} ms, gone at {start} ms: {suspected}, {lost}"
                );
            }
        }
    }

    #[test]
    fn sign_of_life_on_another_connection_starts_the_silence_again() {
        let start = Instant::now();
        let silent_for = |time| TcpAckState {
            retransmissions: 9,
            in_flight: 0,
            since_last_ack: time,
            round_trip: Duration::ZERO,
        };
        for (heard_secs, verdict) in [(0, Verdict::Lost), (4, Verdict::Alive)] {
            let mut silence = Silence::since(start);
            silence.hear(start + Duration::from_secs(heard_secs));
            for time in [4800, 5000].map(Duration::from_millis) {
                silence.observe(silent_for(time), start + time);
            }
            assert_eq!(silence.verdict, verdict);
        }
    }
}
