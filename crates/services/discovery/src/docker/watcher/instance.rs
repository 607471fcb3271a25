//! Converts a listed container to the instance to announce, using its labels, its events and its
//! inspection.

use std::{borrow::Cow, ops::ControlFlow, time::Duration};

use catalog::Port;
use docker::{Container, UndecodableContainer, short_id};
use problem::{Problem, shell_quote};
use tokio::time::Instant;

use super::{
    super::{correction::ContainerCorrection, labels},
    DockerWatcher,
    isolation::PrivatePortReachability,
    problems,
    tracked::{LastKnownDockerHealth, ReportedState, TrackedContainer},
};
use crate::{
    ContainerEdit, Diagnostic, DockerHealthResult, Instance, TroubleshootingHints, rfc3339_from_now,
};

impl DockerWatcher {
    /// Converts a container to an instance, and reports its problems. If the container shares
    /// another one's network, `listed` must hold all containers.
    pub(super) async fn container_to_instance(
        &mut self,
        container: &Container,
        listed: &[Container],
    ) -> Option<Instance> {
        let id = short_id(&container.id);
        let event_override = self.tracked.unexpired_event_state(id, Instant::now());
        if container.is_restarting() {
            self.record_container_restart(container, container.exit_code().unwrap_or_default())
                .await;
        }
        // An event takes precedence over the listing, which may be older.
        let resumed;
        let container = match event_override {
            Some(ReportedState::Resumed) => {
                resumed = container.clone_as_unpaused();
                &resumed
            }
            Some(ReportedState::Killed | ReportedState::Ended) => {
                return self.announced_crash(id).cloned();
            }
            _ if container.is_restarting() => return self.find_crashed_instance(container).await,
            _ => container,
        };
        let called = self.relabel_aliased_one_off(container).await;
        let container = called.as_ref().unwrap_or(container);
        let owner = match self.network_owner(container, listed).await {
            ControlFlow::Continue(owner) => owner,
            ControlFlow::Break(instance) => return instance,
        };
        let (container, unpublishable) = self.with_corrected_ports(container, owner);
        self.build_instance(&container, listed, event_override, &unpublishable)
            .await
    }

