//! The standing of one endpoint: a pure state machine that the outcomes of its calls feed.
//!
//! ```text
//!          clearly worse than its peers            a trial ends well
//!   Good ───────────────────────────────▶ Avoided ───────────────────▶ Recovering
//!    ▲                                       ▲      a bad call, and it is   │  │
//!    │                                       └──────  clearly worse again ──┘  │
//!    └─────────────────────────── no longer worse ─────────────────────────────┘
//! ```
//!
//! An *avoided* endpoint is selected only after the others. After a pause, one *trial* call tests
//! it, and each relapse doubles the pause. Only a difference between endpoints counts, so errors
//! that they all have change nothing.
//!
//! A call counts when its answer begins, and again if that breaks off. Counting streams only at
//! their end would mix old successes among the errors of a new fault, and leave the peers without a
//! record. A trial does wait for its end, or until it is a [`LONG_CALL`].
//!
//! Apart from that, an endpoint that cannot be reached is *ejected*. That needs no comparison, since
//! the call can go elsewhere. The ejection has its own pause and trial, so a host that drops packets
//! delays only one client per trial. Its end leaves the record of errors as it is.
//!
//! All this is local to one proxy and does not decide health. The checks on the endpoint's host do
//! that, and remove the endpoint from the routes.

use std::time::{Duration, Instant};

use super::{
    rate::{Gap, Pace, RECENT_CALLS, Rate},
    warm_up::WarmUp,
};
use crate::builtin::host_path::EVIDENCE_LIFETIME;

/// The first pause before a trial.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The longest pause of an ejected endpoint, and of an avoided one.
const EJECTION_PAUSE_MAX: Duration = Duration::from_secs(10);
const AVOIDANCE_PAUSE_MAX: Duration = Duration::from_secs(8);
/// A call that lasts this long is not short.
pub(super) const LONG_CALL: Duration = Duration::from_secs(5);
/// Declining every call is a fault after this time. A rate limit lets some through sooner.
const DECLINING_TIME: Duration = Duration::from_secs(5);

/// Something that happened to a call. After the connect it has one outcome, and a second if an
/// answer that began well goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum Outcome {
    /// The endpoint accepted a connection, or answered a datagram.
    Reached,
    /// It refused a connection, or its host did not respond.
    Unreachable,
    /// Its answer has begun.
    Answered,
    /// It turned the request down, as with 404 or 429. That is no error, but its speed is no merit.
    Declined,
    /// It answered with an error, or broke the connection.
    Failed,
    /// It closed the connection without having sent a byte.
    HungUp,
    /// The client or the proxy stopped waiting for it.
    Abandoned,
    /// The client left after waiting this long for more of a body whose length was announced.
    Stalled(Duration),
}

/// A way in which an endpoint can be worse than its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Slowness,
    /// It declines every call.
    Declines,
    Errors,
}

/// One call, as its endpoint's standing knows it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    /// Position among the calls of the endpoint, from 1.
    pub(super) number: u64,
    pub(super) began: Instant,
    pub(super) is_trial: bool,
    pub(super) evidence: Evidence,
}

/// The faults that a call can show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Evidence {
    /// The client is bound to the endpoint, so its errors may be its own.
    None,
    /// The call is a connection. Its first answer may depend on the client's first message.
    Errors,
    ErrorsAndSlowness,
}

/// The trace of an outcome in the endpoint's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mark {
    Good,
    Bad(Fault),
}

