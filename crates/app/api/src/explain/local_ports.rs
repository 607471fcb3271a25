//! Explanation steps for the localhost ports on which `sidecar connect` offers services.

use problem::{DiagnosticStep, FindingStatus};

use crate::schema::{GuestPort, GuestStatus, PortState};

/// Reports the localhost ports on which `sidecar connect` offers the service's port `number`.
pub(super) fn forwarded_port_steps(
    guest: &GuestStatus,
    service: &str,
    number: u16,
    is_udp: bool,
) -> Vec<DiagnosticStep> {
    let unasked = GuestPort {
        service: service.to_owned(),
        port: Some(number),
        udp: is_udp,
        local_port: None,
        state: PortState::Unasked,
        detail: String::new(),
    };
    let ports = guest.ports.iter();
    let mut ports =
        Vec::from_iter(ports.filter(|port| {
            port.service == service && port.port == Some(number) && port.udp == is_udp
        }));
    if ports.is_empty() {
        ports.push(&unasked);
    }
    let steps = ports
        .into_iter()
        .map(|port| match (port.problem(), port.local_port) {
            (Some(problem), _) => DiagnosticStep::from(problem),
            (None, local) => {
                let local = local.unwrap_or_default();
                DiagnosticStep::ok(
                    "guest",
                    format!(
                        "{}:{local} routes to {port}",
                        guest::GuestPublisher::BIND_ADDRESS
                    ),
                )
            }
        });
    downgrade_partial_failures(steps.collect())
}

/// Turns the failed steps into warnings if any other step has not failed. Each step describes one
/// port, so the service is then still reachable at some port.
pub(super) fn downgrade_partial_failures(mut steps: Vec<DiagnosticStep>) -> Vec<DiagnosticStep> {
    if steps.iter().any(|step| step.state != FindingStatus::Failed) {
        for step in &mut steps {
            step.state = step.state.min(FindingStatus::Warning);
        }
    }
    steps
}
