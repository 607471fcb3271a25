//! Labels that Compose gives its containers, and their meaning for services. Pure.
//!
//! Containers of `docker compose run` have the one-off label and are not announced. An image
//! committed from such a container inherits that label. To announce containers of that image, start
//! them with `-l com.docker.compose.oneoff=False`.

use std::collections::{BTreeMap, BTreeSet};

use docker::{Container, SERVICE_PORT_LABEL_PREFIX};
use problem::Problem;

/// Sidecar's label that overrides the Compose project name.
pub(super) const PROJECT_OVERRIDE_LABEL: &str = "SidecarProject";
/// Compose's label with the name of the project.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
/// Compose's label with the name of the service in the Compose file.
pub const SERVICE_LABEL: &str = "com.docker.compose.service";
/// Compose's label with a hash of the service's definition.
pub(super) const CONFIG_HASH_LABEL: &str = "com.docker.compose.config-hash";
/// Compose's label with the directory of the first Compose file.
pub const WORKING_DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
/// Label with the service's dependencies: comma-separated entries such as
/// `migrate:service_completed_successfully:false`.
const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";
/// A label that only containers created by Compose have. The project label is not enough, because
/// containers also inherit it from an image that Compose built.
pub(super) const CONTAINER_NUMBER_LABEL: &str = "com.docker.compose.container-number";
/// Maximum number of project names in one problem message, and the maximum length of each name in
/// characters.
const PROJECTS_IN_MESSAGE_MAX: usize = 4;
const PROJECT_NAME_CHARS_MAX: usize = 64;

