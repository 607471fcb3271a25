//! Detects environment variables that were meant as labels: `-e` used instead of `-l`, or
//! Registrator's variables. Pure.
//!
//! Many images use `SERVICE_NAME` or `ServiceName` themselves, so one of these variables alone is
//! not reported. Other variables may be secrets, so [`select_label_like_variables`] keeps only the
//! few that are needed.

use docker::Container;

use super::{
    CHECK_ARGS_LABEL, CHECK_KIND_LABEL, DISCOVER_LABEL, NETWORK_LABEL, PROXY_MODE_LABEL,
    SERVICE_PORT_LABEL_PREFIX, WEBHOOK_PORT_LABEL, is_label_exposed_by_api, is_unconfigured,
    parse_port_suffix, redacted_excerpt, remedy,
};
use crate::{Diagnostic, docker::ServiceNaming};

const SERVICE_NAME_VARIABLE: &str = "ServiceName";
/// Registrator's variables are `SERVICE_NAME`, `SERVICE_80_NAME`, `SERVICE_TAGS`,
/// `SERVICE_CHECK_HTTP` and so on.
const REGISTRATOR_PREFIX: &str = "SERVICE_";
const REGISTRATOR_NAME_VARIABLE: &str = "SERVICE_NAME";
const REGISTRATOR_TAGS_VARIABLE: &str = "SERVICE_TAGS";
const REGISTRATOR_CHECK_PREFIX: &str = "SERVICE_CHECK_";
/// Maximum number of environment variables that are kept per container.
const VARIABLES_MAX: usize = 32;

/// Environment variables as `(name, value)` pairs.
pub(in crate::docker) type EnvVariables = Vec<(String, String)>;

/// Selects the variables that resemble labels from a container's `NAME=value` list. The values of
/// Registrator's variables are dropped, except for service names.
pub(in crate::docker) fn select_label_like_variables(environment: &[String]) -> EnvVariables {
    let variables = environment.iter().filter_map(|variable| {
        let (name, value) = variable.split_once('=')?;
        let value = if indicates_registrator(name) {
            ""
        } else {
            value
        };
        (indicates_registrator(name) || resembles_label_name(name))
            .then(|| (name.to_owned(), value.to_owned()))
    });
    variables.take(VARIABLES_MAX).collect()
}

fn resembles_label_name(name: &str) -> bool {
    is_label_exposed_by_api(name)
        || [SERVICE_NAME_VARIABLE, REGISTRATOR_NAME_VARIABLE].contains(&name)
        || registrator_port(name).is_some()
}

/// Whether a variable shows that `SERVICE_NAME` is meant for Registrator.
fn indicates_registrator(name: &str) -> bool {
    name == REGISTRATOR_TAGS_VARIABLE || name.starts_with(REGISTRATOR_CHECK_PREFIX)
}

/// Parses the port number in a Registrator variable such as `SERVICE_80_NAME`.
fn registrator_port(name: &str) -> Option<u16> {
    parse_port_suffix(
        name.strip_prefix(REGISTRATOR_PREFIX)?
            .strip_suffix("_NAME")?,
    )
}

/// Returns a diagnostic if these variables were meant as labels. The fix sets the equivalent
/// labels.
pub(in crate::docker) fn diagnose_misplaced_labels(
    container: &Container,
    variables: &EnvVariables,
    naming: &ServiceNaming,
) -> Option<Diagnostic> {
    diagnose_sidecar_variables(container, variables, naming)
        .or_else(|| diagnose_registrator(container, variables, naming))
}

fn diagnose_sidecar_variables(
    container: &Container,
    variables: &EnvVariables,
    naming: &ServiceNaming,
) -> Option<Diagnostic> {
    let unlabelled = variables.iter().filter_map(|(name, value)| {
        let label = match name.as_str() {
            SERVICE_NAME_VARIABLE => naming.service_name_label()?,
            name => Some(name).filter(|name| is_label_exposed_by_api(name))?,
        };
        container
            .label(label)
            .is_none()
            .then_some((name.as_str(), label, value))
    });
    let unlabelled: Vec<_> = unlabelled.collect();
    let has = |wanted: &[&str]| unlabelled.iter().any(|(name, ..)| wanted.contains(name));
    let has_port = unlabelled
        .iter()
        .any(|(name, ..)| name.starts_with(SERVICE_PORT_LABEL_PREFIX));
    let is_meant = has_port
        || has(&[DISCOVER_LABEL, WEBHOOK_PORT_LABEL, NETWORK_LABEL])
        || (has(&[SERVICE_NAME_VARIABLE])
            && has(&[CHECK_KIND_LABEL, CHECK_ARGS_LABEL, PROXY_MODE_LABEL]));
    if !is_meant {
        return None;
    }
    let texts = unlabelled
        .iter()
        .map(|(name, _, value)| format!("{name}={}", redacted_excerpt(value)));
    let diagnostic = Diagnostic::new(format!(
        "the agent reads labels (-l), not the variables (-e) {}",
        Vec::from_iter(texts).join(" ")
    ));
    let labels = unlabelled.iter();
    Some(labels.fold(diagnostic, |diagnostic, (_, label, value)| {
        diagnostic.set_label(label, value)
    }))
}

