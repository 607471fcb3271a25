//! Predicts which containers `docker compose up` would replace, using a dry run.
//!
//! Only Compose knows all the reasons: settings, images, joined containers, networks and volumes.
//! Its output is meant for humans, so output that mentions none of the running containers is
//! treated as an error, never as "unchanged".

use std::collections::BTreeMap;

use api_types::selection::SHORT_ID_CHARS;
use docker::ContainerState;
use futures_util::future::try_join_all;
use problem::{Error, Problem};

use super::{
    changes::DeployChanges, daemon_client::DaemonClient, effects::DaemonApi as _, images::image_id,
    version::ProjectVersion,
};
use crate::{
    compose_cli::process::run_capturing_output,
    errors::command_error,
    override_file::recreation::has_current_settings,
    project::{LocalContainer, Project},
};

/// Finds the outdated containers with a Compose dry run. `has_provided_images` says whether images
/// were already built and pulled. If not, a container whose new image is missing counts as
/// outdated.
pub(super) async fn predict_changes(
    daemon: &DaemonClient,
    version: &ProjectVersion<'_>,
    has_provided_images: bool,
) -> Result<DeployChanges, Error> {
    let services = Vec::from_iter(
        version
            .services()
            .filter(|name| version.replica_count(name) > 0),
    );
    let mut compared = Vec::from_iter(version.plan.containers);
    compared.retain(|container| services.contains(&container.service.as_str()));
    if services.is_empty() || are_known_up_to_date(version, &compared) {
        return Ok(DeployChanges::default());
    }
    let overrides = override_without_secrets(version.project);
    let extra_file = (!overrides.is_empty()).then_some("--file=-");
    let mut line = daemon
        .plain_compose_command(extra_file.as_slice())
        .with_args([
            "--dry-run",
            "up",
            "--no-start",
            "--no-build",
            "--pull=never",
        ]);
    for name in &services {
        let count = version.containers_before_deploy(name).count();
        if !has_provided_images && count > 0 && image_id(daemon, version, name).await.is_none() {
            // Compose cannot simulate a replacement without the image. Simulate scaling to zero
            // instead, which also makes the containers show up as outdated.
            line.args.push(format!("--scale={name}=0"));
        } else if count > version.replica_count(name)
            && version.service(name).container_name.is_none()
        {
            // Keep the current number of containers. Otherwise Compose would remove the surplus
            // ones without saying whether they are outdated.
            line.args.push(format!("--scale={name}={count}"));
        }
    }
    let report = run_capturing_output(&line.with_args(services), overrides.as_bytes()).await;
    let report = report.map_err(|cause| {
        command_error(
            "`docker compose up --dry-run` failed, so nothing was changed",
            &cause,
        )
    })?;
    let mut changes = match parse_dry_run_output(&report, &compared) {
        // The output mentions no container. That happens if the only running container has exited
        // since the deploy listed it. Inspect the containers again, and parse the output against
        // their current state.
        Err(_) if !report.contains("Container ") => {
            let present = try_join_all(
                compared
                    .iter()
                    .map(|container| daemon.inspect(&container.id)),
            )
            .await?;
            parse_dry_run_output(&report, &Vec::from_iter(&present))?
        }
        result => result?,
    };
    // Some Compose versions include dependencies in the config hash, and so also report the
    // dependents of a changed service as outdated. The dependents call that service through a
    // stand-in and need no restart. So keep those that are otherwise unchanged.
    if daemon.hashes_dependencies {
        for container in compared {
            if changes.outdated.contains(&container.id)
                && is_container_up_to_date(daemon, version, container).await
            {
                changes.outdated.remove(&container.id);
            }
        }
    }
    Ok(changes)
}

/// Whether all `containers` are known to be up to date, so that the Compose dry run can be skipped.
/// This is possible only during `sidecar up`, whose preflight checks have already done a dry run
/// that compared images, networks and volumes. Anything that can have changed since then shows in
/// the config hashes.
fn are_known_up_to_date(version: &ProjectVersion<'_>, containers: &[&LocalContainer]) -> bool {
    let plan = version.plan;
    let Some(outdated) = plan
        .stage
        .as_ref()
        .and_then(|stage| stage.outdated.as_ref())
    else {
        return false;
    };
    plan.recreated.is_empty()
        && containers.iter().all(|container| {
            !outdated.contains(&container.id)
                && has_current_settings(plan, container)
                && !has_temporary_name(container)
        })
}

