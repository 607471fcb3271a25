//! Reads call counts from another process: the proxy's worker, or a companion. It sends them only on
//! request, so they are current when they arrive.
//!
//! This is the only request that the process must reply to, so it also detects a hang.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::future::BoxFuture;
use problem::{Problem, ProblemReporter};
use proxy::{
    calls::{CallCounterReadContext, CallCountsSample, Histogram},
    plane::PlaneCounters,
};
use sys::lock;
use tokio::{sync::mpsc, time::timeout};

const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of late replies to queue. A reply that arrives after its timeout is added to the
/// next reading.
const QUEUED_LATE_REPLIES_MAX: usize = 8;

/// Reads the call counters of a process over its control connection.
#[derive(Debug)]
pub(crate) struct RemoteCallCounters {
    /// Asks the process for its call counts. The value says whether any container uses the host's
    /// network: see [`CallCounterReadContext::has_host_network`].
    requests_tx: mpsc::Sender<bool>,
    replies_rx: tokio::sync::Mutex<mpsc::Receiver<CallCountsSample>>,
    process: &'static str,
    hang_problem: Problem,
    hang: Arc<Mutex<ProblemReporter>>,
}

/// Delivers the process's replies to [`RemoteCallCounters`].
#[derive(Debug)]
pub(crate) struct CallSampleSender {
    replies_tx: mpsc::Sender<CallCountsSample>,
    hang: Arc<Mutex<ProblemReporter>>,
}

impl CallSampleSender {
    pub(crate) fn send_call_counts_sample(&self, sample: CallCountsSample) {
        lock(&self.hang).replace_problems([]);
        let _ = self.replies_tx.try_send(sample);
    }
}

impl RemoteCallCounters {
    /// Returns the counters, and the channel ends with which the control connection receives
    /// requests and delivers replies. `hang_problem` is reported while `process` does not reply.
    pub(crate) fn new(
        process: &'static str,
        hang_problem: Problem,
    ) -> (Self, mpsc::Receiver<bool>, CallSampleSender) {
        let (requests_tx, requests_rx) = mpsc::channel(1);
        let (replies_tx, replies_rx) = mpsc::channel(QUEUED_LATE_REPLIES_MAX);
        let counters = Self {
            requests_tx,
            replies_rx: replies_rx.into(),
            process,
            hang_problem,
            hang: Arc::default(),
        };
        let hang = counters.hang.clone();
        (counters, requests_rx, CallSampleSender { replies_tx, hang })
    }
}

impl PlaneCounters for RemoteCallCounters {
    fn take_call_counts<'a>(
        &'a self,
        reading: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        Box::pin(async move {
            let mut replies_rx = self.replies_rx.lock().await;
            let mut late = CallCountsSample::default();
            while let Ok(reply) = replies_rx.try_recv() {
                late.add(reply);
            }
            let mut sample = without_gauges(late);
            // If the channel is full, an earlier request is still pending, and its reply will do.
            let _ = self.requests_tx.try_send(reading.has_host_network);
            let reply = timeout(REPLY_TIMEOUT, replies_rx.recv()).await;
            let hang = reply.is_err().then(|| {
                self.hang_problem
                    .clone()
                    .with_cause(format!("it has not answered within {REPLY_TIMEOUT:?}"))
            });
            lock(&self.hang).replace_problems(hang);
            match reply {
                Ok(Some(reply)) => sample.add(reply),
                _ if sample.calls.is_empty() => {
                    return Err(format!("{} does not respond", self.process));
                }
                _ => {}
            }
            Ok(sample)
        })
    }
}

/// Clears the counts of open and waiting calls in a reply that arrived late. They describe only the
/// moment at which the process sent the reply.
fn without_gauges(mut sample: CallCountsSample) -> CallCountsSample {
    for calls in &mut sample.calls {
        (calls.open, calls.waiting) = (0, Histogram::default());
    }
    for calls in &mut sample.instances {
        calls.waiting = Histogram::default();
    }
    sample
}

#[cfg(test)]
mod tests {
    use proxy::calls::CallCountsFromClient;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_reply_adds_its_calls_but_not_its_open_connections() {
        let (counters, mut requests_rx, samples_tx) =
            RemoteCallCounters::new("it", Problem::default());
        let reading = CallCounterReadContext {
            routes: &routes::Routes::default(),
            has_host_network: true,
        };
        let calls = |total, open| CallCountsFromClient {
            total,
            open,
            ..CallCountsFromClient::default()
        };
        counters.take_call_counts(reading).await.unwrap_err();
        let mut reply = async |calls| {
            assert_eq!(requests_rx.recv().await, Some(true));
            let sample = CallCountsSample {
                calls: vec![calls],
                ..CallCountsSample::default()
            };
            samples_tx.send_call_counts_sample(sample);
        };
        reply(calls(5, 2)).await;
        let (taken, ()) = tokio::join!(counters.take_call_counts(reading), reply(calls(1, 2)));
        assert_eq!(taken.unwrap().calls, [calls(5, 0), calls(1, 2)]);
    }
}
