//! Tracks the services that were already failing before a deploy, so that they cannot block a
//! hotfix for another service on any host.
//!
//! Each gets its own steps. If one of those fails, that service is not deployed to further hosts,
//! and the other steps continue.

use std::collections::BTreeSet;

use api_types::DeployProgress;
use compose::options::{DeployStage, DeployStageKind};
use deploy_state::ServiceStatus;

use super::schedule::RunStep;

#[derive(Debug)]
pub struct AlreadyFailingServices {
    services: BTreeSet<String>,
    /// The services that were failing before the deploy, and have failed again during it.
    given_up: BTreeSet<String>,
}

impl AlreadyFailingServices {
    /// Collects the services that are failing before the deploy. A service that moves with its data
    /// is left out, since its failure must roll back the move.
    pub fn new(statuses: &[ServiceStatus], steps: &[RunStep]) -> Self {
        let moves = |name: &String| {
            let mut steps = steps.iter();
            steps.any(|step| matches!(step, RunStep::Move(moved) if moved.services.contains(name)))
        };
        let failing = statuses
            .iter()
            .filter(|status| status.baseline.was_failing() && !moves(&status.service));
        Self {
            services: failing.map(|status| status.service.clone()).collect(),
            given_up: BTreeSet::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }

    /// Whether the deploy succeeded apart from the already failing services: there are such
    /// services, at least one other service was updated, and all others work.
    pub fn other_services_succeeded(&self, statuses: &[ServiceStatus]) -> bool {
        let mut others = statuses.iter().filter(|status| {
            status.progress != DeployProgress::Excluded && !self.services.contains(&status.service)
        });
        let has_passed = |status: &ServiceStatus| status.progress == DeployProgress::Passed;
        !self.is_empty()
            && others.clone().any(has_passed)
            && others.all(|status| status.difference.is_none())
    }

    /// Splits the steps so that each already failing service has steps of its own. Each new step
    /// comes right after the step from which it was split.
    pub fn split_steps(&self, steps: &[RunStep]) -> Vec<RunStep> {
        let mut isolated = Vec::new();
        for step in steps {
            match step {
                RunStep::Stages(stages)
                    if step_services(step).any(|name| self.services.contains(name)) =>
                {
                    isolated.extend(filter_stages(stages, |name| !self.services.contains(name)));
                    for service in &self.services {
                        isolated.extend(filter_stages(stages, |name| name == service));
                    }
                }
                _ => isolated.push(step.clone()),
            }
        }
        isolated
    }

    /// Records that a step of an already failing service has failed again. Returns `false` if the
    /// step belongs to any other service.
    pub fn give_up_on(&mut self, step: &RunStep) -> bool {
        let Some(service) = step_services(step).find(|name| self.services.contains(*name)) else {
            return false;
        };
        self.given_up.insert(service.clone());
        true
    }

    /// Whether to skip a step because a service that was failing before the deploy has failed
    /// again. That service's later steps are skipped. So are all steps that remove services from
    /// hosts, as after any failure.
    pub fn should_skip(&self, step: &RunStep) -> bool {
        let removes = stages_of_step(step).any(|stage| stage.kind == DeployStageKind::Remove);
        (removes && !self.given_up.is_empty())
            || step_services(step).any(|name| self.given_up.contains(name))
    }
}

fn stages_of_step(step: &RunStep) -> impl Iterator<Item = &DeployStage> {
    let stages = match step {
        RunStep::Stages(stages) => &stages[..],
        RunStep::Copy(_) | RunStep::Move(_) => &[],
    };
    stages.iter().map(|(_, stage)| stage)
}

fn step_services(step: &RunStep) -> impl Iterator<Item = &String> {
    stages_of_step(step).flat_map(|stage| &stage.subjects)
}

/// Builds a deploy step from `stages` (each host's batch of work), with only the services that
/// `is_kept` accepts. Returns `None` if there are none.
fn filter_stages(
    stages: &[(usize, DeployStage)],
    is_kept: impl Fn(&String) -> bool,
) -> Option<RunStep> {
    let mut stages = stages.to_vec();
    for (_, stage) in &mut stages {
        stage.subjects.retain(&is_kept);
    }
    stages.retain(|(_, stage)| !stage.subjects.is_empty());
    (!stages.is_empty()).then_some(RunStep::Stages(stages))
}

#[cfg(test)]
mod tests {
    use api_types::PreDeployBehaviour;

    use super::*;

    fn step(host: usize, kind: DeployStageKind, subjects: &[&str]) -> RunStep {
        let stage = DeployStage {
            kind,
            subjects: subjects.iter().map(ToString::to_string).collect(),
            ..DeployStage::default()
        };
        RunStep::Stages(vec![(host, stage)])
    }

    #[test]
    fn service_that_fails_again_reaches_no_further_host_unlike_the_others() {
        let worker = ServiceStatus {
            service: "worker".into(),
            baseline: PreDeployBehaviour::Failing.into(),
            ..ServiceStatus::default()
        };
        let steps = [
            step(0, DeployStageKind::Rollout, &["worker", "web"]),
            step(1, DeployStageKind::Rollout, &["worker", "web"]),
            step(0, DeployStageKind::Remove, &[]),
        ];
        let mut failing = AlreadyFailingServices::new(&[worker], &steps);
        let steps = failing.split_steps(&steps);
        let names = steps
            .iter()
            .map(|step| String::from_iter(step_services(step).cloned()));
        assert!(names.eq(["web", "worker", "web", "worker", ""]));
        assert!(!steps.iter().any(|step| failing.should_skip(step)));

        assert!(!failing.give_up_on(&steps[0]) && failing.give_up_on(&steps[1]));
        let skipped = steps[2..].iter().map(|step| failing.should_skip(step));
        assert!(skipped.eq([false, true, true]));
    }
}
