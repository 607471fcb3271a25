//! Gives up early on a service that has moved here with its data and keeps crashing.
//!
//! Its clients have no instance until the move is rolled back. So it gets the whole timeout only
//! if waiting can help, or if a rollback is not possible.

use std::time::{Duration, SystemTime};

use api_types::Instance;
use catalog::Timestamp;

use super::task::{BECOME_HEALTHY_TIMEOUT, RolloutTask};
use crate::{
    deploy::effects::{AgentApi, DaemonApi},
    project::LocalContainer,
};

/// How long a moved service may keep crashing. With the rollback, its clients wait less than the
/// 30 s for which the proxies hold a new connection.
const MOVED_CRASH_LOOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Fewer crashes are not a loop: a server may exit once or twice while it recovers its files.
const CRASH_LOOP_RESTARTS_MIN: u64 = 3;

pub(super) fn is_in_crash_loop(container: &LocalContainer) -> bool {
    container.restarts >= CRASH_LOOP_RESTARTS_MIN
}

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Whether a container that has just crashed should fail its move before the timeout.
    pub(super) async fn should_abandon_move(&self, container: &LocalContainer) -> bool {
        let name = &container.service;
        let may_end_early = {
            let changes = self.deploy_changes();
            let mut reversible = changes.stage.iter().flat_map(|stage| &stage.reversible);
            changes.options.timeout.is_none() && reversible.any(|moved| moved == name)
        };
        // A rollback also waits for services that the project no longer has.
        if !may_end_early {
            return false;
        }
        // A crash from before this stage may have been the fault of a callee that was not up yet.
        let mut earlier = self.version.containers_before_deploy(name);
        let has_crashed_again =
            earlier.all(|own| own.id != container.id || own.restarts < container.restarts);
        let start_period = self.version.service(name).start_period();
        self.began.elapsed() >= MOVED_CRASH_LOOP_TIMEOUT.max(start_period)
            && is_in_crash_loop(container)
            && has_crashed_again
            && self.are_callees_ready(name)
            && !self.may_have_answered_calls(container).await
    }

    /// Whether each service that `name` depends on or refers to had a healthy instance when this
    /// stage began. A new one does not count: a database opens its port before it has recovered.
    fn are_callees_ready(&self, name: &str) -> bool {
        let (plan, project) = (self.version.plan, self.version.plan.project);
        let is_callee = |other: &&String| {
            let is_used = project.services[name].depends_on.contains_key(*other)
                || project.mentions_hostname_of(name, other);
            is_used && *other != name && !project.is_job(other)
        };
        let settled = Timestamp::from(SystemTime::now()).minus(BECOME_HEALTHY_TIMEOUT);
        let is_ready = |instance: &Instance| {
            instance.is_alive()
                && instance
                    .created
                    .parse()
                    .is_ok_and(|at: Timestamp| at <= settled)
        };
        plan.service_names().filter(is_callee).all(|callee| {
            let mut instances = plan
                .cluster
                .instances_of(self.version.qualified_name(callee));
            instances.any(is_ready)
        })
    }

    async fn may_have_answered_calls(&self, container: &LocalContainer) -> bool {
        let service = self.version.qualified_name(&container.service);
        let Ok(stats) = self.agent.call_stats(&service).await else {
            return true;
        };
        stats
            .iter()
            .any(|calls| calls.id == container.id && calls.total > calls.errors)
    }
}
