//! Explanation of an argument that matches nothing in the cluster: similar names, and related containers and remarks
//! of this host.

use super::{
    Part,
    world::{World, mentions},
};
use crate::client::selection::similar;
use discovery::docker::ContainerDiagnosis;
use problem::{Finding, shell_word};

/// Maximum number of remarks to show.
const REMARKS_MAX: usize = 16;

pub(super) fn explain(subject: &str, world: &World) -> Part {
    let mut steps = Vec::new();
    let containers = world.containers.iter();
    let missed: Vec<Finding> = containers
        .filter(|it| it.name == subject || it.service == subject || it.id == subject)
        .take(REMARKS_MAX)
        .map(container)
        .collect();
    let is_container = !missed.is_empty();
    steps.extend(missed);
    let remarks = world.local.remarks.iter();
    let mentioned = remarks.filter(|it| {
        let remarks = it.remarks.iter().any(|remark| mentions(remark, subject));
        remarks || mentions(&it.subject, subject)
    });
    for it in mentioned.take(REMARKS_MAX) {
        for remark in &it.remarks {
            let what = format!("{} ({}): {remark}", it.subject, it.source);
            steps.push(Finding::warning("remark", what));
        }
    }
    for (name, source) in &world.local.sources {
        if let Some(trouble) = &source.trouble {
            steps.push(
                Finding::warning("source", format!("{name} is {}", source.state))
                    .because(trouble.clone())
                    .fix("sidecar doctor"),
            );
        }
    }
    let mut names: Vec<&str> = world.instances.iter().map(|it| it.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    let meant = similar(subject, &names);
    let finding = Finding::failed("record", "no host in the cluster announces it");
    steps.push(match meant.as_slice() {
        _ if is_container => finding.because("no service has exactly this name"),
        [] if world.local.sources.is_empty() => finding
            .because("no service has a similar name, and this host has no discovery source")
            .fix("sidecar doctor"),
        [] => {
            let list = match world.has_pods() {
                true => "kubectl get pods --all-namespaces --label-columns ServiceName",
                false => "docker ps",
            };
            finding
                .because("no service has a similar name")
                .fix(format!(
                    "check that the container runs and publishes a port: {list}; to list all services: \
                     sidecar services"
                ))
        }
        meant => finding
            .because(format!("similar names: {}", meant.join(", ")))
            .fix(format!("sidecar explain {}", shell_word(meant[0]))),
    });
    Part::of(format!("{subject:?}"), steps)
}

/// Explains why a container of this host is not announced.
pub(super) fn container(container: &ContainerDiagnosis) -> Finding {
    let ContainerDiagnosis {
        name, id, service, ..
    } = container;
    match &container.absence {
        Some((cause, fix)) => Finding::failed(
            "source",
            format!("container {name} ({id}) is not announced"),
        )
        .because(cause.clone())
        .fix(fix.clone()),
        None => Finding::warning(
            "source",
            format!("container {name} ({id}) runs as {service}"),
        )
        .because("the agent ignores it, or has not discovered it yet")
        .fix("see the remarks, or the agent's log: journalctl -u sidecar, or docker logs sidecar"),
    }
}
