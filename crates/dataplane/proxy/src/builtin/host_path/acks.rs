//! Rates the silence of a host while a request waits for its response. No I/O.
//!
//! The only evidence is whether the host's kernel acknowledges what is sent on the request's own
//! connection: the request, and then keep-alive probes. A slow, paused or overloaded instance does
//! not affect that, whereas it may well leave a connect or an HTTP/2 ping unanswered.
//!
//! A short silence makes the host *suspected*, which only moves new requests. A request that the
//! host may be working on is given up only when the host is *lost*: it has been silent for longer
//! than packet loss or an outage of 1 s can explain.

use std::time::{Duration, Instant};

use crate::{builtin::socket_options::KEEPALIVE_TIME_MIN, lost_host_signs::TcpAckState};

/// A host is suspected when a packet has been unacknowledged for this long.
pub(in crate::builtin) const SUSPECTED_AFTER: Duration = Duration::from_millis(800);
/// A host is lost after this time without an acknowledgement, in addition to the round trip. By then
/// it has had four chances to answer a probe. An outage of 1 s causes a silence of up to 2 s, since
/// it may begin just before a probe.
const LOST_AFTER: Duration = Duration::from_millis(2700);
/// Number of lost packets that a live host may have. The kernel sends the third retransmission at
/// least 1.4 s after the data, and later on a slow path.
const UNANSWERED_MIN: u8 = 3;
/// Time between probes of a silent host. Linux answers only one in 500 ms (`tcp_invalid_ratelimit`),
/// so every second one should come just after that.
const PROBE_INTERVAL: Duration = Duration::from_millis(255);
/// The kernel's own first probe is late by up to this time, since its timers are coarse.
const FIRST_PROBE_DELAY_MAX: Duration = Duration::from_millis(80);
/// Inaccuracy of the times that the kernel reports.
const KERNEL_CLOCK_ERROR_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum Verdict {
    Alive,
    Suspected,
    Lost,
}

/// Judges a host by the acknowledgements of a connection. No I/O.
#[derive(Debug)]
pub(in crate::builtin) struct Silence {
    /// When the request was sent, or the host was last heard from after that.
    since: Instant,
    /// Whether the request has arrived.
    pub(in crate::builtin) is_acknowledged: bool,
    /// Whether the previous observation had [`UNANSWERED_MIN`] unanswered packets. The last of them
    /// has then had the time for a round trip.
    was_unanswered: bool,
    round_trip: Duration,
    pub(in crate::builtin) verdict: Verdict,
}

impl Silence {
    pub(in crate::builtin) fn since(sent: Instant) -> Self {
        Self {
            since: sent,
            is_acknowledged: false,
            was_unanswered: false,
            round_trip: Duration::ZERO,
            verdict: Verdict::Alive,
        }
    }

    /// Records that the host was alive `at` that time.
    pub(in crate::builtin) fn hear(&mut self, at: Instant) {
        if at > self.since + KERNEL_CLOCK_ERROR_MAX {
            self.since = at;
            self.is_acknowledged = true;
            self.was_unanswered = false;
            self.verdict = Verdict::Alive;
        }
    }

    /// Rates the state of the connection. Returns the time of its last acknowledgement.
    pub(in crate::builtin) fn observe(&mut self, acks: TcpAckState, now: Instant) -> Instant {
        let last_ack = now.checked_sub(acks.since_last_ack).unwrap_or(self.since);
        self.hear(last_ack);
        self.is_acknowledged |= acks.in_flight == 0;
        self.round_trip = acks.round_trip;
        let silence = now.saturating_duration_since(self.since);
        // Probes count half: see `PROBE_INTERVAL`. The time alone would not do, since a busy proxy
        // sends them late.
        let (idle, unanswered) = match acks.in_flight {
            0 => (KEEPALIVE_TIME_MIN, acks.retransmissions / 2),
            _ => (Duration::ZERO, acks.retransmissions),
        };
        let is_unanswered = unanswered >= UNANSWERED_MIN;
        if is_unanswered && self.was_unanswered && now >= self.lost_at() {
            self.verdict = Verdict::Lost;
        } else if acks.retransmissions > 0 && silence >= idle + SUSPECTED_AFTER {
            self.verdict = Verdict::Suspected;
        }
        self.was_unanswered = is_unanswered;
        last_ack
    }

    /// Returns `false` if the host has been heard from so recently that no probe is overdue. Of
    /// many requests to one endpoint, only a few therefore read the state of their connection.
    pub(in crate::builtin) fn is_worth_reading(&self, now: Instant) -> bool {
        !self.is_acknowledged || now >= self.since + KEEPALIVE_TIME_MIN
    }

    fn lost_at(&self) -> Instant {
        self.since + LOST_AFTER + self.round_trip
    }

    pub(in crate::builtin) fn next_check(&self, now: Instant) -> Instant {
        let last_probe = match self.is_acknowledged {
            true => now.max(self.since + KEEPALIVE_TIME_MIN + FIRST_PROBE_DELAY_MAX),
            false => now + self.round_trip,
        };
        let next = last_probe + PROBE_INTERVAL;
        match self.was_unanswered && next >= self.lost_at() {
            // The last probe gets the time for its round trip.
            true => (self.lost_at()).max(now + self.round_trip + KERNEL_CLOCK_ERROR_MAX),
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

    /// The path also drops the first `lost_answers` to probes, and the timers of the kernel and the
    /// proxy are `timer_delay` ms late.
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
                due = silence.next_check(at(now)) + Duration::from_millis(timer_delay);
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
            for timer_delay in [0, 10, 30, 50, 80] {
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
