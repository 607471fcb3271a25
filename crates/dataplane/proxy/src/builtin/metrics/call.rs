//! Metrics of one call (a request or a connection) from start to end. Whatever happens, it counts
//! once, and as at most one error.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::call_meter::Meter;

/// Time without a response after which the metrics report a request as still waiting.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);
/// A client that half-closes its connection within this time after its request has merely finished
/// sending, as netcat does. A later half-close means that it has given up.
pub(in crate::builtin) const HALF_CLOSE_WITHIN: Duration = Duration::from_millis(50);

/// A request or a connection. One that is dropped without a response has failed: its client has
/// given up.
#[derive(Debug)]
pub(in crate::builtin) struct Call<'a> {
    source: &'a Meter,
    /// The instance that was tried last.
    instance: Option<Arc<Meter>>,
    started: Instant,
    stage: Stage,
    pub(in crate::builtin) deadline: ClientDeadline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    /// Still waiting, and reported as overdue in its meters.
    Overdue,
    /// The response has begun, and may still break.
    Answered,
    Over,
}

/// Time at which a client gives up, as far as its request shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum ClientDeadline {
    Unknown,
    /// A gRPC call with a deadline. If it is cancelled from this time on, its status is
    /// `DEADLINE_EXCEEDED`.
    At(Instant),
    /// A gRPC call without a deadline. It may be a subscription, whose response can begin at any
    /// time.
    Never,
}

impl<'a> Call<'a> {
    /// Counts a request.
    pub(in crate::builtin) fn request(source: &'a Meter, started: Instant) -> Self {
        source.count_call();
        Self {
            source,
            instance: None,
            started,
            stage: Stage::Waiting,
            deadline: ClientDeadline::Unknown,
        }
    }

    /// Counts a connection, which has no response time.
    pub(in crate::builtin) fn connection(source: &'a Meter, instance: Option<Arc<Meter>>) -> Self {
        let mut call = Self::request(source, Instant::now());
        if let Some(instance) = &instance {
            instance.count_call();
        }
        call.instance = instance;
        call.stage = Stage::Answered;
        call
    }

    /// Records that the request goes to this instance next.
    pub(in crate::builtin) fn send_to(&mut self, instance: Option<Arc<Meter>>) {
        self.end_overdue();
        if self.stage == Stage::Waiting {
            self.instance = instance;
        }
    }

    /// Returns the time at which to call [`Self::set_overdue`], if that is still to be done.
    pub(in crate::builtin) fn overdue_at(&self) -> Option<Instant> {
        let is_expected = self.stage == Stage::Waiting && self.deadline != ClientDeadline::Never;
        is_expected.then(|| self.started + OVERDUE_AFTER)
    }

    pub(in crate::builtin) fn set_overdue(&mut self) {
        self.stage = Stage::Overdue;
        for meter in self.meters() {
            meter.add_overdue(self.started);
        }
    }

    /// Records the head of a response, an endpoint's or the proxy's own.
    pub(in crate::builtin) fn record_response(&mut self, status: u16, now: Instant) {
        self.end_wait(now);
        if status >= 500 {
            self.fail();
        }
    }

    pub(in crate::builtin) fn fail(&mut self) {
        self.end_wait(Instant::now());
        // A finished call has already been counted as an error or a success.
        if self.stage == Stage::Answered {
            for meter in self.meters() {
                meter.count_error();
            }
        }
        self.stage = Stage::Over;
    }

    /// Ends the call. It counts as a success unless an error was already recorded.
    pub(in crate::builtin) fn finish(&mut self) {
        self.end_overdue();
        self.stage = Stage::Over;
    }

    /// Records the response time, if the client was still waiting.
    pub(in crate::builtin) fn end_wait(&mut self, now: Instant) {
        self.end_overdue();
        if self.stage != Stage::Waiting {
            return;
        }
        self.stage = Stage::Answered;
        // Counted only now, so that a retried request counts for its last instance alone.
        if let Some(instance) = &self.instance {
            instance.count_call();
        }
        let time = now.saturating_duration_since(self.started);
        for meter in self.meters() {
            meter.record_time(time);
        }
    }

    fn end_overdue(&mut self) {
        if self.stage == Stage::Overdue {
            self.stage = Stage::Waiting;
            for meter in self.meters() {
                meter.remove_overdue(self.started);
            }
        }
    }

    /// Meters of the source and, once there is one, of the instance.
    fn meters(&self) -> impl Iterator<Item = &Meter> {
        std::iter::once(self.source).chain(self.instance.as_deref())
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        match (self.stage, self.deadline) {
            (Stage::Waiting | Stage::Overdue, _) => self.fail(),
            (Stage::Answered, ClientDeadline::At(deadline)) if deadline <= Instant::now() => {
                self.fail();
            }
            _ => {}
        }
    }
}
