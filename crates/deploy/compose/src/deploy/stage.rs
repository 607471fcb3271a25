//! Restricts a host's steps to one *stage*: the part of a deploy that `sidecar up` asks the host to
//! run now. Does no I/O.

use super::version::{DeployStep, ProjectVersion};
use crate::options::{DeployStage, DeployStageKind};

impl<'a> ProjectVersion<'a> {
    /// Returns the local service that an entry of the override file belongs to. This is the entry
    /// itself or, for a stand-in that publishes a service's ports, that service.
    pub fn override_entry_owner(&self, name: &str) -> Option<&'a str> {
        let mut here = self.plan.local.iter().chain(&self.plan.tools).copied();
        here.find(|owner| *owner == name || self.plan.ingress_name(owner) == name)
    }

    /// Keeps only those steps of a service that belong to `stage`, the part of the deploy that
    /// `sidecar up` asks this host to run now.
    pub(super) fn restrict_to_stage(
        &self,
        stage: &DeployStage,
        name: &'a str,
        steps: &mut Vec<DeployStep<'a>>,
    ) {
        let Some(owner) = self.override_entry_owner(name) else {
            // Keep a stand-in's steps in every stage: callers need it from the first stage on.
            return;
        };
        let is_subject = |name: &str| stage.subjects.iter().any(|subject| subject == name);
        let has_subject = |step: &DeployStep<'_>| matches!(step, DeployStep::Replace(together) if together[0].services.iter().copied().any(is_subject));
        match stage.kind {
            DeployStageKind::Remove => {
                steps.retain(|step| {
                    matches!(step, DeployStep::Replace(_) | DeployStep::Remove { .. })
                });
            }
            // Only check health here. If a container exited after the `Start` stage, it must not be
            // started again.
            DeployStageKind::Check if is_subject(name) => {
                *steps = vec![DeployStep::Check(vec![name])];
            }
            DeployStageKind::Check => steps.clear(),
            DeployStageKind::Start | DeployStageKind::Rollout => {
                steps.retain(|step| is_subject(owner) || has_subject(step));
            }
        }
    }

    /// Drops the removals of orphans (services no longer in the Compose file), except those that
    /// free something which a service of this stage needs. The last stage keeps all removals.
    pub(super) fn restrict_orphan_steps(
        &self,
        stage: &DeployStage,
        steps: &[DeployStep<'a>],
        first: &mut Vec<DeployStep<'a>>,
        last: &mut Vec<DeployStep<'a>>,
    ) {
        if stage.kind == DeployStageKind::Remove {
            return;
        }
        let starts_local = |step: &DeployStep<'_>| matches!(step, DeployStep::Start(names) if names.iter().any(|name| self.runs_real_service(name)));
        if !steps.iter().any(starts_local) {
            first.clear();
        }
        last.retain(|step| matches!(step, DeployStep::Remove { service, .. } if first.contains(&DeployStep::Retire(service))));
    }
}
