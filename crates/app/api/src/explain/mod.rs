//! Explains why a service is or is not routed on a host. No I/O: both the agent and
//! `sidecar explain` first collect the data in an [`ExplainContext`].
//!
//! An explanation is a list of steps that follow the path from the container to the client: the
//! discovery source, the health check, the catalog record, the host, the ports, the route and the
//! data plane.
//!
//! Whether a step has failed is derived from the catalog, the routes and the proxy's listeners. The
//! text of a failure comes from the agent's list of current problems. If that list has no matching
//! entry, a generic cause is shown.

mod balancing;
mod context;
mod instance;
mod local_ports;
mod loopback;
mod plane;
mod port;
mod project;
mod rejections;
pub(crate) mod scope;
#[cfg(test)]
mod tests;
mod unknown;
mod unresponsive_hosts;

use std::collections::BTreeSet;

use problem::{DiagnosticStep, FindingStatus, Problem};
use routes::PROXY_MODE_COMPONENT;
use sys::text::pluralize;

pub use self::{
    context::{DockerSettings, ExplainContext},
    rejections::rejected_clients_warning,
};
use crate::schema::{Explanation, ExplanationSection};

/// Maximum number of one service's instances that get an explanation. Any further instances are
/// only counted.
const INSTANCES_EXPLAINED_MAX: usize = 50;
/// Maximum number of items, such as endpoints, port conflicts or problems, in one list of an
/// explanation.
const LIST_ITEMS_MAX: usize = 16;
/// The command that diagnoses a host.
const DOCTOR_COMMAND: &str = "sidecar doctor";

/// Explains the routing of `subject`, the argument of `sidecar explain`: a service name, an
/// instance ID or a port.
pub fn explain(subject: &str, context: &ExplainContext) -> Explanation {
    let selected = context.instances_matching_subject(subject);
    let mut parts = match (selected.as_slice(), parse_port(subject)) {
        ([], Some(port)) => vec![port::explain_service_port(port, context)],
        ([], None) => vec![unknown::explain_unknown_subject(subject, context)],
        (selected, _) => {
            let first = selected.iter().take(INSTANCES_EXPLAINED_MAX);
            first
                .map(|selected| instance::explain_instance(selected, context))
                .collect()
        }
    };
    if let Some(stale) = context.overview.status.staleness_warning() {
        parts[0].steps.insert(0, stale.into());
    }
    if let Some(first) = selected.first() {
        let modes = context.current_problems_as_steps(
            (PROXY_MODE_COMPONENT, &first.name),
            PROXY_MODE_COMPONENT,
            FindingStatus::Warning,
        );
        parts[0].steps.extend(modes);
    }
    if let more @ 1.. = selected.len().saturating_sub(INSTANCES_EXPLAINED_MAX) {
        let what = format!("this explanation omits {}", pluralize(more, "instance"));
        let omitted = Problem::warning("more", what)
            .with_remedy("specify one by its ID; to list the IDs")
            .with_command(format!(
                "sidecar services {}",
                problem::shell_quote(&selected[0].name)
            ));
        parts.push(ExplanationSection {
            title: format!("{more} more"),
            routed: false,
            steps: vec![omitted.into()],
        });
    }
    let names = BTreeSet::from_iter(selected.iter().map(|instance| &instance.name));
    Explanation {
        subject: subject.to_owned(),
        service: names.first().copied().filter(|_| names.len() == 1).cloned(),
        host: context.overview.hostname.clone(),
        routed: parts.iter().any(|part| part.routed),
        parts,
    }
}

fn parse_port(subject: &str) -> Option<u16> {
    subject.parse().ok().filter(|port| *port != 0)
}

/// Builds the explanation of one instance or port from its steps. The instance or port counts as
/// routed if no step has failed. Steps that repeat the same problem are shown only once.
fn section_from_steps(title: String, mut steps: Vec<DiagnosticStep>) -> ExplanationSection {
    let routed = !has_failed_step(&steps);
    let mut seen = BTreeSet::new();
    steps.retain(|step| seen.insert((step.what.clone(), step.cause.clone())));
    ExplanationSection {
        title,
        routed,
        steps,
    }
}

fn has_failed_step(steps: &[DiagnosticStep]) -> bool {
    steps.iter().any(|step| step.state == FindingStatus::Failed)
}

/// Converts one of the agent's current problems to an explanation step with the name `step`.
fn problem_to_step(step: &str, state: FindingStatus, problem: &Problem) -> DiagnosticStep {
    DiagnosticStep {
        step: step.to_owned(),
        state,
        ..problem.clone().into()
    }
}