/// Returns a Compose override that removes the secrets and configs that Compose copies into
/// containers. The dry run of Compose 2.26 fails on them. Their contents do not affect a service's
/// config hash.
fn override_without_secrets(project: &Project) -> String {
    let mut text = String::new();
    for (section, declared) in [("secrets", &project.secrets), ("configs", &project.configs)] {
        let entries = declared.as_object().into_iter().flatten();
        let copied = entries
            .filter(|(_, entry)| entry["environment"].is_string() || entry["content"].is_string());
        let overrides = Vec::from_iter(
            copied.map(|(name, _)| format!("{name:?}: !override {{file: /dev/null}}")),
        );
        if !overrides.is_empty() {
            text += &format!("{section}: {{{}}}\n", overrides.join(", "));
        }
    }
    text
}

async fn is_container_up_to_date(
    daemon: &DaemonClient,
    version: &ProjectVersion<'_>,
    container: &LocalContainer,
) -> bool {
    let (name, service) = (&container.service, version.service(&container.service));
    let calls_directly = service.depends_on.keys().any(|other| {
        version.plan.local.contains(other.as_str())
            && !version.is_job(other)
            && !version.is_announced_to_cluster(other)
    });
    has_current_settings(version.plan, container)
        && !calls_directly
        && !has_temporary_name(container)
        && image_id(daemon, version, name).await.as_ref() == Some(&container.image_id)
}

pub(crate) fn parse_dry_run_output(
    report: &str,
    containers: &[&LocalContainer],
) -> Result<DeployChanges, Error> {
    let mut changes = DeployChanges::default();
    let mut events = BTreeMap::<&str, Vec<&str>>::new();
    for line in report.lines() {
        let words = line.split_whitespace();
        let mut words = words.skip_while(|word| !["Container", "Network"].contains(word));
        match (words.next(), words.next(), words.next()) {
            (Some("Network"), Some(network), Some("Removed")) => {
                return Err(changed_network_error(network));
            }
            (Some("Network"), _, Some("Creating" | "Created")) => changes.creates_network = true,
            (Some("Container"), Some(name), Some(event)) => {
                events.entry(name).or_default().push(event);
            }
            _ => {}
        }
    }
    // Compose prints nothing about an up-to-date container that is not running, such as one between
    // two restarts.
    let is_steady = |container: &&&LocalContainer| {
        container.status == ContainerState::Running && container.restarts == 0
    };
    if let Some(container) = containers
        .iter()
        .find(is_steady)
        .filter(|_| events.is_empty())
    {
        let cause = format!(
            "`docker compose --dry-run up` does not mention the container {}",
            container.name
        );
        return Err(command_error(
            "cannot tell which services have changed",
            &cause,
        ));
    }
    for container in containers {
        let events = events
            .get(container.name.as_str())
            .map_or(&[][..], Vec::as_slice);
        if events.contains(&"Recreate")
            || events.contains(&"Removing")
            || has_temporary_name(container)
        {
            changes.outdated.insert(container.id.clone());
        }
    }
    Ok(changes)
}

/// Whether the container has the temporary name that Compose uses while recreating a container.
/// That name remains if Compose was killed midway.
fn has_temporary_name(container: &LocalContainer) -> bool {
    let prefix = container
        .name
        .split_once('_')
        .map_or("", |(prefix, _)| prefix);
    prefix.len() == SHORT_ID_CHARS && prefix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn changed_network_error(network: &str) -> Error {
    let what =
        format!("cannot apply the new settings of the network {network}, so nothing was changed");
    let problem = Problem::failed("compose", what)
        .with_cause("Compose would stop all containers in that network at once to recreate it")
        .with_remedy(
            "rename the network in the Compose file; or, to accept the downtime, run `sidecar \
             compose` with the changed file on the host, and then the command that it prints",
        );
    problem.into()
}
