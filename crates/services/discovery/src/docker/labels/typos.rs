//! Detects misspelt labels, and suggests the correct spelling. Pure.

use super::SERVICE_PORT_LABEL_PREFIX;
use sys::text::suggest::{self, COMPARED_WORD_CHARS_MAX, is_typo};

/// Returns the correct spelling of `label`; `None` if it is already correct, or resembles none of
/// Sidecar's labels. `ports` are the container ports that a `ServicePort_` label may name.
pub(super) fn suggest_spelling(
    label: &str,
    name: Option<&str>,
    labels: &[&str],
    ports: &[u16],
) -> Option<String> {
    let mut right = labels.iter().copied().chain(name);
    if label.chars().count() > COMPARED_WORD_CHARS_MAX || right.clone().any(|name| name == label) {
        return None;
    }
    let plain = suggest::normalize_word(label);
    let letters = plain.trim_end_matches(|char: char| char.is_ascii_digit());
    if is_typo(letters, &suggest::normalize_word(SERVICE_PORT_LABEL_PREFIX)) {
        return Some(suggest_port_label(&plain[letters.len()..], ports));
    }
    right
        .find(|name| is_typo(&plain, &suggest::normalize_word(name)))
        .map(str::to_owned)
}

/// Suggests a `ServicePort_` label for the port number in `digits`. If that is none of the
/// container's `ports`, suggests labels for those instead.
fn suggest_port_label(digits: &str, ports: &[u16]) -> String {
    let is_port = ports.iter().any(|port| port.to_string() == digits);
    if is_port || (ports.is_empty() && !digits.is_empty()) {
        return format!("{SERVICE_PORT_LABEL_PREFIX}{digits}");
    }
    if ports.is_empty() {
        return format!("{SERVICE_PORT_LABEL_PREFIX}PORT, with the port inside the container");
    }
    let labels = ports
        .iter()
        .map(|port| format!("{SERVICE_PORT_LABEL_PREFIX}{port}"));
    labels.collect::<Vec<_>>().join(" or ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::labels::KNOWN_LABELS;

    #[test]
    fn suggests_labels_only_for_typos() {
        for (label, right) in [
            ("HealtCheck", Some("HealthCheck")),
            ("HealthChekc", Some("HealthCheck")),
            ("healthcheck", Some("HealthCheck")),
            ("Health-Check-Args", Some("HealthCheckArgs")),
            ("HealthCheckArg", Some("HealthCheckArgs")),
            ("HealthCheckIntervall", Some("HealthCheckInterval")),
            ("SERVICE_NAME", Some("ServiceName")),
            ("SeviceName", Some("ServiceName")),
            ("proxymode", Some("ProxyMode")),
            ("SidecarDiscovery", Some("SidecarDiscover")),
            ("SidecarDiscover", None),
            ("ServicePort80", Some("ServicePort_80")),
            ("ServicePort-8080", Some("ServicePort_8080")),
            ("serviceport_80", Some("ServicePort_80")),
            ("SevicePort_80", Some("ServicePort_80")),
            (
                "ServicePort",
                Some("ServicePort_PORT, with the port inside the container"),
            ),
            ("ServiceName", None),
            ("HealthCheck", None),
            ("com.docker.compose.service", None),
            ("org.opencontainers.image.title", None),
            ("maintainer", None),
            ("traefik.enable", None),
            ("Service", None),
            ("Health", None),
            ("", None),
            ("_", None),
        ] {
            let suggestion = suggest_spelling(label, Some("ServiceName"), &KNOWN_LABELS, &[]);
            assert_eq!(suggestion.as_deref(), right, "{label}");
        }
        let long = "HealthCheck".repeat(1_000);
        assert_eq!(suggest_spelling(&long, None, &KNOWN_LABELS, &[]), None);
        assert_eq!(
            suggest_spelling("ServiceName", None, &KNOWN_LABELS, &[]),
            None
        );
    }
    #[test]
    fn suggests_the_container_port_not_the_host_port() {
        for (label, ports, right) in [
            ("ServicePort", &[80][..], "ServicePort_80"),
            ("ServicePort80", &[80, 443], "ServicePort_80"),
            ("ServicePort8080", &[80], "ServicePort_80"),
            (
                "ServicePort",
                &[80, 443],
                "ServicePort_80 or ServicePort_443",
            ),
        ] {
            let suggestion = suggest_spelling(label, None, &KNOWN_LABELS, ports);
            assert_eq!(suggestion.as_deref(), Some(right), "{label}");
        }
    }
}
