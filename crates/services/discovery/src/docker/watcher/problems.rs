//! Reports container problems: invalid labels (with a command that fixes them), crashes, restart
//! loops, and services that have containers in several Compose projects.
//!
//! A restart loop raises one warning on its host, which clears once the container has run for 60 to
//! 90 s.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use catalog::Timestamp;
use docker::{Container, ContainerListing, DaemonError, short_id};
use problem::{Problem, shell_quote};
use sys::text::format_list;
use tokio::time::{Instant, timeout_at};

use super::{
    super::{
        compose,
        correction::ContainerCorrection,
        labels::{self, variables},
        project,
        run_command::{self, NoCommand},
    },
    DockerWatcher,
};
use crate::{ContainerEdit, Diagnostic, describe_exit};

/// How long a container must run for its restart loop to count as over. This is Docker's maximum
/// restart delay.
const RECOVERY_UPTIME: Duration = Duration::from_secs(60);
/// Maximum number of errors listed in a container's problem, and the maximum length of each in
/// characters.
const ERRORS_PER_PROBLEM_MAX: usize = 8;
const LABEL_ERROR_CHARS_MAX: usize = 400;

impl DockerWatcher {
    /// Returns a description of how to fix a container's configuration, and a shell command that
    /// does so (empty if there is none). `has_users` is whether other containers share this
    /// container's network.
    pub(super) async fn suggest_fix(
        &mut self,
        container: &Container,
        correction: &ContainerCorrection,
        has_users: bool,
    ) -> (String, String) {
        let remedy = format!("recreate it {correction}");
        if *correction == ContainerCorrection::default() {
            return (
                "recreate the container with corrected settings".to_owned(),
                String::new(),
            );
        } else if let Some(advice) = correction.orchestrator_remedy(container) {
            return advice;
        } else if has_users {
            return (
                format!("{remedy}, and then the containers that use its network"),
                String::new(),
            );
        }
        let key = (container.name_with_short_id(), remedy.clone());
        if let Some((known_key, advice)) = &self.tracked.entry(&container.id).cached_fix
            && *known_key == key
        {
            return advice.clone();
        }
        let described = timeout_at(
            self.inspect_deadline,
            self.client.inspect_raw_with_image(&container.id),
        )
        .await;
        // If the inspection failed or timed out, the next listing retries it.
        let Ok(Ok((old, image))) = described else {
            return (remedy, String::new());
        };
        let advice = match run_command::recreate_command(
            &old,
            &image,
            correction,
            self.config.naming.service_name_label(),
        ) {
            Ok(line) => (
                format!("{remedy} (files outside volumes stay in the old, stopped container)"),
                line,
            ),
            Err(NoCommand::RemovesItself) => (
                format!("{remedy}; first copy the files that you need, since --rm deletes them"),
                String::new(),
            ),
            Err(NoCommand::LostSetting(setting)) => (
                format!("{remedy}, and keep this setting: {setting}"),
                String::new(),
            ),
        };
        self.tracked.entry(&container.id).cached_fix = Some((key, advice.clone()));
        advice
    }

    /// Returns a diagnostic for environment variables that were meant as labels. Reading the
    /// variables needs an inspection, so this is done once per container, and only if the container
    /// lacks a service name or a service port.
    pub(super) async fn diagnose_env_vars(&mut self, container: &Container) -> Option<Diagnostic> {
        let is_named = self.config.naming.service_name(container) != container.image();
        let has_ports = container.has_service_port_labels()
            || project::multi_host_service_name(container).is_some();
        if (is_named && has_ports) || labels::is_hidden_from_discovery(container) {
            return None;
        }
        let known = &mut self.tracked.entry(&container.id).variables;
        if known.is_none() && Instant::now() < self.inspect_deadline {
            let request = self.client.inspect_container(&container.id);
            // If the inspection fails, the next container listing retries it.
            let described = timeout_at(self.inspect_deadline, request)
                .await
                .ok()?
                .ok()?;
            *known = Some(variables::select_label_like_variables(
                &described.config.env,
            ));
        }
        variables::diagnose_misplaced_labels(container, known.as_ref()?, &self.config.naming)
    }

    /// Handles a container's start event by recording whether Docker's restart policy caused the
    /// start. The preceding exit event cannot show this, because Docker only decides on a restart
    /// after sending that event.
    pub(super) async fn record_policy_restart(&mut self, id: &str) {
        let crash = self
            .announced_crash(short_id(id))
            .and_then(|instance| instance.crash.as_ref());
        let code = crash.map(|crash| crash.exit_code);
        let stopped = self.tracked.get(id).filter(|tracked| tracked.is_stopped);
        if let Some(code) = code.or_else(|| stopped.map(|tracked| tracked.exit_code))
            && self
                .client
                .inspect_container_details(id)
                .await
                .is_ok_and(|container| container.is_restarted)
            && let Ok(listing) = self.list_one(id).await
            && let Some(container) = listing.containers.first()
        {
            self.record_container_restart(container, code).await;
        }
    }

