//! Watches new containers once they get traffic. Some crash on their first request, and some
//! respond to every request with an error.

use std::time::Duration;

use deploy_state::{CallCount, ServiceStatus};
use problem::Error;
use tokio::time::Instant;

use super::task::RolloutTask;
use crate::{
    deploy::{
        effects::{ActionOutcome, AgentApi, DaemonApi, InstanceCallStats},
        version::containers_label,
    },
    output::{NO_REQUESTS_REASON, WATCH_ERROR_RATE_ACTION},
    project::LocalContainer,
    rules::verification::{
        ErrorRateVerdict, INCONCLUSIVE_TIMEOUT, describe_failed_calls, sum_calls,
    },
};

/// Maximum interval between queries to all hosts for their call counts.
const CALL_STATS_POLL_INTERVAL: Duration = Duration::from_millis(1250);
/// The amount by which a new instance's error rate must exceed that of the old instances to fail
/// the deploy. The limit is relative to the old instances because a service may already be failing,
/// and the deploy that fixes it must pass.
const ERROR_RATE_INCREASE_MAX: f64 = 0.25;

/// Call counts of the watched containers so far.
#[derive(Default)]
struct ErrorRateWatchTally {
    total: u64,
    inconclusive_reason: Option<String>,
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Watches the containers' error rate, for half as long as new containers must stay healthy.
    /// Containers that listen on no port are skipped. If some calls fail but there are too few to
    /// judge, the watch is extended to collect more.
    pub(super) async fn watch_error_rate(
        &self,
        containers: &[LocalContainer],
    ) -> Result<(), Error> {
        let mut callable = containers.to_vec();
        callable.retain(|container| !container.is_stand_in && !self.listens_on_no_port(container));
        let time = self.stability_watch_period(&callable) / 2;
        if time.is_zero() {
            return Ok(());
        }
        self.begin_progress_action(&containers_label(&callable), WATCH_ERROR_RATE_ACTION);
        let until = Instant::now() + time;
        let peers = self
            .agent
            .compare_with_desired_state(&self.version.project.name, true)
            .await
            .unwrap_or_default();
        let count = async || {
            let tally = self.check_error_rates(&callable, &peers).await?;
            self.show_progress_detail(tally.inconclusive_reason.as_deref().unwrap_or_default());
            let end = if tally.inconclusive_reason.is_some() {
                until + INCONCLUSIVE_TIMEOUT
            } else {
                until
            };
            Ok((Instant::now() >= end).then_some(tally))
        };
        let tally = self
            .run_unless_exited(
                containers,
                self.poll_until_some(CALL_STATS_POLL_INTERVAL.min(time), count),
            )
            .await?;
        let is_published = callable
            .iter()
            .any(|container| !container.published.is_empty());
        let is_direct = callable.iter().any(|container| container.is_direct);
        let inconclusive_reason = tally.inconclusive_reason.or_else(|| match tally.total {
            0 if is_direct => Some(format!(
                "{NO_REQUESTS_REASON}; SidecarDirect bypasses sidecar"
            )),
            0 if is_published => Some(format!(
                "{NO_REQUESTS_REASON}; those to a published port bypass sidecar"
            )),
            0 => Some(NO_REQUESTS_REASON.to_owned()),
            _ => None,
        });
        self.end_action(
            inconclusive_reason
                .as_deref()
                .map_or(ActionOutcome::Done, ActionOutcome::Inconclusive),
        );
        Ok(())
    }

    async fn check_error_rates(
        &self,
        containers: &[LocalContainer],
        peers: &[ServiceStatus],
    ) -> Result<ErrorRateWatchTally, Error> {
        let mut tally = ErrorRateWatchTally::default();
        for of_service in containers.chunk_by(|one, other| one.service == other.service) {
            let name = &of_service[0].service;
            // Without call stats, only the health checks decide.
            let instances = self
                .agent
                .call_stats(&self.version.qualified_name(name))
                .await
                .unwrap_or_default();
            let is_watched = |id: &str| of_service.iter().any(|new| new.id == id);
            let has_passed = |id: &str| {
                peers
                    .iter()
                    .any(|peer| peer.calls.is_some() && peer.has_new_container(id))
            };
            let (new, old): (Vec<_>, Vec<_>) = instances
                .iter()
                .partition(|one| is_watched(&one.id) || has_passed(&one.id));
            let error_limit = error_rate_limit(&old);
            self.deploy_changes_mut()
                .error_limits
                .insert(name.clone(), error_limit);
            let count = |instance: &&InstanceCallStats| CallCount {
                total: instance.total,
                errors: instance.errors,
                error_limit,
            };
            for container in of_service {
                let own = sum_calls(new.iter().filter(|one| one.id == container.id).map(count));
                tally.total += own.total;
                // Evaluate this host's calls, since a version may fail on one host alone. Also
                // evaluate the sum over all hosts, since under light traffic no single host has
                // enough calls.
                for calls in [own, sum_calls(new.iter().map(count))] {
                    match ErrorRateVerdict::from_calls(calls) {
                        ErrorRateVerdict::Failing => {
                            return Err(self
                                .fail_with_logs(container, &describe_failed_calls(calls))
                                .await);
                        }
                        ErrorRateVerdict::Doubtful => {
                            tally.inconclusive_reason =
                                Some(describe_failed_calls(calls) + ", too few to decide");
                        }
                        ErrorRateVerdict::Acceptable => {}
                    }
                }
            }
        }
        Ok(tally)
    }
}

/// Returns the highest acceptable error rate. It is based on the best old instance, since others
/// may be left from a failed deploy.
fn error_rate_limit(old: &[&InstanceCallStats]) -> f64 {
    let shares = old.iter().filter_map(|instance| instance.error_share);
    shares.min_by(f64::total_cmp).unwrap_or_default() + ERROR_RATE_INCREASE_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_instance_fails_only_if_it_is_clearly_worse_than_the_old_ones() {
        for (old_share, errors, total, expected) in [
            (0.0, 3, 3, ErrorRateVerdict::Failing),
            (0.0, 2, 2, ErrorRateVerdict::Doubtful),
            (0.0, 1, 4, ErrorRateVerdict::Acceptable),
            (0.0, 0, 0, ErrorRateVerdict::Acceptable),
            (0.0, 10, 100, ErrorRateVerdict::Acceptable),
            (0.9, 100, 100, ErrorRateVerdict::Acceptable),
            (1.0, 50, 100, ErrorRateVerdict::Acceptable),
        ] {
            let error_limit = error_rate_limit(&[&InstanceCallStats {
                error_share: Some(old_share),
                ..InstanceCallStats::default()
            }]);
            assert_eq!(
                ErrorRateVerdict::from_calls(CallCount {
                    total,
                    errors,
                    error_limit
                }),
                expected,
                "{old_share} {errors} {total}"
            );
        }
    }
}
