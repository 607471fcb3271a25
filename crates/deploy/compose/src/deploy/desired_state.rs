//! Computes the desired state: what this host should run after the deploy. Does no I/O.

use deploy_state::{DesiredDeployState, DesiredServiceState};

use super::{
    changes::DeployChanges,
    version::{DeployStep, ProjectVersion},
};

impl ProjectVersion<'_> {
    /// Returns what this host should run after the deploy. The caller adds the revision and the
    /// list of hosts. `named` lists the services to deploy if the user has selected only some, and
    /// is empty otherwise.
    pub fn desired_state(
        &self,
        steps: &[DeployStep<'_>],
        changes: &DeployChanges,
        named: &[String],
    ) -> DesiredDeployState {
        let (project, is_partial) = (self.plan.project, !named.is_empty());
        let mut desired = DesiredDeployState {
            is_partial,
            ..DesiredDeployState::default()
        };
        for name in self
            .services()
            .filter(|name| project.services.contains_key(*name) && !self.is_job(name))
        {
            let own = self
                .containers_before_deploy(name)
                .filter(|container| !container.is_stand_in);
            let replicas = if self.runs_real_service(name) {
                self.replica_count(name)
            } else {
                0
            };
            let has_work = steps.iter().any(|step| step.services().contains(&name));
            let is_named = named.iter().any(|other| other == name);
            let is_running = own.clone().any(|container| container.is_running);
            let is_included = match replicas {
                // In a deploy of only some services, record zero replicas for a service that the
                // user named but that does not run here. This overwrites any desired state left by
                // a failed deploy that placed the service on this host.
                0 if is_partial => is_named && !is_running,
                0 => has_work && is_running,
                _ => !is_partial || is_named,
            };
            if is_included {
                let outdated = own
                    .filter(|container| replicas == 0 || changes.outdated.contains(&container.id));
                desired.services.insert(
                    name.to_owned(),
                    DesiredServiceState {
                        qualified: self.qualified_name(name),
                        replicas,
                        is_worker: project.declared_and_implied_ports(name).is_empty(),
                        may_finish: project.may_run_to_completion(name),
                        has_work,
                        outdated: outdated.map(|container| container.id.clone()).collect(),
                    },
                );
            }
        }
        desired
    }
}
