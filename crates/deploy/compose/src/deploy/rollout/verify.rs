//! Reports deploy events to the agent, and rechecks the services that have already passed.

use api_types::PreDeployBehaviour;
use deploy_state::{DeployEvent, PreDeployBaseline};
use problem::Error;
use tokio::time::Instant;

use super::task::RolloutTask;
use crate::{
    deploy::effects::{ActionOutcome, AgentApi, DaemonApi},
    options::DeployStageKind,
    rules::verification::{self, StabilityVerification, VerificationScope, add_other_failures},
};

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Sends a deploy event to the agent. Errors are ignored: a lost event only weakens later
    /// checks, and the command has already warned if the agent rejects all events.
    pub(super) async fn report_event(&self, event: DeployEvent) {
        if self.rollout.is_tracked {
            let _ = self
                .retry_agent_request(|| self.agent.report_event(&self.version.project.name, &event))
                .await;
        }
    }

    pub(super) async fn report_passed(&self, services: &[&str]) {
        let limits = services
            .iter()
            .filter_map(|name| self.deploy_changes().error_limits.get(*name).copied());
        let error_limit = limits.max_by(f64::total_cmp);
        let services = services.iter().map(ToString::to_string).collect();
        self.report_event(DeployEvent::Passed {
            services,
            error_limit,
        })
        .await;
    }

    /// Returns how a service ran before this deploy. If the agent has no record of that, a service
    /// with an old container is assumed to have run steadily.
    pub(super) async fn fetch_baseline(&self, service: &str) -> PreDeployBaseline {
        let mut statuses = Vec::new();
        if self.rollout.is_tracked {
            let compared = self
                .agent
                .compare_with_desired_state(&self.version.project.name, false)
                .await;
            statuses = compared.unwrap_or_default();
        }
        let own = statuses.into_iter().find(|own| own.service == service);
        match own.map(|own| own.baseline) {
            Some(baseline) if !matches!(baseline.behaviour, PreDeployBehaviour::Other(_)) => {
                baseline
            }
            _ if self.record_mut().rollback_container_ids(service).is_empty() => {
                PreDeployBehaviour::Absent.into()
            }
            _ => PreDeployBaseline {
                is_replaced: true,
                ..PreDeployBehaviour::Steady.into()
            },
        }
    }

    /// Finishes a run whose steps have all succeeded. The final check is skipped if this run is one
    /// part of a deploy by `sidecar up`, because `up` checks all hosts itself.
    pub(super) async fn finish_successful_run(&self) -> Result<(), Error> {
        let Some(stage) = self.deploy_changes().stage.clone() else {
            self.report_event(DeployEvent::Finished).await;
            self.verify_stable(VerificationScope::All).await?;
            self.report_event(DeployEvent::Succeeded {
                covers_all_hosts: false,
            })
            .await;
            return Ok(());
        };
        // Report as passed all services that `sidecar up` asked this run to deploy, since some may
        // have needed no step.
        let passed = stage
            .subjects
            .iter()
            .filter(|_| stage.kind != DeployStageKind::Start);
        self.report_event(DeployEvent::Passed {
            services: passed.cloned().collect(),
            error_limit: None,
        })
        .await;
        Ok(())
    }

    /// Checks that the services in `scope` are still stable. Prints nothing if they are.
    pub(super) async fn verify_stable(&self, scope: VerificationScope<'_>) -> Result<(), Error> {
        let asks_peers = matches!(scope, VerificationScope::Peers(_));
        if !self.rollout.is_tracked || (asks_peers && self.deploy_changes().stage.is_none()) {
            return Ok(());
        }
        let mut verification =
            StabilityVerification::new(scope, self.deploy_changes().options.timeout);
        let (began, mut is_waiting) = (Instant::now(), false);
        let verdict = async || {
            let compare = || {
                self.agent
                    .compare_with_desired_state(&self.version.project.name, asks_peers)
            };
            let mut statuses = self.retry_agent_request(compare).await?;
            statuses
                .retain(|status| !asks_peers || status.host != self.version.plan.cluster.hostname);
            let Some(wait_reason) = verification.evaluate_statuses(&statuses, began.elapsed())?
            else {
                return Ok(Some(statuses));
            };
            if !std::mem::replace(&mut is_waiting, true) {
                self.begin_progress_action(
                    &wait_reason.status.service,
                    &format!("wait until it is stable on {}", wait_reason.status.host),
                );
            }
            self.show_progress_detail(&wait_reason.reason);
            Ok(None)
        };
        self.end_action(ActionOutcome::Done);
        let statuses =
            Box::pin(self.poll_until_some(verification::STABILITY_POLL_INTERVAL, verdict)).await?;
        self.end_action(ActionOutcome::Done);
        if matches!(scope, VerificationScope::All) {
            for (warning, container) in verification::restart_loop_warnings(&statuses) {
                self.show_log(container.id, container.name).await;
                self.warn(&warning.to_string());
            }
        }
        Ok(())
    }

    /// Reports the failed deploy to the agent, adds any other failed services to `error`, and shows
    /// their logs. If `sidecar up` drives the deploy, this only reports to the agent, because `up`
    /// does the rest.
    pub(super) async fn report_failed_deploy(&self, mut error: Error) -> Error {
        if !self.rollout.is_tracked {
            return error;
        }
        let project = &self.version.project.name;
        // Report the failure. Without this event, the agent would not recognise a `docker compose
        // down` that follows a failed first deploy.
        let is_noted = self
            .agent
            .report_event(project, &DeployEvent::Failed)
            .await
            .is_ok();
        if is_noted && self.deploy_changes().stage.is_none() {
            let statuses = self
                .agent
                .compare_with_desired_state(project, false)
                .await
                .unwrap_or_default();
            for container in add_other_failures(&mut error, &statuses) {
                self.show_log(container.id, container.name).await;
            }
        }
        error
    }
}