    /// Whether a container is in a restart loop.
    pub(super) fn is_in_restart_loop(&self, id: &str) -> bool {
        self.tracked
            .get(id)
            .is_some_and(|tracked| tracked.restart.is_some())
    }

    /// Whether the container may have exited since it was listed, in which case a failed connection
    /// says nothing about its network.
    pub(super) async fn may_have_exited(&self, id: &str) -> bool {
        if self.is_in_restart_loop(id) {
            return true;
        }
        let container = match self.client.inspect_container_details(id).await {
            Ok(container) => container,
            Err(error) => return matches!(error, DaemonError::NotFound { .. }),
        };
        // Also check for a recent exit, since the events for the container's first exit and restart
        // may not have been handled yet.
        let lately = Timestamp::from(SystemTime::now()).minus(RECOVERY_UPTIME);
        container.ended_at.is_some_and(|at| {
            container.process.is_none()
                || (container.is_restarted && Timestamp::from_unix_nanos(at.into()) > lately)
        })
    }

    /// Whether a container is in a restart loop, and was neither stopped nor removed.
    pub(super) async fn is_still_in_restart_loop(&mut self, id: &str) -> bool {
        let is_listed = |listing: ContainerListing| !listing.containers.is_empty();
        self.is_in_restart_loop(id)
            && self
                .client
                .list_running_by_id(id)
                .await
                .is_ok_and(is_listed)
    }

    /// Records that Docker is restarting a container that exited with this code.
    pub(super) async fn record_container_restart(&mut self, container: &Container, code: i64) {
        // Exit code 0 may be intentional: many workers exit after some time or some jobs, and rely
        // on their restart policy.
        let is_intended = code == 0
            && !container.has_service_port_labels()
            && Box::pin(self.client.fetch_last_container_run(&container.id))
                .await
                .succeeded_after_min_duration();
        if is_intended || !self.is_discoverable_service(container) {
            return;
        }
        let (subject, service) = (
            container.name_with_short_id(),
            self.config.naming.service_name(container),
        );
        let id = short_id(&container.id);
        let summary = format!("container {subject} of service {service:?} exits and is restarted");
        let problem = Problem::warning("check", summary).with_subject(id);
        let exit = describe_exit(code, self.tracked.entry(id).is_out_of_memory);
        let problem = problem
            .with_cause(format!("it {exit}"))
            .with_command(logs_command(container));
        self.tracked.entry(id).restart = Some((Instant::now() + RECOVERY_UPTIME, problem));
        self.publish_exit_problems();
    }

    /// Publishes the problems of containers that have exited.
    pub(super) fn publish_exit_problems(&mut self) {
        let crashed = self
            .announced
            .iter()
            .filter(|(id, _)| !self.is_in_restart_loop(id));
        let crashes = crashed.filter_map(|(id, instance)| {
            let (crash, service) = (instance.crash.as_ref()?, &instance.record.name);
            let name = &crash.container;
            let summary = format!("container {name} ({id}) of service {service:?} has crashed");
            let problem = Problem::warning("check", summary)
                .with_subject(id)
                .with_cause(crash);
            Some(match crash.kept_until {
                Some(_) => problem.with_remedy(
                    "start a new container; this warning ends an hour after the crash",
                ),
                None => problem.with_command(format!("docker start {}", shell_quote(name))),
            })
        });
        let restarts = self
            .tracked
            .iter()
            .filter_map(|(_, tracked)| tracked.restart.as_ref());
        let restarts = restarts.map(|(_, problem)| problem.clone());
        let problems: Vec<Problem> = restarts.chain(crashes).collect();
        self.exits.replace_problems(problems);
    }

    /// Publishes the problems of Compose projects, such as a service with running containers in
    /// several projects. Also publishes this host's projects and its plain Compose services, which
    /// may duplicate a service of a multi-host project.
    pub(super) fn publish_compose_projects(&mut self) {
        let instances = self.announced.values();
        let containers = instances
            .filter(|instance| {
                instance.crash.is_none() && labels::has_service_name_or_port(instance)
            })
            .filter_map(|instance| Some((&*instance.record.name, instance.project.as_deref()?)));
        let mut problems = compose::shared_service_warnings(containers);
        problems.extend(self.unreadable_placement_problem());
        problems.extend(self.invisible_processes_problem());
        self.projects.replace_problems(problems);
        let projects = self.compose_projects.local_compose_status();
        let instances = self.announced.values();
        let unshared = instances
            .filter(|instance| {
                instance.crash.is_none() && !instance.record.tags.is_in_compose_project()
            })
            .filter_map(|instance| instance.compose_service.clone())
            .filter(|service| !projects.uncovered.contains_key(service))
            .collect();
        self.config.host_tx.send_if_modified(|host| {
            let is_changed =
                host.plain_compose_services != unshared || host.compose_issues != projects;
            host.plain_compose_services = unshared;
            host.compose_issues = projects;
            is_changed
        });
    }
}

