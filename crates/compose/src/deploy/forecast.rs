//! The containers that `up` would replace, from a dry run of Compose.
//!
//! Only Compose knows all reasons: settings, images, joined containers, networks and volumes. Its report is a text for people,
//! so one that mentions none of the running containers is an error, and never means "unchanged".

use std::collections::BTreeMap;

use docker::ContainerState;
use documents::selection::SHORT_ID_CHARS;
use problem::Problem;

use super::{changes::Changes, engine::DockerEngine, release::Release};
use crate::{
    Failure, failure::failure, programs::process::run_for_messages,
    project::container::LocalContainer,
};

pub(super) async fn changes(
    engine: &DockerEngine,
    release: &Release<'_>,
) -> Result<Changes, Failure> {
    let services = Vec::from_iter(release.services().filter(|name| release.replicas(name) > 0));
    let mut compared = Vec::from_iter(release.plan.containers);
    compared.retain(|container| services.contains(&container.service.as_str()));
    if services.is_empty() {
        return Ok(Changes::default());
    }
    let mut words = engine.compose(&[
        "--dry-run",
        "up",
        "--no-start",
        "--no-build",
        "--pull=never",
    ]);
    for name in &services {
        // Compose would remove surplus containers, and not say whether they are outdated.
        let count = release.containers(name).count();
        if count > release.replicas(name) && release.service(name).container_name.is_none() {
            words.push(format!("--scale={name}={count}"));
        }
    }
    words.extend(services.iter().map(ToString::to_string));
    let report = run_for_messages(&words).await;
    let report = report.map_err(|cause| {
        failure(
            "Compose rejects the release, so nothing was changed",
            &cause,
        )
    })?;
    parse(&report, &compared)
}

pub(crate) fn parse(report: &str, containers: &[&LocalContainer]) -> Result<Changes, Failure> {
    let mut changes = Changes::default();
    let mut events = BTreeMap::<&str, Vec<&str>>::new();
    for line in report.lines() {
        let words = line.split_whitespace();
        let mut words = words.skip_while(|word| !["Container", "Network"].contains(word));
        match (words.next(), words.next(), words.next()) {
            (Some("Network"), Some(network), Some("Removed")) => {
                return Err(changed_network(network));
            }
            (Some("Network"), _, Some("Creating" | "Created")) => changes.creates_network = true,
            (Some("Container"), Some(name), Some(event)) => {
                events.entry(name).or_default().push(event);
            }
            _ => {}
        }
    }
    // Compose is silent on a current container that does not run, such as one between two restarts.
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
        return Err(failure("cannot tell which services have changed", &cause));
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

/// Whether Compose was killed before it gave the container its name.
fn has_temporary_name(container: &LocalContainer) -> bool {
    let prefix = container
        .name
        .split_once('_')
        .map_or("", |(prefix, _)| prefix);
    prefix.len() == SHORT_ID_CHARS && prefix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn changed_network(network: &str) -> Failure {
    let problem = Problem::failed(
        "compose",
        format!("the network {network} has new settings, so nothing was changed"),
    )
    .because("Compose would stop all its containers at once")
    .fix("give the changed network a new name in the Compose file, or accept the outage")
    .run("sidecar compose && docker compose up -d");
    Failure::of(problem)
}