/// Compose's label that is `True` for containers of `docker compose run`, `False` for those of
/// `up`.
pub const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// Whether the container comes from `docker compose run`. Such a container has all the labels of
/// its service, but is not meant to receive traffic.
pub fn is_one_off(container: &Container) -> bool {
    let value = container.label(ONE_OFF_LABEL);
    value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Whether `run --use-aliases` gave a one-off container its service's name as a network alias.
///
/// Always false for a service that is only meant for `docker compose run`. The generated Compose
/// override file gives such a service its own alias, through which callers reach it without a
/// stand-in.
pub(super) fn has_service_alias(container: &Container, aliases: &[String]) -> bool {
    let service = container.label(SERVICE_LABEL).unwrap_or_default();
    aliases.iter().any(|alias| alias == service)
        && !aliases.iter().any(|alias| alias.ends_with(".stand-in"))
}

/// Returns a copy of a `docker compose run` container, relabelled so that it is reachable by its
/// service's name but not through a service port.
pub(super) fn relabel_one_off(container: &Container) -> Container {
    let mut instance = container.clone();
    for (label, _) in container.labels() {
        if label == ONE_OFF_LABEL || label.starts_with(SERVICE_PORT_LABEL_PREFIX) {
            instance.set_label(label, None);
        }
    }
    instance
}

/// Returns the container's Compose project name; `None` if Compose did not create the container.
pub(super) fn compose_project_name(container: &Container) -> Option<&str> {
    let is_of_compose = container.label(CONTAINER_NUMBER_LABEL).is_some();
    container.label(PROJECT_LABEL).filter(|_| is_of_compose)
}

/// Returns a container's project: its `SidecarProject` label, or else its Compose project. `None`
/// if it has neither.
pub(super) fn effective_project_name(container: &Container) -> Option<&str> {
    let own = container
        .label(PROJECT_OVERRIDE_LABEL)
        .filter(|own| !own.is_empty());
    own.or_else(|| compose_project_name(container))
}

/// Returns the `PROJECT/SERVICE` name of a Compose container.
pub(super) fn qualified_service_name(container: &Container) -> Option<String> {
    Some(format!(
        "{}/{}",
        effective_project_name(container)?,
        container.label(SERVICE_LABEL)?
    ))
}

/// Returns `PROJECT/SERVICE` for each dependency of the container that has the condition
/// `service_completed_successfully`.
pub(super) fn job_dependencies(container: &Container) -> impl Iterator<Item = String> {
    let dependencies = container
        .label(DEPENDS_ON_LABEL)
        .unwrap_or_default()
        .split(',');
    dependencies.filter_map(|dependency| {
        let (service, _) = dependency.split_once(":service_completed_successfully")?;
        Some(format!("{}/{service}", effective_project_name(container)?))
    })
}

/// Returns a warning for each service that has containers in several Compose projects, as when
/// staging and production run side by side from one file. `containers` holds the service name and
/// project name of each container.
pub(super) fn shared_service_warnings<'a>(
    containers: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Vec<Problem> {
    let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (service, project) in containers {
        services.entry(service).or_default().insert(project);
    }
    services.retain(|_, projects| projects.len() > 1);
    let warning = |(service, projects): (&str, BTreeSet<&str>)| {
        let quoted = |project: &&str| {
            let start: String = project.chars().take(PROJECT_NAME_CHARS_MAX).collect();
            format!("{start:?}")
        };
        let mut names: Vec<String> = projects
            .iter()
            .take(PROJECTS_IN_MESSAGE_MAX)
            .map(quoted)
            .collect();
        names.extend((projects.len() > PROJECTS_IN_MESSAGE_MAX).then(|| "others".to_owned()));
        let what = format!("service {service:?} has containers of several Compose projects");
        Problem::warning("docker", what)
            .with_subject(service)
            .with_cause(format!("{} share its requests", names.join(" and ")))
            .with_remedy(format!(
                "give each project its own service name and service port; if they are meant to share the service, \
                 give their containers the label {PROJECT_OVERRIDE_LABEL} with the same value"
            ))
    };
    services.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::parse;

    #[test]
    fn project_is_that_of_compose_unless_our_label_replaces_it() {
        for (labels, expected) in [
            (
                json!({PROJECT_LABEL: "blue", CONTAINER_NUMBER_LABEL: "1"}),
                Some("blue"),
            ),
            (
                json!({PROJECT_LABEL: "blue", CONTAINER_NUMBER_LABEL: "1", PROJECT_OVERRIDE_LABEL: "shop"}),
                Some("shop"),
            ),
            (
                json!({PROJECT_LABEL: "blue", CONTAINER_NUMBER_LABEL: "1", PROJECT_OVERRIDE_LABEL: ""}),
                Some("blue"),
            ),
            // `docker run` of an image that Compose has built.
            (json!({PROJECT_LABEL: "blue"}), None),
        ] {
            let container = parse(json!({"Id": "a", "Labels": labels}));
            assert_eq!(effective_project_name(&container), expected, "{labels}");
        }
    }

    #[test]
    fn one_off_container_with_the_alias_of_its_service_is_called_only_by_name() {
        let labels =
            json!({ SERVICE_LABEL: "web", ONE_OFF_LABEL: "True", "ServicePort_80": "8080" });
        let container = parse(json!({"Id": "a", "Labels": labels}));
        let has_alias =
            |aliases: [&str; 2]| has_service_alias(&container, &aliases.map(str::to_owned));
        assert!(has_alias(["shop-web-run-1", "web"]));
        assert!(!has_alias(["shop-web-run-1", "0a1b"]));
        assert!(!has_alias(["web", "web.shop.stand-in"]));
        assert!(
            relabel_one_off(&container)
                .labels()
                .eq([(SERVICE_LABEL, "web")])
        );
    }

    #[test]
    fn only_a_service_of_several_projects_has_a_warning() {
        let problems = shared_service_warnings([
            ("api", "staging"),
            ("api", "production"),
            ("api", "production"),
            ("web", "production"),
            ("web", "production"),
            ("mock", "staging"),
        ]);
        let causes = problems
            .iter()
            .map(|problem| (&*problem.subject, &*problem.cause));
        let cause = r#""production" and "staging" share its requests"#;
        assert_eq!(Vec::from_iter(causes), [("api", cause)]);
    }
}
