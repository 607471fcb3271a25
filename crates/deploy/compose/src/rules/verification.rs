//! Decides whether a deploy may continue or report success, from the agents' comparison of actual
//! and desired state.
//!
//! A stopped container fails the deploy at once. Other differences may be temporary, as when a
//! worker restarts with its database, so the caller polls again for a bounded time. A service that
//! was failing before the deploy blocks no other service, but the deploy does not succeed while it
//! fails.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use api_types::{DeployProgress, DifferenceKind};
use deploy_state::{CallCount, DesiredStateMismatch, ServiceStatus};
use problem::{CommandExitCode, Error, Problem};
use sys::text::format_list;

/// Interval at which a deploy polls the services' statuses while it waits for them to become
/// stable.
pub const STABILITY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a deploy waits for a failing service to recover. Failed calls are counted over a window
/// of the same length.
const SERVICE_RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for more calls if some have failed, but too few to decide.
pub const INCONCLUSIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum number of failed calls that fails a deploy. Fewer may just be clients that gave up
/// early.
const FAILED_CALLS_THRESHOLD: u64 = 3;
/// Maximum number of other failed services that a deploy error lists.
const LISTED_FAILURES_MAX: usize = 3;

#[derive(Debug, Clone, Copy)]
pub enum VerificationScope<'a> {
    /// Used between two deploy steps. No service that has already passed its checks may crash.
    /// Health and error rates are ignored, as they may depend on a later step.
    Crashes,
    /// Used before a host stops the old containers of these services. Their new containers on the
    /// other hosts must work.
    Peers(&'a [&'a str]),
    /// Used before services are removed from their old hosts. Every service that is unchanged or
    /// has passed its checks must work. Services that were already failing before the deploy are
    /// exempt.
    Placed,
    /// Before a deploy reports success: all services in the deploy must work.
    All,
}

impl VerificationScope<'_> {
    fn includes_service(self, status: &ServiceStatus) -> bool {
        let is_settled = matches!(
            status.progress,
            DeployProgress::Passed | DeployProgress::Unchanged
        );
        match self {
            Self::Crashes => {
                let is_crash = |found: &DesiredStateMismatch| {
                    matches!(
                        found.kind,
                        DifferenceKind::Stopped | DifferenceKind::Restarting
                    )
                };
                status.progress == DeployProgress::Passed
                    && !status.baseline.was_failing()
                    && status.difference.as_ref().is_some_and(is_crash)
            }
            Self::Peers(services) => is_settled && services.contains(&&*status.service),
            Self::Placed => is_settled && !status.baseline.was_failing(),
            Self::All => status.progress != DeployProgress::Excluded,
        }
    }
}

/// What the call counts indicate about a new version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorRateVerdict {
    Acceptable,
    /// The error rate is too high, but there are too few errors to be sure.
    Doubtful,
    Failing,
}

impl ErrorRateVerdict {
    pub fn from_calls(calls: CallCount) -> Self {
        if calls.errors as f64 <= calls.error_limit * calls.total.max(calls.errors) as f64 {
            Self::Acceptable
        } else if calls.errors < FAILED_CALLS_THRESHOLD {
            Self::Doubtful
        } else {
            Self::Failing
        }
    }
}

/// Adds up the calls of several containers.
pub fn sum_calls(all: impl IntoIterator<Item = CallCount>) -> CallCount {
    all.into_iter()
        .fold(CallCount::default(), |sum, calls| CallCount {
            total: sum.total + calls.total,
            errors: sum.errors + calls.errors,
            error_limit: sum.error_limit.max(calls.error_limit),
        })
}

pub fn describe_failed_calls(CallCount { total, errors, .. }: CallCount) -> String {
    format!("{errors} of {total} requests to it failed")
}

/// The state of one polling loop that waits for services to be stable.
#[derive(Debug)]
pub struct StabilityVerification<'a> {
    scope: VerificationScope<'a>,
    timeout: Duration,
    /// The restart count of each failed container when it was first seen, by container ID.
    restarts: HashMap<String, u64>,
}

/// A reason to keep waiting for a service.
#[derive(Debug)]
pub struct StabilityWaitReason<'a> {
    pub status: &'a ServiceStatus,
    pub reason: String,
}

impl<'a> StabilityVerification<'a> {
    /// Starts a verification of the services in `scope`. `timeout` is the value of `--timeout`.
    pub fn new(scope: VerificationScope<'a>, timeout: Option<Duration>) -> Self {
        Self {
            scope,
            timeout: timeout.unwrap_or(SERVICE_RECOVERY_TIMEOUT),
            restarts: HashMap::new(),
        }
    }

