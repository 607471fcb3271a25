//! Decides which labels of a container do not count because they come from its image. Pure.

use std::collections::BTreeMap;

use docker::{Container, SERVICE_PORT_LABEL_PREFIX};

use super::super::{
    compose,
    labels::{CHECK_ARGS_LABEL, CHECK_KIND_LABEL, WEBHOOK_PORT_LABEL},
    project::{self, SERVICE_NAME_LABEL},
};

/// The health check type that runs its arguments on the host.
const COMMAND_CHECK_KIND: &str = "External";

/// The labels of an image, by name.
pub(super) type ImageLabels = BTreeMap<String, String>;

/// Whether the container's health check runs a command on the host.
pub(super) fn has_command(container: &Container) -> bool {
    let kind = container.label(CHECK_KIND_LABEL).unwrap_or_default();
    kind.trim().eq_ignore_ascii_case(COMMAND_CHECK_KIND)
        && container
            .label(CHECK_ARGS_LABEL)
            .is_some_and(|args| !args.is_empty())
}

/// Whether a label gives a container a service's requests or the catalog. `name_label` is the label
/// that holds the service name.
pub(super) fn is_service_label(label: &str, name_label: Option<&str>) -> bool {
    is_name_or_port(label, name_label) || [SERVICE_NAME_LABEL, WEBHOOK_PORT_LABEL].contains(&label)
}

fn is_name_or_port(label: &str, name_label: Option<&str>) -> bool {
    name_label == Some(label) || label.starts_with(SERVICE_PORT_LABEL_PREFIX)
}

/// Returns the value of a container's label if its image has no such label, or another value.
pub(super) fn own_label<'a>(
    container: &'a Container,
    image: &ImageLabels,
    label: &str,
) -> Option<&'a str> {
    let inherited = image.get(label).map(String::as_str);
    container
        .label(label)
        .filter(|value| inherited != Some(value))
}

/// Returns the names of the [service labels](is_service_label) that do not count.
pub(super) fn inherited_service_labels(
    container: &Container,
    image: &ImageLabels,
    name_label: Option<&str>,
) -> Vec<String> {
    let is_own = |label: &str| own_label(container, image, label).is_some();
    let labels = || container.labels().map(|(label, _)| label);
    let is_in_project = project::multi_host_service_name(container).is_some()
        && (is_own(SERVICE_NAME_LABEL) || is_named_by_compose(container, image));
    // A user who sets the name or one port has chosen to run this image as a service. So has one who
    // deploys it from the project's own Dockerfile.
    let is_chosen = labels().any(|label| is_name_or_port(label, name_label) && is_own(label))
        || (is_in_project && is_built_for_service(container, image));
    let counts = |label: &str| match label {
        SERVICE_NAME_LABEL => is_in_project || is_own(label),
        WEBHOOK_PORT_LABEL => is_own(label),
        // In a project, the name label has no effect that needs a warning.
        _ => is_chosen || (is_in_project && name_label == Some(label)),
    };
    labels()
        .filter(|label| is_service_label(label, name_label) && !counts(label))
        .map(str::to_owned)
        .collect()
}

/// Whether Compose has built the image for the container's own project and service.
fn is_built_for_service(container: &Container, image: &ImageLabels) -> bool {
    let is_same = |label| {
        image
            .get(label)
            .is_some_and(|value| container.label(label) == Some(value))
    };
    is_same(compose::PROJECT_LABEL) && is_same(compose::SERVICE_LABEL)
}

/// Whether Compose has created the container for the service that its `SidecarCompose` names. An
/// image that was committed from a container of this service has the same label.
fn is_named_by_compose(container: &Container, image: &ImageLabels) -> bool {
    let project = own_label(container, image, compose::PROJECT_OVERRIDE_LABEL)
        .or_else(|| container.label(compose::PROJECT_LABEL));
    let name = container.label(SERVICE_NAME_LABEL).unwrap_or_default();
    own_label(container, image, compose::CONFIG_HASH_LABEL).is_some()
        && name.rsplit_once('/') == project.zip(container.label(compose::SERVICE_LABEL))
}
