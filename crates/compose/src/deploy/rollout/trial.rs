//! The watch of new containers once they get calls. Some crash at their first call, and some answer each with an error.

use std::time::Duration;

use problem::Error;
use tokio::time::Instant;

use super::task::Task;
use crate::{
    deploy::{
        effects::{Agent, Calls, Ending, Engine},
        release::services_of,
    },
    project::LocalContainer,
};

/// Longest pause between two questions to all hosts for their calls.
const ASK_INTERVAL: Duration = Duration::from_millis(1250);
/// Share of failed calls by which a new instance has to be worse than the others. A service may fail for other reasons, and
/// the release that mends that must pass.
const ERROR_SHARE_MARGIN: f64 = 0.25;

impl<E: Engine, A: Agent> Task<'_, E, A> {
    /// Lasts for half of the watch, unless nothing can call the containers.
    pub(super) async fn watch_calls(&self, containers: &[LocalContainer]) -> Result<(), Error> {
        let mut callable = containers.to_vec();
        callable.retain(|container| !container.is_stand_in && !self.listens_nowhere(container));
        let time = self.watch_time(&callable) / 2;
        if time.is_zero() {
            return Ok(());
        }
        self.begin(&services_of(&callable), "watch under calls");
        let until = Instant::now() + time;
        let count = async || {
            let total = self.judge_calls(&callable).await?;
            Ok((Instant::now() >= until).then_some(total))
        };
        let total = self
            .guarded(containers, self.wait_until(ASK_INTERVAL.min(time), count))
            .await?;
        let is_published = callable
            .iter()
            .any(|container| !container.published.is_empty());
        let is_direct = callable.iter().any(|container| container.is_direct);
        self.end(match total {
            0 if is_direct => Ending::Inconclusive("no calls seen; direct ones bypass sidecar"),
            0 if is_published => {
                Ending::Inconclusive("no calls seen; those at a published port bypass sidecar")
            }
            0 => Ending::Inconclusive("no calls seen"),
            _ => Ending::Done,
        });
        Ok(())
    }

    /// Returns the number of calls that the containers have had.
    async fn judge_calls(&self, containers: &[LocalContainer]) -> Result<u64, Error> {
        let mut sum = 0;
        for of_service in containers.chunk_by(|one, other| one.service == other.service) {
            let service = self.release.qualified(&of_service[0].service);
            // Without figures, the checks alone decide.
            let instances = self.agent.calls(&service).await.unwrap_or_default();
            let container_of =
                |instance: &Calls| of_service.iter().find(|new| new.id == instance.id);
            let is_new = |instance: &Calls| container_of(instance).is_some();
            if let Some(instance) = failing(&instances, is_new)
                && let Some(container) = container_of(instance)
            {
                let reason = format!(
                    "{} of its {} calls have failed",
                    instance.errors, instance.total
                );
                return Err(self.fail_with_logs(container, &reason).await);
            }
            sum += instances
                .iter()
                .filter(|instance| is_new(instance))
                .map(|instance| instance.total)
                .sum::<u64>();
        }
        Ok(sum)
    }
}

/// A new instance whose calls fail much more often than those of the best earlier one.
fn failing(instances: &[Calls], is_new: impl Fn(&Calls) -> bool) -> Option<&Calls> {
    let earlier = instances.iter().filter(|instance| !is_new(instance));
    let shares = earlier.filter_map(|instance| instance.error_share);
    let limit = shares.min_by(f64::total_cmp).unwrap_or_default() + ERROR_SHARE_MARGIN;
    let mut new = instances.iter().filter(|instance| is_new(instance));
    new.find(|instance| {
        instance.is_failing && instance.error_share.is_some_and(|share| share > limit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_instance_fails_only_if_it_is_clearly_worse_than_the_old_ones() {
        let instance = |id: &str, share: f64| Calls {
            id: id.to_owned(),
            error_share: Some(share),
            is_failing: share >= 0.05,
            ..Calls::default()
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