    /// Evaluates one poll of the services' statuses. Returns `None` if the deploy may continue,
    /// `Some` with a reason if it must keep waiting, and an error if a service has failed.
    pub fn evaluate_statuses<'s>(
        &mut self,
        statuses: &'s [ServiceStatus],
        waited: Duration,
    ) -> Result<Option<StabilityWaitReason<'s>>, Error> {
        let covered = Vec::from_iter(
            statuses
                .iter()
                .filter(|status| self.scope.includes_service(status)),
        );
        let mut wait_reason = None;
        for &status in &covered {
            let (reason, is_final) = if let Some(difference) = &status.difference {
                (
                    difference.text.clone(),
                    self.difference_fails_deploy(status, difference) || waited >= self.timeout,
                )
            } else {
                let same = covered
                    .iter()
                    .filter(|other| other.service == status.service);
                let calls = sum_calls(same.filter_map(|other| other.calls));
                // A service that was deployed in an earlier step may have failed calls because of a
                // dependency that a later step has since replaced. So fail the service only after
                // waiting long enough for those older calls to drop out of the count.
                let is_own_fault = matches!(self.scope, VerificationScope::Peers(_))
                    || waited >= SERVICE_RECOVERY_TIMEOUT;
                match ErrorRateVerdict::from_calls(calls) {
                    ErrorRateVerdict::Failing => (describe_failed_calls(calls), is_own_fault),
                    ErrorRateVerdict::Doubtful if waited < INCONCLUSIVE_TIMEOUT => {
                        (describe_failed_calls(calls), false)
                    }
                    ErrorRateVerdict::Doubtful | ErrorRateVerdict::Acceptable => continue,
                }
            };
            if is_final {
                let problem = Problem::failed(
                    "deploy",
                    format!("{} failed on {}", status.service, status.host),
                );
                return Err(Error::new(
                    CommandExitCode::Unhealthy,
                    problem
                        .with_subject(format_service_on_host(status))
                        .with_cause(reason),
                ));
            }
            wait_reason.get_or_insert(StabilityWaitReason { status, reason });
        }
        Ok(wait_reason)
    }

    fn difference_fails_deploy(
        &mut self,
        status: &ServiceStatus,
        difference: &DesiredStateMismatch,
    ) -> bool {
        match (&difference.kind, &difference.container) {
            (DifferenceKind::Stopped | DifferenceKind::Outdated, _) => true,
            // Another restart fails the deploy only if the container replaces a working one. Any
            // other container may be waiting for a dependency, and gets the whole timeout.
            (DifferenceKind::Restarting, Some(id))
                if status.baseline.replaces_working_containers() =>
            {
                let earlier = self
                    .restarts
                    .entry(id.clone())
                    .or_insert(difference.restarts);
                difference.restarts > *earlier
            }
            _ => false,
        }
    }
}

fn format_service_on_host(status: &ServiceStatus) -> String {
    format!("{} on {}", status.service, status.host)
}

/// A container whose log explains a failure or a warning.
#[derive(Debug)]
pub struct FailedContainer<'a> {
    pub host: &'a str,
    pub id: &'a str,
    pub name: &'a str,
}

impl<'a> FailedContainer<'a> {
    fn from_difference(
        status: &'a ServiceStatus,
        difference: &'a DesiredStateMismatch,
    ) -> Option<Self> {
        let id = difference.container.as_deref()?;
        let container = status.containers.iter().find(|own| own.id == id)?;
        Some(Self {
            host: &status.host,
            id,
            name: &container.name,
        })
    }
}

/// Returns a warning for each deployed service that now exits with code 0 and restarts, although it
/// did not before. Each warning is paired with the affected container.
pub fn restart_loop_warnings(statuses: &[ServiceStatus]) -> Vec<(Problem, FailedContainer<'_>)> {
    let covered = statuses
        .iter()
        .filter(|status| VerificationScope::All.includes_service(status));
    covered
        .filter_map(|status| {
            let warning = status.warning.as_ref()?;
            let what = format!("{} keeps restarting on {}", status.service, status.host);
            let problem = Problem::warning("deploy", what)
                .with_cause(&warning.text)
                .with_remedy("unless it is meant to exit, look for an error in its log above");
            Some((problem, FailedContainer::from_difference(status, warning)?))
        })
        .collect()
}

/// Adds the other failed services to `error`, since one of them may have caused it. For example, a
/// server may wait for a migration that no `depends_on` names. Also notes in `error` which services
/// were already failing before the deploy. Returns the containers whose logs have not been shown
/// yet.
pub fn add_other_failures<'a>(
    error: &mut Error,
    statuses: &'a [ServiceStatus],
) -> Vec<FailedContainer<'a>> {
    let mut failed = Vec::new();
    let mut failed_before = BTreeSet::new();
    let mut sentences = Vec::new();
    for status in statuses
        .iter()
        .filter(|status| VerificationScope::All.includes_service(status))
    {
        let Some(difference) = &status.difference else {
            continue;
        };
        if status.baseline.was_failing() {
            failed_before.insert(&status.service);
        }
        if failed.len() < LISTED_FAILURES_MAX
            && let Some(container) = FailedContainer::from_difference(status, difference)
            && error.problem.subject != container.id
        {
            if error.problem.subject != format_service_on_host(status) {
                sentences.push(format!(
                    "{} failed too: {}",
                    format_service_on_host(status),
                    difference.text
                ));
            }
            failed.push(container);
        }
    }
    if !failed_before.is_empty() {
        let verb = if failed_before.len() == 1 {
            "was"
        } else {
            "were"
        };
        let services = format_list(failed_before);
        sentences.push(format!(
            "{services} {verb} already failing before this deploy"
        ));
    }
    let cause = &mut error.problem.cause;
    for sentence in sentences {
        let separator = if cause.is_empty() { "" } else { "; " };
        *cause += &format!("{separator}{sentence}");
    }
    failed
}