    /// Returns the container with corrections for the ports that Docker's listing omits or
    /// misstates. Also returns the ports that no `-p` option can publish on this host's address. If
    /// the container shares another container's network, `owner` is that other container.
    fn with_corrected_ports<'a>(
        &self,
        container: &'a Container,
        owner: Option<&Container>,
    ) -> (Cow<'a, Container>, Vec<u16>) {
        let mut container = Cow::Borrowed(container);
        if let Some(owner) = owner {
            container = Cow::Owned(container.with_network_of(owner));
        }
        if self.client.port_bindings_are_dual_stack() {
            container = Cow::Owned(container.with_dual_stack_bindings());
        }
        // Treat ports that cannot be published on this host's address as unpublished.
        let unpublishable = labels::unpublishable_ports(&container, self.config.advertise_ip);
        if !unpublishable.is_empty() {
            container = Cow::Owned(container.with_unpublished_ports(&unpublishable));
        }
        (container, unpublishable)
    }

    /// Converts a container that has not exited to an instance. Finds out how this host reaches its
    /// unpublished ports, reads its labels, and reports its problems.
    async fn build_instance(
        &mut self,
        container: &Container,
        listed: &[Container],
        event_override: Option<ReportedState>,
        unpublishable: &[u16],
    ) -> Option<Instance> {
        let id = short_id(&container.id);
        let is_stopping = event_override == Some(ReportedState::Stopping);
        let is_paused = container.is_paused() || event_override == Some(ReportedState::Paused);
        self.start_socket_observer(container).await;
        let private = self
            .resolve_private_access(container, is_stopping || is_paused)
            .await;
        // Add the ports that Docker's inspection shows but its listing leaves out.
        let exposing = private.as_ref().map(|private| {
            labels::with_ports_omitted_from_listing(container, &private.details.ports)
        });
        let container = exposing.as_ref().unwrap_or(container);
        let context = labels::ConversionContext {
            private_ip: private.as_ref().map(|private| private.ip),
            unreachable: private
                .as_ref()
                .map_or(&[], |private| &private.reachability.unreachable),
            observed: private.as_ref().map_or(&[], |private| &private.observed),
            ..self.config.conversion_context()
        };
        let mut mapped = labels::to_instance(container, context);
        if let Some(instance) = &mut mapped.instance {
            self.compose_projects
                .drop_removed_services(container, &mut instance.record.tags);
            if has_docker_check(instance) {
                let listed = instance.docker_health.take();
                instance.docker_health = self.fetch_docker_health(&container.id, listed).await;
            }
        }

        let stopping = is_stopping.then(|| self.stopping_notice(id));
        let (isolation, required) = self
            .diagnose_by_inspection(container, private.as_ref(), &mut mapped.warnings)
            .await;
        let state = stopping.or(isolation);
        let health = mapped
            .instance
            .as_ref()
            .and_then(|instance| instance.docker_health.as_ref());
        // Compute one set of changes that fixes all problems, so that the user only has to recreate
        // the container once.
        let correction = ContainerCorrection::for_container(
            container,
            self.config.conversion_context(),
            health,
            required,
        );
        let has_users = self.is_network_shared(&container.id)
            || listed
                .iter()
                .any(|other| other.network_namespace_owner() == Some(&container.id));
        let (remedy, command) = self.suggest_fix(container, &correction, has_users).await;
        let ignored = self.image_labels.ignored(&container.id);
        let is_command_refused = ignored.is_some_and(|ignored| ignored.has_command);
        // The image's other labels lack the service that they describe. That is no further mistake.
        let is_unwanted = ignored.is_some() && !self.is_discoverable_service(container);
        let config_error =
            problems::config_problem(container, &mapped.warnings).filter(|_| !is_unwanted);
        let mut faults = Vec::from_iter(self.image_labels.ignored_problem(container));
        faults.extend(
            config_error.map(|problem| problem.with_remedy(&remedy).with_command(&command)),
        );
        let mut unreachable =
            private.and_then(|private| private.unreachable_problem(container, &remedy, &command));
        let mut is_unreachable = unreachable.is_some();
        // A container that has just exited is unreachable too, but that is not a configuration
        // error.
        if unreachable.is_some() && self.may_have_exited(&container.id).await {
            unreachable = None;
            // Ports that are unreachable because the container is stopping must not fail its health
            // check.
            is_unreachable = !is_stopping;
        }
        faults.extend(unreachable);
        faults.extend(self.reachability_problems(container, unpublishable, is_paused));
        // Report the diagnostics before the early return below, because the user needs to know why
        // a container was rejected.
        self.report
            .set_diagnostics(id, &container.name_with_short_id(), state, faults);

        let mut instance = mapped.instance?;
        instance.is_leaving |= is_stopping || is_paused;
        instance.is_unlabelled |= is_unwanted;
        self.add_observed_sockets(container, &mut instance);
        instance.hints = TroubleshootingHints {
            inspect_command: problems::logs_command(container),
            remedy,
            command,
            is_new: container.is_up_under_a_minute(),
            is_restarting: self.is_in_restart_loop(id),
            is_unreachable,
            is_command_refused,
        };
        if let Some(previous) = self.announced.get(id) {
            keep_previous_port_order(&mut instance, previous);
        }
        Some(instance)
    }

    /// Returns the problems that make a container unreachable and that changing its labels cannot
    /// fix.
    fn reachability_problems(
        &self,
        container: &Container,
        unpublishable: &[u16],
        is_paused: bool,
    ) -> Vec<Problem> {
        let mut faults = Vec::new();
        if !self.config.has_gossip_key
            && let Some(port) = unpublishable.first()
        {
            faults.push(problems::unpublishable_problem(
                container,
                *port,
                self.config.advertise_ip,
            ));
        }
        if is_paused && !labels::is_unconfigured(container, &self.config.naming) {
            let command = format!("docker unpause {}", shell_quote(container.display_name()));
            faults
                .push(problems::container_warning(container, PAUSED_NOTICE).with_command(command));
        }
        faults
    }

    /// Adds to `warnings` the configuration errors that take extra Docker requests to detect.
    ///
    /// Returns an informational notice if the container is on an isolated network and needs no fix.
    /// Also returns the edits that the container's suggested fix must include.
    async fn diagnose_by_inspection(
        &mut self,
        container: &Container,
        private: Option<&PrivatePortReachability>,
        warnings: &mut Vec<Diagnostic>,
    ) -> (Option<String>, Vec<ContainerEdit>) {
        let isolation = self.diagnose_isolated_network(container).await;
        let misplaced = self.diagnose_env_vars(container).await;
        let mut required = Vec::new();
        for diagnostic in isolation.iter().chain(&misplaced) {
            required.extend_from_slice(&diagnostic.edits);
        }
        if let Some(private) = private {
            required.extend(private.port_publishing_edits(container));
        }
        warnings.extend(misplaced);
        match isolation {
            Some(Diagnostic { text, edits }) if edits.is_empty() => (Some(text), required),
            isolation => {
                warnings.extend(isolation);
                (None, required)
            }
        }
    }

    fn stopping_notice(&self, id: &str) -> String {
        let until = self
            .tracked
            .get(id)
            .and_then(TrackedContainer::event_state_expires_at);
        let now = Instant::now();
        let left = until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        format!(
            "it received a stop signal and gets no new connections, unless its service has no other \
             instance; if it still runs at {}, it counts as running again, because Docker does not \
             report a longer grace period (`docker stop -t`)",
            rfc3339_from_now(left)
        )
    }

    /// Returns the result and output of the container's Docker health check. A container listing
    /// lacks the output, and with Podman also the result. The container is therefore inspected once
    /// for each new result.
    async fn fetch_docker_health(
        &mut self,
        id: &str,
        listed: Option<DockerHealthResult>,
    ) -> Option<DockerHealthResult> {
        let short = short_id(id);
        let is_starting = listed
            .as_ref()
            .is_some_and(|health| health.healthy.is_none());
        let health = &mut self.tracked.entry(id).health;
        if !is_starting
            && matches!(health, LastKnownDockerHealth::Unknown)
            && let Some(container) = self.client.inspect_container_or_log(id).await
        {
            *health = container.health.map_or(
                LastKnownDockerHealth::NoCheck,
                LastKnownDockerHealth::Checked,
            );
        }
        match (listed, health.clone()) {
            (Some(listed), LastKnownDockerHealth::Checked(DockerHealthResult { output, .. })) => {
                Some(DockerHealthResult { output, ..listed })
            }
            (Some(listed), _) => Some(listed),
            (None, LastKnownDockerHealth::Checked(inspected)) => Some(inspected),
            (None, LastKnownDockerHealth::NoCheck) => None,
            // Neither the listing nor an inspection gave a result, so keep the last announced
            // health.
            (None, LastKnownDockerHealth::Unknown) => {
                let previous = self.announced.get(short);
                let previous = previous.map(|instance| instance.docker_health.clone());
                previous.unwrap_or_else(|| Some(DockerHealthResult::default()))
            }
        }
    }

    /// Reports a container whose entry in Docker's listing could not be decoded, and returns its
    /// last known instance.
    pub(super) fn handle_undecodable(
        &mut self,
        skipped: &UndecodableContainer,
    ) -> Option<Instance> {
        let id = skipped.id.as_deref().map_or("", short_id);
        let name = if id.is_empty() { "a container" } else { id };
        let summary = format!("{name} is ignored, its description cannot be decoded");
        let problem = Problem::warning("docker", summary)
            .with_subject(name)
            .with_cause(&skipped.reason);
        self.report.set_diagnostics(id, name, None, vec![problem]);
        let previous = self.announced.get(id).cloned();
        previous.filter(|_| {
            self.tracked
                .unexpired_event_state(id, Instant::now())
                .is_none()
        })
    }
}

