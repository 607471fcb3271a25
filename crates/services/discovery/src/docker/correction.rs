//! Computes the label and port changes that fix all configuration errors of a container. Pure.
//!
//! One error can hide another. For example, fixing a misspelt `HealthCheck` label may reveal that
//! the check has no arguments. The arguments may in turn need a service port whose label is also
//! wrong. Errors are therefore fixed one at a time on a copy of the container, with health check
//! errors last.

use std::{collections::BTreeMap, fmt};

use docker::Container;
use problem::shell_quote;

use super::{
    compose,
    labels::{self, ConversionContext, SWARM_SERVICE_LABEL},
};
use crate::{ContainerEdit, Diagnostic, DockerHealthResult};

/// Maximum number of errors that are fixed per container.
const FIXES_PER_CONTAINER_MAX: usize = 32;
/// Labels that mark a container as managed by an orchestrator, each with the place where the user
/// configures such a container.
const ORCHESTRATOR_LABELS: [(&str, &str); 4] = [
    (compose::CONTAINER_NUMBER_LABEL, "Compose file"),
    ("com.hashicorp.nomad.alloc_id", "Nomad job"),
    ("MESOS_TASK_ID", "Mesos task"),
    ("PODMAN_SYSTEMD_UNIT", "systemd unit"),
];

/// Whether an orchestrator manages the container and would undo a manual replacement.
pub(super) fn is_orchestrated(container: &Container) -> bool {
    let mut labels = ORCHESTRATOR_LABELS
        .iter()
        .map(|(label, _)| *label)
        .chain([SWARM_SERVICE_LABEL]);
    labels.any(|label| container.label(label).is_some())
}

/// The label and port changes that fix one container.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ContainerCorrection {
    /// New values of labels; `None` for those to remove.
    pub(super) labels: BTreeMap<String, Option<String>>,
    /// Values of additional `-p` options, by the port in the container.
    pub(super) ports: BTreeMap<u16, String>,
}

impl ContainerCorrection {
    /// Computes the fixes for a container, starting with the `initial` edits. `health` is the
    /// result of its Docker health check.
    pub(super) fn for_container(
        container: &Container,
        context: ConversionContext<'_>,
        health: Option<&DockerHealthResult>,
        initial: Vec<ContainerEdit>,
    ) -> Self {
        let (mut copy, mut edits, mut correction) = (container.clone(), initial, Self::default());
        for _ in 0..FIXES_PER_CONTAINER_MAX {
            for edit in edits {
                match edit {
                    ContainerEdit::Label(label, value) => {
                        copy.set_label(&label, value.as_deref());
                        correction.labels.insert(label, value);
                    }
                    ContainerEdit::Publish(port, option) => {
                        copy.add_published_port(&option);
                        correction.ports.insert(port, option);
                    }
                }
            }
            let mut mapped = labels::to_instance(&copy, context);
            if let Some(mut instance) = mapped.instance {
                instance.docker_health = health.cloned();
                let rules = context.rules;
                let diagnostics =
                    (rules.check_diagnostics)(&instance, context.advertise_ip, rules.bind_ip);
                mapped.warnings.extend(diagnostics);
            }
            let is_open = |diagnostic: &Diagnostic| {
                diagnostic
                    .edits
                    .iter()
                    .any(|edit| !correction.contains(edit))
            };
            let Some(diagnostic) = mapped.warnings.into_iter().find(is_open) else {
                break;
            };
            edits = diagnostic.edits;
        }
        let labels = &mut correction.labels;
        labels.retain(|label, value| container.label(label) != value.as_deref());
        correction
    }

    fn contains(&self, edit: &ContainerEdit) -> bool {
        match edit {
            ContainerEdit::Label(label, value) => self.labels.get(label) == Some(value),
            ContainerEdit::Publish(port, _) => self.ports.contains_key(port),
        }
    }

    /// Returns the remedy and command for a container that an orchestrator manages, as the
    /// orchestrator would undo a manual replacement. `None` for other containers.
    pub(super) fn orchestrator_remedy(&self, container: &Container) -> Option<(String, String)> {
        let Some(service) = container.label(SWARM_SERVICE_LABEL) else {
            let mut schedulers = ORCHESTRATOR_LABELS.iter();
            let (_, place) = schedulers.find(|(label, _)| container.label(label).is_some())?;
            let remedy = format!("in its {place}, define it {self}, and deploy it again");
            return Some((remedy, String::new()));
        };
        let labels = self.labels.iter().map(|(label, value)| match value {
            Some(value) => format!(
                "--container-label-add {} ",
                quoted_label_assignment(label, value)
            ),
            None => format!("--container-label-rm {} ", shell_quote(label)),
        });
        let publish = |port| format!("--publish-rm {port} --publish-add mode=host,target={port} ");
        let options: String = labels.chain(self.ports.keys().map(publish)).collect();
        let mut values = self.labels.values().flatten();
        let is_complete = values.all(|value| labels::redacted_excerpt(value) == *value);
        let command = format!("docker service update {options}{}", shell_quote(service));
        let command = if is_complete { command } else { String::new() };
        Some((format!("update its swarm service, {self}"), command))
    }
}

/// Describes the changes in words, to complete a sentence about the container.
impl fmt::Display for ContainerCorrection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for (label, value) in &self.labels {
            match value {
                Some(value) => added.push(quoted_label_assignment(label, value)),
                None => removed.push(labels::redacted_excerpt(label).to_string()),
            }
        }
        let ports = Vec::from_iter(self.ports.values().map(ToString::to_string));
        let groups = [
            ("with the label", added),
            ("without the label", removed),
            ("with the published port", ports),
        ];
        let phrases = groups.iter().filter_map(|(words, items)| {
            let plural = if items.len() > 1 { "s" } else { "" };
            (!items.is_empty()).then(|| format!("{words}{plural} {}", items.join(" ")))
        });
        f.write_str(&Vec::from_iter(phrases).join(" and "))
    }
}

fn quoted_label_assignment(label: &str, value: &str) -> String {
    shell_quote(&format!("{label}={}", labels::redacted_excerpt(value)))
}
