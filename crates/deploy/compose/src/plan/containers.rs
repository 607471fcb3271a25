//! Looks up the existing containers of a plan's services, and decides which inferred settings those
//! containers keep.

use docker::RestartPolicy;
use net::linux::stand_in::format_port;

use super::{Plan, placement::InferredServiceSettings};
use crate::project::{LocalContainer, mount::DataPersistence};

impl<'a> Plan<'a> {
    /// The containers of a service at the beginning of the run.
    pub fn containers_of<'name>(
        &self,
        name: &'name str,
    ) -> impl Iterator<Item = &'a LocalContainer> + Clone + use<'a, 'name> {
        let all = self.containers.iter();
        all.filter(move |container| container.service == name)
    }

    /// Returns the newest container of an entry in the override file. The container may be a
    /// stand-in.
    pub fn newest_container(&self, name: &str) -> Option<&'a LocalContainer> {
        let own = self.containers_of(name);
        own.max_by_key(|container| &container.created)
    }

    /// The newest container of a service, unless that is a stand-in.
    pub fn newest_real_container(&self, name: &str) -> Option<&'a LocalContainer> {
        self.newest_container(name).filter(|own| !own.is_stand_in)
    }

    /// Returns a service's container that no longer exists, from the facts that `sidecar down`
    /// saved about it.
    pub(crate) fn container_saved_by_down(&self, name: &str) -> Option<&LocalContainer> {
        self.removed_containers
            .iter()
            .find(|removed| removed.service == name)
    }

    /// The container that last ran a service on this host, even if it has been removed.
    pub fn last_container(&self, name: &str) -> Option<&LocalContainer> {
        self.newest_real_container(name)
            .or_else(|| self.container_saved_by_down(name))
    }

    /// The containers whose restart policy `sidecar down` has suspended, and that run after this
    /// plan. Each comes with its original policy.
    pub fn policies_to_restore(&self) -> Vec<(&'a LocalContainer, RestartPolicy)> {
        let mut resumed = Vec::new();
        for name in &self.local {
            let policy = self.project.services[*name].restart_policy();
            let is_started = self
                .stage
                .as_ref()
                .is_none_or(|stage| stage.subjects.iter().any(|subject| subject == name));
            for container in self.containers_of(name).filter(|own| !own.is_stand_in) {
                let was_taken_down = self
                    .previous
                    .saved_containers
                    .iter()
                    .any(|saved| saved.id == container.id);
                // An `up` of version 0.7.0 drops the record of `sidecar down`, and starts the
                // container without restoring its policy. So a running container also counts if
                // `down` would have kept it. For any other, the user has changed the policy with
                // `docker update`.
                let is_resumed = if container.is_running {
                    was_taken_down || container.anonymous_volume.is_some()
                } else {
                    is_started
                };
                if is_resumed
                    && policy.without_restart_on_boot().as_ref() == Some(&container.restart_policy)
                {
                    resumed.push((container, policy.clone()));
                }
            }
        }
        resumed
    }

    /// Returns a service's newest container if the plan keeps it: sidecar created it, and it is
    /// neither recreated nor swapped with a stand-in.
    pub(crate) fn container_kept_by_plan(&self, name: &str) -> Option<&'a LocalContainer> {
        self.newest_container(name).filter(|container| {
            !container.is_unmanaged()
                && !self.is_moving_between_hosts(name)
                && !self.recreated.contains_key(name)
        })
    }

    /// Whether a service moves to or from this host, so that its container replaces a stand-in or
    /// is replaced by one.
    pub(crate) fn is_moving_between_hosts(&self, name: &str) -> bool {
        self.newest_container(name)
            .is_some_and(|container| container.is_stand_in == self.runs_here(name))
    }

    /// Classifies the data of a service's current container. A service that keeps no container on
    /// this host counts as stateless.
    pub(crate) fn container_persistence(&self, name: &str) -> DataPersistence {
        match self.newest_container(name) {
            Some(container) if !container.is_stand_in && self.runs_here(name) => {
                self.project.services[name].data_persistence(container.anonymous_volume.is_some())
            }
            _ => DataPersistence::Stateless,
        }
    }

    pub(crate) fn infer_ports_and_workers(&mut self) {
        for name in &self.local | &self.tools {
            let guesses = match self
                .container_kept_by_plan(name)
                .and_then(|_| self.previous.guesses.get(name))
            {
                Some(kept) => kept.clone(),
                None => InferredServiceSettings {
                    ports: self.formatted_undeclared_ports(name),
                    is_worker: self.project.is_unchecked_worker(name),
                },
            };
            // A worker gets a label that makes the agent always consider it healthy. So stop
            // treating a service as a worker once the user has added a health check.
            let is_worker = guesses.is_worker && !self.project.services[name].has_health_check();
            self.placement.guesses.insert(
                name.to_owned(),
                InferredServiceSettings {
                    is_worker,
                    ..guesses
                },
            );
        }
    }

    pub(crate) fn formatted_undeclared_ports(&self, name: &str) -> Vec<String> {
        let has_network = !self.project.services[name].networks.is_empty();
        let ports = self.project.undeclared_referenced_ports(name).into_iter();
        ports.filter(|_| has_network).map(format_port).collect()
    }
}
