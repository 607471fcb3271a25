//! Maintains the [`StateForNextDeploy`], which includes the old containers that a rollback restores
//! (the *predecessors*). Each step is recorded before it touches a container.

use std::{cell::RefMut, net::SocketAddr};

use problem::Error;

use super::task::RolloutTask;
use crate::{
    deploy::{
        effects::{ActionOutcome, AgentApi, DaemonApi},
        ports::{self, PortUsage, Ports, RequiredListeningPorts},
        record::{StartHooks, StateForNextDeploy},
        version::{DeployStep, ReplacementStrategy},
    },
    files::MountedFileUpdatePhase,
    options::DeployStageKind,
    project::LocalContainer,
};

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    pub(super) fn record_mut(&self) -> RefMut<'_, StateForNextDeploy> {
        RefMut::map(self.deploy_changes_mut(), |changes| &mut changes.record)
    }

    pub(super) fn is_kept_for_rollback(&self, container: &LocalContainer) -> bool {
        self.record_mut()
            .rollback_container_ids(&container.service)
            .contains(&container.id)
    }

    pub(super) fn required_ports(&self, container: &LocalContainer) -> RequiredListeningPorts {
        let earlier = self
            .record_mut()
            .ports
            .get(&container.service)
            .cloned()
            .unwrap_or_default();
        // An outdated container was created from the previous Compose file, so use the ports that
        // were recorded for that file.
        let declared = if self.is_marked_for_replacement(container) {
            earlier.declared.clone()
        } else {
            self.version.declared_ports(&container.service)
        };
        earlier.required_ports(&declared, &container.exposed)
    }

    /// Refreshes the recorded ports of up-to-date containers. A process may have opened ports after
    /// its deploy, or `up` may have replaced the container.
    pub(super) fn refresh_recorded_ports(&self) {
        for container in self.version.plan.containers {
            let open = self
                .deploy_changes()
                .listeners
                .get(&container.id)
                .map(|listeners| ports::reachable_ports(listeners));
            let is_settled = !self.is_marked_for_replacement(container)
                && !self
                    .record_mut()
                    .unfinished
                    .contains_key(&container.service);
            if let Some(open) = open.filter(|open| is_settled && !open.is_empty()) {
                self.record_ports(container, open);
            }
        }
    }

    pub(super) async fn record_step_start(&self, step: &DeployStep<'_>) -> Result<(), Error> {
        match step {
            DeployStep::Start(services) => {
                for name in services
                    .iter()
                    .filter(|name| self.version.runs_real_service(name))
                {
                    self.record_mut()
                        .unfinished
                        .entry((*name).to_owned())
                        .or_default();
                    // If the service looks like a background worker, record right away that it
                    // listens on no port. The deploy may fail on another host before this service
                    // is checked, and the record would then be missing. The agent corrects the
                    // record as soon as the container listens.
                    if self.version.plan.project.may_be_background_worker(name) {
                        self.record_mut()
                            .ports
                            .entry((*name).to_owned())
                            .or_default();
                    }
                }
            }
            DeployStep::Replace(replacements) => {
                for replacement in replacements {
                    for name in &replacement.services {
                        self.record_predecessors(name).await?;
                        if replacement.strategy == ReplacementStrategy::ViaTemporary {
                            self.record_cached_ips(name);
                        }
                    }
                }
            }
            DeployStep::Retire(orphan) if self.version.can_roll_back(&[orphan]) => {
                let ids = self
                    .version
                    .containers_before_deploy(orphan)
                    .map(|container| container.id.clone());
                self.deploy_changes_mut().outdated.extend(ids);
                self.record_predecessors(orphan).await?;
            }
            DeployStep::Retire(_)
            | DeployStep::Check(_)
            | DeployStep::Job(_)
            | DeployStep::Remove { .. } => {}
        }
        self.save_record().await
    }

    /// After a failed run, records which of the services that it started for the first time listen
    /// on no port. The agent would otherwise probe such a worker at the ports that its image
    /// exposes, and report it as down.
    pub(super) async fn record_portless_services(&self) {
        let unfinished = Vec::from_iter(self.record_mut().unfinished.keys().cloned());
        for name in unfinished {
            if self.record_mut().ports.contains_key(&name)
                || !self.version.declared_ports(&name).is_empty()
            {
                continue;
            }
            let containers = self.daemon.containers(&name).await.unwrap_or_default();
            let is_idle = |container: &&LocalContainer| {
                self.daemon
                    .listening_sockets(container)
                    .is_some_and(|listeners| {
                        ports::reachable_ports(&listeners).is_empty()
                            && listener_on_exposed_port(container, &listeners).is_none()
                    })
            };
            if let Some(container) = containers.iter().find(is_idle) {
                self.record_ports(container, Ports::new());
            }
        }
    }

    fn record_cached_ips(&self, service: &str) {
        let cached = self.deploy_changes().ips_cached_by_callers(service);
        let mut record = self.record_mut();
        let earlier = record.pending_addresses.insert(service.to_owned(), cached);
        let names = record.pending_names.entry(service.to_owned()).or_default();
        // Keep the names that an unfinished run recorded, because the current containers may be
        // temporary ones with other names.
        if earlier.is_none() || names.is_empty() {
            let old = self.version.containers_before_deploy(service);
            *names = old.map(|old| old.name.clone()).collect();
        }
    }

    /// Records a service's old containers as its predecessors: the containers that a rollback
    /// restores.
    ///
    /// An unfinished deploy may already have recorded predecessors. That record is overwritten only
    /// if other healthy containers have replaced them since.
    async fn record_predecessors(&self, name: &str) -> Result<(), Error> {
        let mut old = self.daemon.containers(name).await?;
        old.retain(|container| container.is_up() && self.is_marked_for_replacement(container));
        let is_unfinished = self.record_mut().unfinished.contains_key(name);
        if is_unfinished {
            self.deploy_changes_mut().resumed.insert(name.to_owned());
            let has_others = !old.is_empty()
                && !old
                    .iter()
                    .any(|container| self.is_kept_for_rollback(container));
            if !has_others || !self.are_healthy(&old).await {
                return Ok(());
            }
        }
        let ids = old.iter().map(|container| container.id.clone()).collect();
        self.record_mut().unfinished.insert(name.to_owned(), ids);
        let ports = self.ports_of_old_containers(name, &old).await;
        // Keep the recorded ports if the old container is hung and listens on none.
        if !ports.open.is_empty() {
            self.record_mut().ports.insert(name.to_owned(), ports);
        }
        Ok(())
    }

    async fn ports_of_old_containers(&self, name: &str, old: &[LocalContainer]) -> PortUsage {
        let recorded = self.record_mut().ports.get(name).cloned();
        // Prefer the recorded list of declared ports. Inspecting a container cannot tell the
        // Compose file's ports from the image's.
        let (declared, called) = match recorded {
            Some(ports) => (ports.declared, ports.called),
            None => (self.version.declared_ports(name), Ports::new()),
        };
        let mut ports = PortUsage {
            called,
            ..PortUsage::default()
        };
        for container in old {
            ports
                .declared
                .extend(&(&declared & &container.exposed) | &container.published);
            ports.exposed.extend(&container.exposed);
            ports.open.extend(
                self.version
                    .open_ports(container, self.daemon.listening_sockets(container).as_ref()),
            );
            let called = self.agent.ports_with_calls(&container.id).await;
            ports.called.extend(called.unwrap_or_default());
        }
        ports
    }

    /// Records that these services passed their checks with these containers, and warns about
    /// suspicious ports.
    pub(super) async fn record_passed(&self, services: &[&str], containers: &[LocalContainer]) {
        self.end_action(ActionOutcome::Done);
        self.report_passed(services).await;
        self.warn_if_failed(
            self.daemon
                .update_mounted_files(services, MountedFileUpdatePhase::Success),
        );
        self.record_container_ips(containers);
        for name in services {
            self.record_mut().unfinished.remove(*name);
            let Some(container) = containers
                .iter()
                .find(|container| container.service == *name)
            else {
                continue;
            };
            let hooks = StartHooks {
                config_hash: container.hash.clone(),
                hooks: self.version.service(name).post_start.clone(),
            };
            self.record_mut()
                .start_hooks
                .insert((*name).to_owned(), hooks);
            let Some(listeners) = self.daemon.listening_sockets(container) else {
                continue;
            };
            let open = ports::reachable_ports(&listeners);
            let local = listener_on_exposed_port(container, &listeners);
            if let Some(local) = local.filter(|_| open.is_empty()) {
                // The service is not a worker, so record no ports and let the agent keep checking
                // it.
                self.warn(&format!(
                    "{name} listens only on {local}, which other containers cannot reach; make it \
                     listen on 0.0.0.0"
                ));
            } else {
                self.warn_of_closed_ports(container, &open);
                self.record_ports(container, open);
            }
        }
    }

    fn warn_of_closed_ports(&self, container: &LocalContainer, open: &Ports) {
        let name = &container.service;
        let earlier = self
            .record_mut()
            .ports
            .get(name)
            .cloned()
            .unwrap_or_default();
        let lost = &(&earlier.called & &earlier.open) - open;
        if !lost.is_empty() {
            self.warn(&format!(
                "{name} no longer listens on {}, which clients were using",
                ports::format_ports(&lost)
            ));
        }
        let declared = self.version.declared_ports(name);
        // Decide on which ports the container is meant to listen. Exposed ports count only if none
        // are declared and the container listens on some port, because a worker often inherits
        // `EXPOSE` from an image that it shares with a server.
        let meant = if declared.is_empty() && !open.is_empty() {
            &container.exposed
        } else {
            &declared
        };
        let ports_changed = earlier.open != *open || earlier.exposed != container.exposed;
        if ports_changed
            && !meant.is_empty()
            && meant.is_disjoint(open)
            && !self.version.has_user_health_check(container)
        {
            self.warn(&format!(
                "{name} exposes {}, but so far {}",
                ports::format_ports(meant),
                ports::describe_listening_ports(open)
            ));
        }
    }

    fn record_ports(&self, container: &LocalContainer, open: Ports) {
        let mut record = self.record_mut();
        let ports = record.ports.entry(container.service.clone()).or_default();
        ports.declared = self.version.declared_ports(&container.service);
        ports.exposed.clone_from(&container.exposed);
        ports.called.retain(|port| open.contains(port));
        ports.open = open;
    }

    /// Removes the services that have left this host from the state that is stored for the next
    /// deploy. This happens only after the last step, when any entry that is still pending must
    /// belong to such a service.
    pub(super) fn forget_departed_services(&self) {
        if self
            .deploy_changes()
            .stage
            .as_ref()
            .is_some_and(|stage| stage.kind != DeployStageKind::Remove)
        {
            return;
        }
        let mut record = self.record_mut();
        record.unfinished.clear();
        record.pending_addresses.clear();
        record.pending_names.clear();
        let plan = self.version.plan;
        record.ports.retain(|name, _| plan.runs_here(name));
        record.start_hooks.retain(|name, _| plan.runs_here(name));
    }

    /// Stores the state for the next deploy, and then deletes the snapshots of containers that a
    /// rollback no longer needs.
    pub(super) async fn save_record(&self) -> Result<(), Error> {
        let record = self.record_mut().clone();
        self.daemon.store_record(&record).await?;
        let snapshots = std::mem::take(&mut self.deploy_changes_mut().snapshots);
        for snapshot in snapshots {
            if self.is_kept_for_rollback(&snapshot.container) {
                self.deploy_changes_mut().snapshots.push(snapshot);
            } else {
                self.warn_if_failed(self.daemon.delete_snapshot(&snapshot).await);
            }
        }
        Ok(())
    }
}

/// Finds a listener at a port that the container exposes, even one on a loopback address.
fn listener_on_exposed_port(
    container: &LocalContainer,
    listeners: &[SocketAddr],
) -> Option<SocketAddr> {
    let mut listeners = listeners.iter().copied();
    listeners.find(|listener| container.exposed.contains(&listener.port()))
}
