//! Metrics of one call (a request or a connection) from start to end. Each call is counted exactly
//! once, and as at most one error.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::call_meter::CallMeter;

/// Time without a response after which the metrics report a request as still waiting.
const OVERDUE_THRESHOLD: Duration = Duration::from_secs(1);
/// A client that half-closes its connection within this time after its request has merely finished
/// sending, as netcat does. A later half-close means that it has given up.
pub(in crate::builtin) const HARMLESS_HALF_CLOSE_WINDOW: Duration = Duration::from_millis(50);

/// Records the metrics of one request or connection. If it is dropped before a response, the call
/// counts as failed, since its client has given up.
#[derive(Debug)]
pub(in crate::builtin) struct CallTracker<'a> {
    source: &'a CallMeter,
    /// Meter of the instance that was tried last.
    instance: Option<Arc<CallMeter>>,
    started: Instant,
    stage: CallResponseStage,
    pub(in crate::builtin) deadline: ClientDeadline,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallResponseStage {
    Waiting,
    /// The client has waited too long for a response. The traffic statistics already count the call
    /// as overdue.
    Overdue,
    /// The response has begun, but the call may still fail.
    Answered,
    Finished,
}

/// Time at which a client will stop waiting for the response, if its request states one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum ClientDeadline {
    Unknown,
    /// The request is a gRPC call with this deadline. If the client cancels the call at or after
    /// this time, the call's status is `DEADLINE_EXCEEDED`.
    At(Instant),
    /// The request is a gRPC call without a deadline. It may be a subscription, whose response can
    /// begin at any time.
    Never,
}

impl ClientDeadline {
    pub(in crate::builtin) fn has_passed(self) -> bool {
        matches!(self, Self::At(deadline) if deadline <= Instant::now())
    }
}

impl<'a> CallTracker<'a> {
    /// Starts tracking a request, and counts it as a call.
    pub(in crate::builtin) fn start_request(source: &'a CallMeter, started: Instant) -> Self {
        source.count_call();
        Self {
            source,
            instance: None,
            started,
            stage: CallResponseStage::Waiting,
            deadline: ClientDeadline::Unknown,
        }
    }

    /// Starts tracking a connection, and counts it as a call. No response time is recorded for it.
    pub(in crate::builtin) fn start_connection(
        source: &'a CallMeter,
        instance: Option<Arc<CallMeter>>,
    ) -> Self {
        let mut call = Self::start_request(source, Instant::now());
        if let Some(instance) = &instance {
            instance.count_call();
        }
        call.instance = instance;
        call.stage = CallResponseStage::Answered;
        call
    }

    /// Records that the request goes to this instance next.
    pub(in crate::builtin) fn set_target_instance(&mut self, instance: Option<Arc<CallMeter>>) {
        self.clear_overdue();
        if self.stage == CallResponseStage::Waiting {
            self.instance = instance;
        }
    }

    /// Returns the time at which to call [`Self::mark_response_overdue`]; `None` if that call is
    /// not needed.
    pub(in crate::builtin) fn response_overdue_at(&self) -> Option<Instant> {
        let is_expected =
            self.stage == CallResponseStage::Waiting && self.deadline != ClientDeadline::Never;
        is_expected.then(|| self.started + OVERDUE_THRESHOLD)
    }

    pub(in crate::builtin) fn mark_response_overdue(&mut self) {
        self.stage = CallResponseStage::Overdue;
        for meter in self.meters() {
            meter.add_overdue_request(self.started);
        }
    }

    /// Records that the head of a response is ready. The response may come from an endpoint or from
    /// the proxy itself.
    pub(in crate::builtin) fn record_response(&mut self, status: u16, now: Instant) {
        self.record_response_time(now);
        if status >= 500 {
            self.fail();
        }
    }

    pub(in crate::builtin) fn fail(&mut self) {
        self.record_response_time(Instant::now());
        // Count the error only if the call has not finished yet. A finished call has already been
        // counted as an error or a success.
        if self.stage == CallResponseStage::Answered {
            for meter in self.meters() {
                meter.count_failed_call();
            }
        }
        self.stage = CallResponseStage::Finished;
    }

    /// Returns whether the call has been counted as an error or a success.
    pub(in crate::builtin) fn is_finished(&self) -> bool {
        self.stage == CallResponseStage::Finished
    }

    /// Ends the call. It counts as a success unless an error was already recorded.
    pub(in crate::builtin) fn finish(&mut self) {
        self.clear_overdue();
        self.stage = CallResponseStage::Finished;
    }

    /// Records the response time, if the client was still waiting.
    pub(in crate::builtin) fn record_response_time(&mut self, now: Instant) {
        self.clear_overdue();
        if self.stage != CallResponseStage::Waiting {
            return;
        }
        self.stage = CallResponseStage::Answered;
        // Count the call for the instance only now, so that a retried request is attributed only to
        // the last instance tried.
        if let Some(instance) = &self.instance {
            instance.count_call();
        }
        let time = now.saturating_duration_since(self.started);
        for meter in self.meters() {
            meter.record_latency(time);
        }
    }

    fn clear_overdue(&mut self) {
        if self.stage == CallResponseStage::Overdue {
            self.stage = CallResponseStage::Waiting;
            for meter in self.meters() {
                meter.remove_overdue_request(self.started);
            }
        }
    }

    /// Returns the counters that this call updates: those of its client, and those of its instance
    /// once one has been selected.
    fn meters(&self) -> impl Iterator<Item = &CallMeter> {
        std::iter::once(self.source).chain(self.instance.as_deref())
    }
}

impl Drop for CallTracker<'_> {
    fn drop(&mut self) {
        match self.stage {
            CallResponseStage::Waiting | CallResponseStage::Overdue => self.fail(),
            CallResponseStage::Answered if self.deadline.has_passed() => self.fail(),
            _ => {}
        }
    }
}
