//! The watch of new containers once they get calls. Some crash at their first call, and some answer each with an error.

use std::time::Duration;

use compose::project::container::LocalContainer;
use tokio::time::Instant;
use traffic::InstanceTraffic;

use super::{report, rollout::Rollout};
use crate::terminal::Failure;

/// Pause between two questions to all hosts for their calls.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// Share of failed calls by which a new instance has to be worse than the others. A service may fail for other reasons, and
/// the release that mends that must pass.
const ERROR_SHARE_MARGIN: f64 = 0.25;

impl Rollout<'_, '_> {
    /// Lasts for half of the watch. The caller guards against the end of the containers.
    pub(super) async fn watch_calls(&self, containers: &[LocalContainer]) -> Result<(), Failure> {
        let until = Instant::now() + self.watch_time(containers) / 2;
        if Instant::now() < until {
            self.progress
                .begin(&report::services_of(containers), "watch under calls");
        }
        while Instant::now() < until {
            self.pause(ASK_INTERVAL.min(until - Instant::now())).await?;
            for of_service in containers.chunk_by(|one, other| one.service == other.service) {
                let instances = self.calls(&of_service[0].service).await;
                let is_new =
                    |instance: &InstanceTraffic| of_service.iter().any(|new| new.id == instance.id);
                let failing = failing(&instances, is_new);
                if let Some(InstanceTraffic {
                    id, errors, total, ..
                }) = failing
                    && let Some(container) = of_service.iter().find(|new| new.id == *id)
                {
                    return Err(self
                        .blame(
                            container,
                            &format!("{errors} of its {total} calls have failed"),
                        )
                        .await);
                }
            }
        }
        Ok(())
    }

    /// The calls of the last minute. Without them, the checks alone decide.
    async fn calls(&self, service: &str) -> Vec<InstanceTraffic> {
        let service = self.release.qualified(service);
        let summary = self.agent.recent_traffic(&service).await;
        let services = summary.map(|summary| summary.services).unwrap_or_default();
        services
            .into_iter()
            .flat_map(|service| service.instances)
            .collect()
    }
}

/// A new instance whose calls fail much more often than those of the best earlier one.
fn failing(
    instances: &[InstanceTraffic],
    is_new: impl Fn(&InstanceTraffic) -> bool,
) -> Option<&InstanceTraffic> {
    let earlier = instances.iter().filter(|instance| !is_new(instance));
    let shares = earlier.filter_map(|instance| instance.error_share);
    let limit = shares.min_by(f64::total_cmp).unwrap_or_default() + ERROR_SHARE_MARGIN;
    let mut new = instances.iter().filter(|instance| is_new(instance));
    new.find(|instance| instance.failing && instance.error_share.is_some_and(|share| share > limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_instance_fails_only_if_it_is_clearly_worse_than_the_old_ones() {
        let instance = |id: &str, share: f64| InstanceTraffic {
            id: id.to_owned(),
            error_share: Some(share),
            failing: share >= 0.05,
            ..InstanceTraffic::default()
        };
        for (old, new, fails) in [
            (0.0, 1.0, true),
            (0.0, 0.1, false),
            (0.9, 1.0, false),
            (1.0, 0.5, false),
        ] {
            let instances = [instance("old", old), instance("new", new)];
            let found = failing(&instances, |instance| instance.id == "new");
            assert_eq!(found.is_some(), fails, "{old} {new}");
        }
    }
}