fn diagnose_registrator(
    container: &Container,
    variables: &EnvVariables,
    naming: &ServiceNaming,
) -> Option<Diagnostic> {
    let of_port = variables
        .iter()
        .find_map(|(name, value)| Some((name, value, Some(registrator_port(name)?))));
    let has_hint = variables
        .iter()
        .any(|(name, _)| indicates_registrator(name));
    let of_container = variables
        .iter()
        .find(|(name, _)| has_hint && name == REGISTRATOR_NAME_VARIABLE);
    let first_port = remedy::unlabelled_ports(container).first().copied();
    let (name, service, port) =
        of_port.or_else(|| of_container.map(|(name, value)| (name, value, first_port)))?;
    if !is_unconfigured(container, naming) {
        return None;
    }
    let mut diagnostic = Diagnostic::new(format!(
        "Registrator's variable {name}={} has no effect, the agent reads labels (-l); {DISCOVER_LABEL}=false hides a container",
        redacted_excerpt(service)
    ));
    if let Some(label) = naming.service_name_label() {
        diagnostic = diagnostic.set_label(label, service);
    }
    if let Some(port) = port {
        diagnostic = diagnostic.set_label(
            &format!("{SERVICE_PORT_LABEL_PREFIX}{port}"),
            remedy::suggest_service_port(service, port),
        );
    }
    Some(diagnostic)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{ContainerEdit, docker::fixtures::parse};

    /// The names of the labels that replace these variables.
    fn labels_for(environment: &str, labels: serde_json::Value) -> String {
        let ports = json!([{"PrivatePort": 80, "Type": "tcp"}]);
        let container = parse(json!({"Id": "a", "Labels": labels, "Ports": ports}));
        let variables =
            select_label_like_variables(&Vec::from_iter(environment.split(' ').map(str::to_owned)));
        assert!(!format!("{variables:?}").contains("s3cret"));
        let diagnostic =
            diagnose_misplaced_labels(&container, &variables, &ServiceNaming::default());
        let edits = diagnostic
            .into_iter()
            .flat_map(|diagnostic| diagnostic.edits);
        let names = edits.map(|edit| match edit {
            ContainerEdit::Label(name, _) => name,
            other @ ContainerEdit::Publish(..) => panic!("{other:?}"),
        });
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn only_variables_that_are_surely_meant_as_labels_are_mistakes() {
        for (environment, expected) in [
            (
                "ServiceName=shop ServicePort_80=9500 PASSWORD=s3cret",
                "ServiceName ServicePort_80",
            ),
            (
                "ServiceName=shop HealthCheck=Tcp HealthCheckHeader_Key=s3cret",
                "ServiceName HealthCheck",
            ),
            ("SidecarDiscover=false", "SidecarDiscover"),
            (
                "SERVICE_8080_NAME=shop SERVICE_TOKEN=s3cret",
                "ServiceName ServicePort_8080",
            ),
            (
                "SERVICE_NAME=shop SERVICE_CHECK_HTTP=/?s3cret",
                "ServiceName ServicePort_80",
            ),
            (
                "SERVICE_NAME=shop SERVICE_PORT=80 SERVICE_ACCOUNT_NAME=s3cret",
                "",
            ),
            ("ServiceName=shop Weight=3", ""),
            ("HealthCheck=true", ""),
        ] {
            assert_eq!(
                labels_for(environment, json!({})),
                expected,
                "{environment}"
            );
        }
        let labels = json!({"ServiceName": "shop", "HealthCheck": "Tcp"});
        let both = "ServiceName=shop HealthCheck=Tcp SERVICE_80_NAME=shop";
        assert_eq!(labels_for(both, labels), "");
    }
}