/// Whether the instance's health follows Docker's own health check.
pub(super) fn has_docker_check(instance: &Instance) -> bool {
    instance.check.kind.as_deref() == Some(labels::DOCKER_HEALTH_CHECK_KIND)
}

/// The notice that the diagnostics show for a paused container.
const PAUSED_NOTICE: &str =
    "it is paused and gets no new connections, unless its service has no other instance";

/// Keeps the previous port order if the ports are the same. Docker may reorder them after any state
/// change, which must not change the record.
fn keep_previous_port_order(instance: &mut Instance, previous: &Instance) {
    if sorted_ports(instance) == sorted_ports(previous) {
        instance.record.ports.clone_from(&previous.record.ports);
    }
}

fn sorted_ports(instance: &Instance) -> Option<Vec<Port>> {
    let mut ports = instance.record.ports.clone()?;
    ports.sort_unstable();
    Some(ports)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::{default_context, parse};

    #[test]
    fn port_order_is_no_change() {
        let instance = |ports: [u16; 2]| {
            let port = |number| json!({"PrivatePort": number, "PublicPort": number, "Type": "tcp"});
            let container = parse(json!({"Id": "aaaaaaaaaaaa", "Ports": ports.map(port)}));
            let mapped = labels::to_instance(&container, default_context());
            mapped.instance.unwrap()
        };
        let first = instance([80, 443]);
        let mut swapped = instance([443, 80]);
        keep_previous_port_order(&mut swapped, &first);
        assert_eq!(swapped, first);
        let mut other = instance([443, 81]);
        keep_previous_port_order(&mut other, &first);
        assert_eq!(other, instance([443, 81]));
    }
}