#[derive(Debug, Clone, Default)]
pub(super) struct Standing {
    /// Number of calls that have begun.
    calls: u64,
    record: Record,
    warm_up: WarmUp,
    /// `None` in the state Good.
    suspicion: Option<Suspicion>,
    ejection: Option<Pause>,
    /// Number of times that the endpoint was ejected.
    ejections: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Record {
    errors: Rate,
    /// Calls that failed or were declined.
    unserved: Rate,
    /// Answers that were late.
    late: Rate,
    /// Since when every call has been declined.
    declining_since: Option<Instant>,
    /// The highest [`Call::number`] that has left a mark, or is stale.
    newest_call: u64,
    updated: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Suspicion {
    fault: Fault,
    phase: Phase,
    pause: Pause,
    /// The calls up to this number began before the endpoint was avoided. They may all have failed
    /// for one reason, and say nothing about the present.
    stale_calls: u64,
    /// The start of the oldest trial that has begun well.
    open_trial: Option<Instant>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Avoided,
    Recovering,
}

/// The time until an endpoint's next trial.
#[derive(Debug, Clone, Copy)]
struct Pause {
    until: Instant,
    length: Duration,
}

impl Outcome {
    /// The outcome of a request whose response has this HTTP status.
    pub(in crate::builtin) fn of_status(status: u16) -> Self {
        match status {
            ..400 => Self::Answered,
            400..500 => Self::Declined,
            _ => Self::Failed,
        }
    }
}

impl Standing {
    /// Counts a call that goes to the endpoint.
    pub(super) fn begin_call(&mut self, evidence: Evidence, now: Instant) -> Call {
        self.calls += 1;
        let mut is_trial = false;
        let avoided = (self.suspicion.as_mut()).filter(|one| one.phase == Phase::Avoided);
        let pauses = [self.ejection.as_mut(), avoided.map(|one| &mut one.pause)];
        for pause in pauses.into_iter().flatten() {
            if pause.until <= now {
                // Other calls keep away until the result of this trial is known.
                *pause = Pause::new(pause.length, now);
                is_trial = true;
            }
        }
        Call {
            number: self.calls,
            began: now,
            is_trial,
            evidence,
        }
    }

    /// Applies an outcome that came after `latency`, at this `pace`. Returns the mark that it has
    /// left in the record, by which the caller compares the endpoint with its peers.
    pub(super) fn observe(
        &mut self,
        call: Call,
        outcome: Outcome,
        latency: Duration,
        pace: Pace,
        now: Instant,
    ) -> Option<Mark> {
        let is_late = pace == Pace::Late && call.evidence == Evidence::ErrorsAndSlowness;
        let mark = match outcome {
            Outcome::Unreachable => {
                self.eject(call.is_trial, now);
                return None;
            }
            Outcome::Reached => {
                self.ejection = None;
                return None;
            }
            Outcome::Answered => {
                (self.ejection, self.record.declining_since) = (None, None);
                let is_cold = self.warm_up.explains(latency);
                match is_late && !is_cold {
                    true => Mark::Bad(Fault::Slowness),
                    false => Mark::Good,
                }
            }
            Outcome::Declined => {
                self.ejection = None;
                match now - *self.record.declining_since.get_or_insert(now) >= DECLINING_TIME {
                    true => Mark::Bad(Fault::Declines),
                    false => Mark::Good,
                }
            }
            // Some services only read.
            Outcome::HungUp if pace == Pace::Unknown => return None,
            // The client was impatient.
            Outcome::Abandoned if pace <= Pace::Prompt => return None,
            Outcome::Stalled(_) if pace != Pace::Late => return None,
            Outcome::Failed | Outcome::HungUp | Outcome::Abandoned | Outcome::Stalled(_) => {
                Mark::Bad(Fault::Errors)
            }
        };
        if call.evidence == Evidence::None || self.is_stale(call) {
            return None;
        }
        if mark == Mark::Bad(Fault::Errors) && pace == Pace::Quick {
            self.record.presume_good_before(call);
        }
        let record = &mut self.record;
        record.errors.add(mark == Mark::Bad(Fault::Errors));
        record.unserved.add(outcome != Outcome::Answered);
        if outcome == Outcome::Answered {
            // Also if it is cold. Otherwise it would seem faster than its peers.
            record.late.add(is_late);
        }
        record.newest_call = record.newest_call.max(call.number);
        record.updated = Some(now);
        Some(mark)
    }

    fn is_stale(&self, call: Call) -> bool {
        (self.suspicion.as_ref()).is_some_and(|suspicion| call.number <= suspicion.stale_calls)
    }

    /// Avoids the endpoint, because `call` has shown a `fault` in which it is clearly worse than
    /// its `peers`.
    pub(super) fn suspect(&mut self, call: Call, fault: Fault, peers: Peers, now: Instant) {
        let mut pause = Pause::new(PAUSE_MIN, now);
        if let Some(old) = &mut self.suspicion {
            old.fault = fault;
            if !call.is_trial && old.phase == Phase::Avoided {
                return;
            }
            // One that was fast when idle only has to work off a queue.
            if fault != Fault::Slowness || call.is_trial {
                pause = old.pause.doubled(AVOIDANCE_PAUSE_MAX, now);
            }
            // If the peers fail calls too, a failed trial proves less, and more are needed.
            pause.until = now + pause.length.mul_f64((1.0 - peers.lowest_errors).powi(4));
        } else if peers.has_reserve {
            // Calls to the reserve cost more, and it has had none of the same bad requests. So they
            // move there only if the next call shows that this was more than a burst.
            (pause.until, pause.length) = (now, PAUSE_MIN / 2);
        }
        self.suspicion = Some(Suspicion {
            fault,
            phase: Phase::Avoided,
            pause,
            stale_calls: self.calls,
            open_trial: None,
        });
        self.record.newest_call = self.calls;
    }

    /// Passes a trial that has finished, unless it has failed before.
    pub(super) fn end_call(&mut self, call: Call) {
        if call.is_trial && !self.is_stale(call) {
            self.pass_trial_if(|_| true);
        }
    }

    fn pass_trial_if(&mut self, is_over: impl FnOnce(Instant) -> bool) {
        if let Some(suspicion) = &mut self.suspicion
            && (suspicion.open_trial.take_if(|began| is_over(*began))).is_some()
            && suspicion.phase == Phase::Avoided
        {
            suspicion.phase = Phase::Recovering;
            // Otherwise the first error of a kind that all endpoints have is a relapse.
            self.record.errors.halve();
        }
    }

    /// Eases the suspicion if the `gap` to the peers has narrowed, as when they begin to fail too.
    /// `own_call` is the endpoint's latest, if that has led to the comparison.
    pub(super) fn reconsider(&mut self, gap: Gap, own_call: Option<Call>) {
        if let Some(suspicion) = &mut self.suspicion {
            if let Some(trial) = own_call.filter(|call| call.is_trial) {
                suspicion.open_trial.get_or_insert(trial.began);
            }
            match gap {
                Gap::None => self.suspicion = None,
                Gap::Slight => suspicion.phase = Phase::Recovering,
                Gap::Marked | Gap::Clear => {}
            }
        }
    }

    /// Ejects the endpoint. If the failed call was its `trial`, the pause doubles.
    pub(super) fn eject(&mut self, is_trial: bool, now: Instant) {
        self.ejection = Some(match self.ejection {
            None => Pause::new(PAUSE_MIN, now),
            Some(pause) if is_trial => pause.doubled(EJECTION_PAUSE_MAX, now),
            // The call began before the ejection, or came here because no other endpoint was left.
            Some(_) => return,
        });
        self.ejections += 1;
    }

    /// Passes a long trial. Drops the record and the suspicion if there has been no call for long.
    pub(super) fn tick(&mut self, now: Instant) {
        self.pass_trial_if(|began| now >= began + LONG_CALL);
        if (self.record.updated).is_some_and(|updated| now >= updated + EVIDENCE_LIFETIME) {
            (self.record, self.suspicion) = (Record::default(), None);
        }
    }

    pub(super) fn calls(&self) -> u64 {
        self.calls
    }

    pub(super) fn record(&self) -> &Record {
        &self.record
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.suspicion.is_some()
    }

    /// Whether the last attempt to reach the endpoint failed.
    pub(super) fn is_unreachable(&self) -> bool {
        self.ejection.is_some()
    }

    /// Whether trials have failed to reach the endpoint for so long that its pause is the longest,
    /// and the last one was recent.
    pub(super) fn stays_unreachable(&self, now: Instant) -> bool {
        self.ejection.is_some_and(|pause| {
            pause.length == EJECTION_PAUSE_MAX && now < pause.until + EVIDENCE_LIFETIME
        })
    }

    pub(super) fn ejections(&self) -> u64 {
        self.ejections
    }

    /// The end of the ejection's pause, unless a trial is due.
    pub(super) fn ejected_until(&self, now: Instant) -> Option<Instant> {
        Some(self.ejection?.until).filter(|until| *until > now)
    }

    /// The fault for which calls should keep away now, unless a trial is due.
    pub(super) fn avoided_for(&self, now: Instant) -> Option<Fault> {
        let suspicion = self.suspicion.as_ref()?;
        let is_paused = suspicion.phase == Phase::Avoided && now < suspicion.pause.until;
        is_paused.then_some(suspicion.fault)
    }

    /// The suspected fault.
    pub(super) fn fault(&self) -> Option<Fault> {
        self.suspicion.as_ref().map(|suspicion| suspicion.fault)
    }

    /// The fault, once a relapse has shown that it is neither chance nor a passing event.
    pub(super) fn confirmed_fault(&self) -> Option<Fault> {
        let suspicion = self.suspicion?;
        (suspicion.pause.length > PAUSE_MIN).then_some(suspicion.fault)
    }
}

/// The peers of an endpoint.
#[derive(Debug, Clone, Copy)]
pub(super) struct Peers {
    /// The lowest error rate to expect from one of them.
    pub(super) lowest_errors: f64,
    /// Whether any of them is a reserve endpoint.
    pub(super) has_reserve: bool,
}

impl Record {
    /// Counts the calls that a quick error has overtaken as good. When an endpoint begins to get
    /// calls, its quick errors all come before its first answer, however few they are.
    fn presume_good_before(&mut self, error: Call) {
        let overtaken = error.number.saturating_sub(self.newest_call + 1);
        for _ in 0..overtaken.min(RECENT_CALLS.into()) {
            self.errors.add(false);
        }
    }

    pub(super) fn rate(&self, fault: Fault) -> Rate {
        match fault {
            Fault::Errors => self.errors,
            Fault::Declines => self.unserved,
            Fault::Slowness => self.late,
        }
    }

    pub(super) fn unserved(&self) -> Rate {
        self.unserved
    }

    pub(super) fn declining_since(&self) -> Option<Instant> {
        self.declining_since
    }
}

impl Pause {
    fn new(length: Duration, now: Instant) -> Self {
        let until = now + length;
        Self { until, length }
    }

    fn doubled(self, max: Duration, now: Instant) -> Self {
        Self::new(max.min(self.length * 2), now)
    }
}