/// A warning about a container.
pub(super) fn container_warning(container: &Container, fault: &str) -> Problem {
    let subject = container.name_with_short_id();
    Problem::warning("docker", format!("container {subject}: {fault}")).with_subject(subject)
}

/// Combines a container's diagnostics into one problem, without a remedy; `None` if there are none.
pub(super) fn config_problem(container: &Container, diagnostics: &[Diagnostic]) -> Option<Problem> {
    let truncated = |diagnostic: &Diagnostic| {
        diagnostic
            .text
            .chars()
            .take(LABEL_ERROR_CHARS_MAX)
            .collect()
    };
    let texts: Vec<String> = diagnostics
        .iter()
        .take(ERRORS_PER_PROBLEM_MAX)
        .map(truncated)
        .collect();
    // The details are confidential: a diagnostic may quote `HealthCheckArgs`, and the remedy
    // repeats the container's whole configuration.
    let headline = container_warning(container, &public_summary(container, diagnostics)).what;
    (!texts.is_empty())
        .then(|| container_warning(container, &texts.join("; ")).confidential(&headline))
}

/// Names the labels and ports that the diagnostics would change. It quotes no value, so any reader
/// may see it.
fn public_summary(container: &Container, diagnostics: &[Diagnostic]) -> String {
    let [mut wrong, mut missing, mut unpublished] = [const { BTreeSet::new() }; 3];
    for edit in diagnostics.iter().flat_map(|diagnostic| &diagnostic.edits) {
        match edit {
            ContainerEdit::Label(name, _) if container.label(name).is_some() => {
                wrong.insert(name.clone())
            }
            ContainerEdit::Label(name, _) => missing.insert(name.clone()),
            ContainerEdit::Publish(port, _) => unpublished.insert(port.to_string()),
        };
    }
    let faults = [
        ("has the wrong label", wrong),
        ("lacks the label", missing),
        ("does not publish the port", unpublished),
    ];
    let faults = faults.iter().filter(|(_, names)| !names.is_empty());
    let faults = Vec::from_iter(faults.map(|(fault, names)| {
        let plural = if names.len() == 1 { "" } else { "s" };
        format!("{fault}{plural} {}", format_list(names))
    }));
    match faults.is_empty() {
        true => "its labels or ports have a mistake".to_owned(),
        false => format!("it {}", faults.join(" and ")),
    }
}

/// Builds the problem for a port that Docker cannot publish on this host's address
/// ([`labels::unpublishable_ports`]), when there is no tunnel to reach it either.
pub(super) fn unpublishable_problem(
    container: &Container,
    port: u16,
    advertise_ip: IpAddr,
) -> Problem {
    container_warning(container, &format!(
        "other hosts cannot reach its port {port}, because its network does not publish it at {advertise_ip}, \
         this host's address, and without a gossip key there is no tunnel"
    ))
        .with_remedy("start all agents with the join line that this command prints")
        .with_command("sidecar join-token")
}

/// The command that shows the log of a container.
pub(super) fn logs_command(container: &Container) -> String {
    format!("docker logs {}", shell_quote(container.display_name()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::parse;

    #[test]
    fn other_hosts_see_the_names_of_wrong_labels_but_no_value() {
        let labels = json!({"HealthCheckArgs": "secret", "ServicePort_8080": "9501"});
        let container = parse(json!({"Id": "a1", "Names": ["/shop"], "Labels": labels}));
        let found = || Diagnostic::new("secret");
        for (diagnostic, expected) in [
            (found(), "its labels or ports have a mistake"),
            (
                found().set_label("HealthCheckArgs", "secret"),
                "it has the wrong label HealthCheckArgs",
            ),
            (
                found()
                    .with_label_removal_fix("ServicePort_8080")
                    .set_label("ServicePort_80", 9501),
                "it has the wrong label ServicePort_8080 and lacks the label ServicePort_80",
            ),
            (
                found()
                    .with_edit(ContainerEdit::Publish(80, "80".into()))
                    .with_edit(ContainerEdit::Publish(81, "81".into())),
                "it does not publish the ports 80, 81",
            ),
        ] {
            let problem = config_problem(&container, &[diagnostic]).unwrap();
            let headline = format!("container shop (a1): {expected}");
            assert_eq!(problem.headline.as_deref(), Some(&*headline));
        }
    }
}
