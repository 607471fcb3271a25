//! Builds the log line that summarises the first container listing: how many containers clients can
//! reach, and why they cannot reach the others. Pure.

use std::collections::BTreeMap;

use docker::{Container, SERVICE_PORT_LABEL_PREFIX, short_id};
use sys::text::{pluralize, truncate_list};

use super::diagnose::why_not_announced;
use crate::Instance;

/// Maximum number of unreachable containers that the summary lists by name and reason. The others
/// are only counted.
const LISTED_CONTAINERS_MAX: usize = 6;
/// Maximum length of a container's name in the summary, in characters.
const NAME_CHARS_MAX: usize = 40;

/// Builds the one-line summary. `announced` holds the containers' instances, by short ID.
pub(super) fn summarize_reachability(
    containers: &[Container],
    announced: &BTreeMap<String, Instance>,
) -> String {
    let unreached: Vec<String> = containers
        .iter()
        .filter_map(|container| {
            let why = unreachable_reason(container, announced.get(short_id(&container.id)))?;
            let name = container.display_name().chars().take(NAME_CHARS_MAX);
            Some(format!("{}: {why}", name.collect::<String>()))
        })
        .collect();
    let reached = containers.len() - unreached.len();
    let mut summary = format!(
        "{}, {reached} with a reachable ServicePort",
        pluralize(containers.len(), "container")
    );
    for reason in truncate_list(&unreached, LISTED_CONTAINERS_MAX) {
        summary.push_str("; ");
        summary.push_str(&reason);
    }
    if unreached.len() > LISTED_CONTAINERS_MAX {
        summary.push_str(", see `sidecar explain NAME`");
    }
    summary
}

/// Returns why clients cannot reach a container through a service port or by its service name in a
/// multi-host project; `None` if they can.
fn unreachable_reason(container: &Container, instance: Option<&Instance>) -> Option<String> {
    if let Some(problem) = why_not_announced(container) {
        return Some(problem.cause);
    }
    let Some(instance) = instance else {
        return Some("it is ignored".to_owned());
    };
    let mut ports = instance.record.port_list().iter();
    if instance.record.tags.is_in_compose_project() || ports.any(|port| port.service_port != 0) {
        return None;
    }
    if container.has_service_port_labels() {
        return Some("its ServicePort labels match no reachable port".to_owned());
    }
    let listed = container.ports().iter();
    let first = listed.min_by_key(|port| (port.host_port().is_none(), port.container_port()));
    let port = first.map_or_else(
        || "PORT".to_owned(),
        |port| port.container_port().to_string(),
    );
    Some(format!("it has no label {SERVICE_PORT_LABEL_PREFIX}{port}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::docker::{
        fixtures::{default_context, parse_containers},
        labels::to_instance,
    };

    fn summarize(containers: &Value) -> String {
        let containers = parse_containers(containers);
        let instance = |container| to_instance(container, default_context()).instance;
        let by_id = |instance: Instance| (instance.record.id.clone(), instance);
        let announced = containers.iter().filter_map(instance).map(by_id).collect();
        summarize_reachability(&containers, &announced)
    }

    fn container(name: &str, labels: &Value, published: Option<u16>) -> Value {
        json!({
            "Id": format!("{name:x<64}"),
            "Names": [format!("/{name}")],
            "Image": "app:1",
            "State": "running",
            "Labels": labels,
            "Ports": [{ "PrivatePort": 80, "PublicPort": published, "Type": "tcp" }],
        })
    }

    #[test]
    fn lists_unreachable_containers_with_reason() {
        let port = json!({ "ServicePort_80": "9500" });
        let containers = json!([
            container("web", &port, Some(8080)),
            container("inner", &port, None),
            container("plain", &json!({}), Some(8081)),
            container("shy", &json!({ "SidecarDiscover": "false" }), Some(8082)),
        ]);
        assert_eq!(
            summarize(&containers),
            "4 containers, 2 with a reachable ServicePort; \
             plain: it has no label ServicePort_80; shy: its label SidecarDiscover=false \
             hides it"
        );
        let many = (0..20).map(|number| container(&format!("c{number}"), &json!({}), None));
        let summary = summarize(&many.collect());
        assert!(
            summary.contains("c5: ") && !summary.contains("c6: "),
            "{summary}"
        );
        assert!(summary.contains("and 14 more"), "{summary}");
        assert_eq!(
            summarize(&json!([])),
            "0 containers, 0 with a reachable ServicePort"
        );
    }
}
