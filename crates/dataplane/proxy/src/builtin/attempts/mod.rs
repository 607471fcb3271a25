//! Plans the attempts of one call: an HTTP request, a TCP connection or a UDP session. No I/O,
//! except for the [waits](wait) in [`Attempts::select`].
//!
//! | the attempt | what follows |
//! |---|---|
//! | sent nothing | the next endpoint; each is tried once |
//! | lost its connection | one more attempt if the call is repeatable, since it may have crashed the instance |
//! | lost its host | the next endpoint if the call is repeatable, since several hosts can lose power together |
//!
//! A call with no other endpoint waits for an unresponsive host, and then for a new instance.

pub(super) mod wait;

use std::time::{Duration, Instant};

use routes::Destination;

use self::wait::{HOST_WAIT_MAX, Wait};
use super::{
    balance::{CallKind, EndpointPool, SelectedEndpoint, affinity::Affinity},
    served_port::ServedPort,
};

/// The way in which an attempt has failed without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    /// Nothing was sent.
    Unsent,
    /// Nothing was sent, because the endpoint's host does not respond.
    HostUnreachable,
    /// Nothing was sent. The call has waited until the proxy had capacity for another connection,
    /// so the endpoint is selected again.
    Delayed,
    /// The connection broke after part of the call may have been sent.
    Lost,
    /// The call may have been sent, but the endpoint's host has stopped acknowledging data.
    HostLost,
}

/// The next step of a call.
#[derive(Debug)]
pub(super) enum Step {
    Try(SelectedEndpoint),
    Wait(Wait),
    Fail,
}

/// The attempts of one call so far.
#[derive(Debug)]
pub(super) struct Attempts {
    pub(super) kind: CallKind,
    /// The client's sticky session.
    pub(super) affinity: Option<Affinity>,
    /// Whether the call is safe to send again after an endpoint may have received it.
    pub(super) is_repeatable: bool,
    /// The start of the time limit for retries. Waits do not count against it.
    since: Instant,
    /// The next step, if it is decided already.
    planned: Option<Step>,
    /// The endpoints that could not be reached since the last wait.
    unreached: Vec<Destination>,
    was_sent: bool,
    failures: u32,
    was_delayed: bool,
    /// The endpoint whose connection broke, once the call has used its one repeat.
    broken: Option<Destination>,
    host_wait_start: Option<Instant>,
    has_waited_for_instance: bool,
}

impl Attempts {
    pub(super) fn new(kind: CallKind, is_repeatable: bool, now: Instant) -> Self {
        Self {
            kind,
            affinity: None,
            is_repeatable,
            since: now,
            planned: None,
            unreached: Vec::new(),
            was_sent: false,
            failures: 0,
            was_delayed: false,
            broken: None,
            host_wait_start: None,
            has_waited_for_instance: false,
        }
    }

    /// Sends the next attempt to `selected`.
    pub(super) fn continue_with(&mut self, selected: SelectedEndpoint) {
        self.planned = Some(Step::Try(selected));
    }

    /// When the call began, or last ended a wait.
    pub(super) fn since(&self) -> Instant {
        self.since
    }

    /// Number of attempts that have failed.
    pub(super) fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether the next attempt follows a failed one. After a delay, the same attempt continues.
    pub(super) fn is_retry(&self) -> bool {
        self.failures > 0 && !self.was_delayed
    }

    /// Whether an endpoint may have received the call.
    pub(super) fn was_sent(&self) -> bool {
        self.was_sent
    }

    /// Number of endpoints that could not be reached since the last wait.
    pub(super) fn unreached(&self) -> usize {
        self.unreached.len()
    }

    /// Whether the next step is to wait for the host of the last attempt.
    pub(super) fn awaits_host(&self) -> bool {
        matches!(self.planned, Some(Step::Wait(Wait::Host)))
    }

    /// Returns the endpoint for the next attempt, after any wait; `None` if the call has failed.
    pub(super) async fn select(
        &mut self,
        port: &ServedPort,
        time_limit: Duration,
        mut now: Instant,
    ) -> Option<SelectedEndpoint> {
        loop {
            match self.next(&port.pool, time_limit, now) {
                Step::Try(selected)
                    if selected.has_alternative() && selected.upstream().path.take_suspicion() =>
                {
                    port.pool.eject(&selected, now);
                    continue;
                }
                Step::Try(selected) => return Some(selected),
                Step::Wait(wait) => Box::pin(wait.finish(&port.availability_tx)).await?,
                Step::Fail => return None,
            }
            now = Instant::now();
            self.resume(now);
        }
    }

    /// Gives all endpoints another attempt, after a wait.
    fn resume(&mut self, now: Instant) {
        self.unreached.clear();
        self.since = now;
    }

    /// Decides the next step. Retries end after `time_limit`.
    #[inline]
    pub(super) fn next(&mut self, pool: &EndpointPool, time_limit: Duration, now: Instant) -> Step {
        if let Some(step) = self.planned.take() {
            return step;
        }
        let is_late = now != self.since && now >= self.since + time_limit;
        if !is_late && let Some(selected) = self.pick(pool, now) {
            return Step::Try(selected);
        }
        if std::mem::replace(&mut self.has_waited_for_instance, true) {
            return Step::Fail;
        }
        self.host_wait_start = None;
        Step::Wait(Wait::Instance)
    }

    /// After a broken connection the endpoint may be fine. So it keeps its sticky sessions, and
    /// gets any other call if no other endpoint is left.
    fn pick(&self, pool: &EndpointPool, now: Instant) -> Option<SelectedEndpoint> {
        let pick = |excluded: &[Destination]| pool.pick(self.kind, excluded, now);
        (pool.pick_sticky(self.affinity, &self.unreached, now))
            .or_else(|| pick(&[&[self.broken?], &self.unreached[..]].concat()))
            .or_else(|| pick(&self.unreached))
    }

    /// Records that the attempt at `selected` has failed.
    pub(super) fn record(&mut self, selected: &SelectedEndpoint, failure: Failure, now: Instant) {
        let destination = selected.destination();
        let was_sent = matches!(failure, Failure::Lost | Failure::HostLost);
        self.was_sent |= was_sent;
        self.was_delayed = failure == Failure::Delayed;
        self.failures += u32::from(!self.was_delayed);
        match failure {
            Failure::Delayed => self.since = now,
            _ if was_sent && !self.is_repeatable => self.planned = Some(Step::Fail),
            Failure::Lost if self.broken.is_some() => self.planned = Some(Step::Fail),
            Failure::Lost => self.broken = Some(destination),
            Failure::HostUnreachable | Failure::HostLost if self.may_wait_for(selected, now) => {
                self.planned = Some(Step::Wait(Wait::Host));
            }
            Failure::Unsent | Failure::HostUnreachable => self.unreached.push(destination),
            // However long the call had been waiting for its response, it is not to blame.
            Failure::HostLost => {
                self.unreached.push(destination);
                self.since = now;
            }
        }
    }

    /// Returns whether the call waits for the unresponsive host of `selected`.
    fn may_wait_for(&mut self, selected: &SelectedEndpoint, now: Instant) -> bool {
        // No network outage can cut off a container on this host.
        if selected.has_alternative() || selected.destination().address_ownership.is_some() {
            return false;
        }
        // During a long outage, new clients fail at once instead of each waiting in turn.
        let outage_start = selected.upstream().path.extend_outage(now);
        now < outage_start.min(*self.host_wait_start.get_or_insert(now)) + HOST_WAIT_MAX
    }
}

#[cfg(test)]
mod tests;
