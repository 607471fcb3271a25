//! Reports what happens to a relayed connection: to the call statistics, and to the standing of its
//! endpoint.

use std::{
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use crate::{
    builtin::{
        balance::{Outcome, SelectedEndpoint},
        metrics::{call::CallTracker, call_meter::CallMeter},
        proxy_state::ProxyState,
        served_port::ServedPort,
    },
    lock,
};

/// An endpoint that closes an unused connection after this time has not hung up on its client. It
/// has an idle timeout.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// One connection that is relayed as bytes. Both of its directions use this, from one task.
#[derive(Debug)]
pub(in crate::builtin) struct RelayedCall<'a> {
    pub(super) selected: &'a SelectedEndpoint,
    pub(super) port: &'a ServedPort,
    tracker: Mutex<CallTracker<'a>>,
    has_request: AtomicBool,
    has_answer: AtomicBool,
}

impl<'a> RelayedCall<'a> {
    /// Counts a connection that the `selected` endpoint has accepted.
    pub(in crate::builtin) fn start(
        selected: &'a SelectedEndpoint,
        port: &'a ServedPort,
        meter: &'a CallMeter,
        shared: &ProxyState,
    ) -> Self {
        let instance = shared.meters.instance_meter(selected.upstream());
        Self {
            selected,
            port,
            tracker: Mutex::new(CallTracker::start_connection(meter, instance)),
            has_request: AtomicBool::new(false),
            has_answer: AtomicBool::new(false),
        }
    }

    /// Records that the client has sent data.
    pub(super) fn record_request(&self) {
        self.has_request.store(true, Relaxed);
        self.selected.set_idle(false);
    }

    /// Records that the endpoint has sent data.
    pub(in crate::builtin) fn record_answer(&self) {
        self.selected.set_idle(true);
        if !self.has_answer.load(Relaxed) {
            self.has_answer.store(true, Relaxed);
            self.record(Outcome::Answered);
        }
    }

    /// Records that the endpoint has closed the connection before the client.
    pub(super) fn record_close_by_endpoint(&self) {
        let is_unused = || {
            !self.has_request.load(Relaxed) && self.selected.began().elapsed() >= IDLE_TIMEOUT_MIN
        };
        if self.has_answer.load(Relaxed) || is_unused() {
            return;
        }
        self.record(Outcome::HungUp);
        // Some messages get no answer from any instance, such as PostgreSQL's request to cancel.
        if self.port.pool.is_failing(self.selected) {
            lock(&self.tracker).fail();
        }
    }

    /// Records that the endpoint has closed the connection after the client, which had waited. Many
    /// servers do that when they hang. A probe sends nothing, and expects nothing.
    pub(super) fn record_close_after_client(&self) {
        if self.has_request.load(Relaxed) {
            self.record_close_by_endpoint();
        }
    }

    /// Counts the call as failed, once.
    pub(super) fn fail(&self, outcome: Outcome) {
        let mut tracker = lock(&self.tracker);
        if !tracker.is_finished() {
            tracker.fail();
            self.record(outcome);
        }
    }

    fn record(&self, outcome: Outcome) {
        (self.port.pool).record(self.selected, outcome, Instant::now());
    }
}
