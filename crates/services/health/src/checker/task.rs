//! The task that checks one instance: immediately, then on a schedule. It exits once no result can
//! change.

use std::time::Duration;

use sys::backoff::Backoff;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use crate::{
    check::{Check, HttpProtocolDetection},
    named_ports::{PortTestResult, StandInTargetPortProber},
    policy::CheckPolicy,
    probe::{Probe, ProbeFailure, ProbeSuccess},
    schedule::HealthCheckSchedule,
    trial::HttpDetectionVerdict,
};

/// Initial and maximum delay between tests of the ports that stand-ins forward to, while some of
/// them are not open yet.
const PORT_TEST_BACKOFF_MIN: Duration = Duration::from_millis(100);
const PORT_TEST_BACKOFF_MAX: Duration = Duration::from_secs(3);

/// A message from an instance's check task to the health checker.
pub(super) enum CheckTaskMessage {
    Checked(Box<CheckOutcome>),
    /// The result of testing the ports that stand-ins forward to.
    PortsTested {
        id: String,
        generation: u64,
        result: PortTestResult,
    },
}

/// Outcome of one run of a check.
pub(super) struct CheckOutcome {
    pub(super) id: String,
    pub(super) generation: u64,
    pub(super) result: Result<ProbeSuccess, ProbeFailure>,
    pub(super) took: Duration,
    /// Whether this run switched the default HTTP check to its TCP fallback.
    pub(super) has_fallen_back: bool,
}

pub(super) struct CheckTask<P> {
    pub(super) id: String,
    pub(super) generation: u64,
    pub(super) probe: P,
    pub(super) ports: StandInTargetPortProber,
    pub(super) reports_tx: mpsc::Sender<CheckTaskMessage>,
}

impl<P: Probe> CheckTask<P> {
    pub(super) async fn run(
        mut self,
        mut check: Check,
        mut trial: Option<HttpProtocolDetection>,
        policy: CheckPolicy,
    ) {
        let mut schedule = HealthCheckSchedule::new(policy.interval, &self.id);
        let mut pauses = Backoff::new(PORT_TEST_BACKOFF_MIN, PORT_TEST_BACKOFF_MAX);
        // If Docker's own health check has no result yet, there is nothing to report. Discovery
        // sends the instance again once it has one.
        let has_result = !matches!(&check, Check::Docker { health } if health.healthy.is_none());
        let mut check_at = has_result.then(Instant::now);
        loop {
            let started = Instant::now();
            let mut outcome = None;
            if check_at.is_some_and(|at| at <= started) {
                // Box the future, so that its memory is freed between checks. There may be a
                // thousand of these tasks.
                let checked =
                    Box::pin(self.run_check_once(&mut check, &mut trial, policy.timeout)).await;
                let due = schedule.next_check_at(started, Instant::now(), checked.result.is_ok());
                check_at = (!check.has_constant_result()).then_some(due);
                outcome = Some(CheckTaskMessage::Checked(Box::new(checked)));
            }
            // Test the ports that stand-ins forward to after the check, but report them before the
            // check's outcome. Otherwise a client that waited for the instance to be healthy could
            // be refused.
            let tested = self.ports.retest(&mut self.probe).await;
            let tested = tested.map(|result| CheckTaskMessage::PortsTested {
                id: self.id.clone(),
                generation: self.generation,
                result,
            });
            for report in tested.into_iter().chain(outcome) {
                if self.reports_tx.send(report).await.is_err() {
                    return;
                }
            }
            let test_at =
                (!self.ports.are_all_ports_open()).then(|| Instant::now() + pauses.next_delay());
            let Some(next) = check_at.into_iter().chain(test_at).min() else {
                return;
            };
            sleep_until(next).await;
        }
    }

    async fn run_check_once(
        &mut self,
        check: &mut Check,
        trial: &mut Option<HttpProtocolDetection>,
        limit: Duration,
    ) -> CheckOutcome {
        let started = Instant::now();
        let (verdict, result) = match trial {
            Some(trial) => Box::pin(trial.run(&mut self.probe, check, limit)).await,
            None => (
                HttpDetectionVerdict::Undecided,
                self.probe.run(check, limit).await,
            ),
        };
        let has_fallen_back = verdict == HttpDetectionVerdict::Fallback;
        let decided = trial.take_if(|_| verdict != HttpDetectionVerdict::Undecided);
        if has_fallen_back && let Some(trial) = decided {
            *check = trial.fallback;
        }
        CheckOutcome {
            id: self.id.clone(),
            generation: self.generation,
            result,
            took: started.elapsed(),
            has_fallen_back,
        }
    }
}