#[cfg(test)]
mod tests {
    use api_types::PreDeployBehaviour;
    use deploy_state::PreDeployBaseline;

    use super::*;

    fn passed(kind: Option<DifferenceKind>, restarts: u64, errors: u64) -> ServiceStatus {
        ServiceStatus {
            service: "web".into(),
            progress: DeployProgress::Passed,
            baseline: PreDeployBaseline {
                is_replaced: true,
                ..PreDeployBehaviour::Steady.into()
            },
            difference: kind.map(|kind| DesiredStateMismatch {
                kind,
                restarts,
                container: Some("a".into()),
                ..DesiredStateMismatch::default()
            }),
            calls: Some(CallCount {
                total: errors,
                errors,
                error_limit: 0.25,
            }),
            ..ServiceStatus::default()
        }
    }

    fn verdict(
        verification: &mut StabilityVerification<'_>,
        statuses: &[ServiceStatus],
        seconds: u64,
    ) -> &'static str {
        match verification.evaluate_statuses(statuses, Duration::from_secs(seconds)) {
            Ok(None) => "pass",
            Ok(Some(_)) => "wait",
            Err(_) => "fail",
        }
    }

    #[test]
    fn one_crash_is_watched_and_a_second_one_fails() {
        let verification = &mut StabilityVerification::new(VerificationScope::Crashes, None);
        let restarting = |count| [passed(Some(DifferenceKind::Restarting), count, 0)];
        assert_eq!(verdict(verification, &restarting(4), 0), "wait");
        assert_eq!(verdict(verification, &[passed(None, 0, 0)], 5), "pass");
        assert_eq!(verdict(verification, &restarting(5), 9), "fail");
    }

    fn crashing(baseline: PreDeployBehaviour, restarts: u64) -> [ServiceStatus; 1] {
        [ServiceStatus {
            baseline: baseline.into(),
            ..passed(Some(DifferenceKind::Restarting), restarts, 0)
        }]
    }

    #[test]
    fn new_or_unchanged_container_may_crash_until_the_timeout() {
        for baseline in [PreDeployBehaviour::Absent, PreDeployBehaviour::Steady] {
            let verification = &mut StabilityVerification::new(VerificationScope::All, None);
            for (seconds, expected) in [(0, "wait"), (59, "wait"), (60, "fail")] {
                let statuses = crashing(baseline.clone(), seconds);
                assert_eq!(verdict(verification, &statuses, seconds), expected);
            }
        }
    }

    #[test]
    fn service_that_was_failing_holds_up_only_itself_and_the_success() {
        let statuses = crashing(PreDeployBehaviour::Failing, 9);
        for (scope, expected) in [
            (VerificationScope::Crashes, "pass"),
            (VerificationScope::Placed, "pass"),
            (VerificationScope::Peers(&["web"]), "fail"),
            (VerificationScope::All, "fail"),
        ] {
            let verification = &mut StabilityVerification::new(scope, None);
            assert_eq!(verdict(verification, &statuses, 60), expected, "{scope:?}");
        }
        let mut error = Error::msg("web failed");
        add_other_failures(&mut error, &statuses);
        assert_eq!(
            error.problem.cause,
            "web was already failing before this deploy"
        );
    }

    #[test]
    fn health_and_calls_count_only_where_no_later_step_can_fix_them() {
        let unhealthy = vec![passed(Some(DifferenceKind::Unhealthy), 0, 0)];
        let errors = |counts: [u64; 2]| Vec::from(counts.map(|count| passed(None, 0, count)));
        for (scope, statuses, seconds, expected) in [
            (VerificationScope::Crashes, unhealthy.clone(), 60, "pass"),
            (VerificationScope::All, unhealthy.clone(), 59, "wait"),
            (VerificationScope::All, unhealthy, 60, "fail"),
            (
                VerificationScope::Peers(&["web"]),
                errors([2, 1]),
                0,
                "fail",
            ),
            (
                VerificationScope::Peers(&["api"]),
                errors([2, 1]),
                0,
                "pass",
            ),
            (VerificationScope::All, errors([2, 1]), 59, "wait"),
            (VerificationScope::All, errors([2, 1]), 60, "fail"),
            (VerificationScope::All, errors([1, 1]), 29, "wait"),
            (VerificationScope::All, errors([1, 1]), 30, "pass"),
        ] {
            assert_eq!(
                verdict(
                    &mut StabilityVerification::new(scope, None),
                    &statuses,
                    seconds
                ),
                expected,
                "{scope:?} {seconds}"
            );
        }
    }
}
