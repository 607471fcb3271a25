//! Decides which data moves to roll back after a failed step, and which services their hosts run
//! afterwards.

use std::collections::BTreeSet;

use compose::options::{DeployStage, DeployStageKind};

use super::{facts::Host, moves::DataMove, schedule::RunStep};

/// The progress that a `sidecar up` had made when it failed.
#[derive(Debug)]
pub struct FailedRun<'a> {
    pub completed: &'a [RunStep],
    /// The step that failed, or `None` if a check between two steps failed. The kind of step
    /// matters for the rollback. A failed step that deploys services has already stored its list of
    /// services on the host, whereas a failed data move undoes itself.
    pub failed: Option<&'a RunStep>,
}

impl<'a> FailedRun<'a> {
    /// Returns the completed data moves that include a service which has not yet passed its health
    /// check on the new host. The latest move comes first.
    pub fn moves_not_yet_healthy(&self, hosts: &[Host]) -> Vec<&'a DataMove> {
        let has_passed = |host: usize, name: &String| {
            let mut stages = self
                .completed
                .iter()
                .filter_map(|step| step.stage_for(host));
            hosts[host].action_for(name).is_none()
                || stages.any(|stage| {
                    stage.kind != DeployStageKind::Start && stage.subjects.contains(name)
                })
        };
        self.moves()
            .rev()
            .filter(|planned| {
                !planned
                    .services
                    .iter()
                    .all(|name| has_passed(planned.to, name))
            })
            .collect()
    }

    /// Returns the deploy work that `host` must do once the `reverted` data moves are rolled back,
    /// so that it has the right services and stand-ins again. Returns `None` if nothing has to
    /// change.
    pub fn stage_after_revert(
        &self,
        hosts: &[Host],
        host: usize,
        reverted: &[&DataMove],
    ) -> Option<DeployStage> {
        let mut steps = self.completed.iter().chain(self.failed).rev();
        let last = steps.find_map(|step| step.stage_for(host));
        let applied = BTreeSet::from_iter(
            last.map_or(&hosts[host].description.services, |stage| &stage.services),
        );
        let mut wanted = applied.clone();
        for planned in self.moves() {
            let home = if reverted.contains(&planned) {
                planned.from
            } else {
                planned.to
            };
            if home == host {
                wanted.extend(&planned.services);
            } else {
                wanted.retain(|name| !planned.services.contains(name));
            }
        }
        let is_involved = reverted
            .iter()
            .any(|planned| [planned.from, planned.to].contains(&host));
        (is_involved && wanted != applied).then(|| DeployStage {
            services: wanted.into_iter().cloned().collect(),
            moving: self
                .moves()
                .flat_map(|planned| planned.services.clone())
                .collect(),
            ..DeployStage::default()
        })
    }

    fn moves(&self) -> impl DoubleEndedIterator<Item = &'a DataMove> {
        self.completed.iter().filter_map(|step| match step {
            RunStep::Move(planned) => Some(planned),
            RunStep::Copy(_) | RunStep::Stages(_) => None,
        })
    }
}
