//! Explanation for a name or ID that matches no instance in the cluster. It lists related
//! containers and problems of this host, and similar names.

use std::collections::BTreeSet;

use catalog::GuestScope;
use discovery::docker::ContainerDiagnosis;
use problem::{DiagnosticStep, FindingStatus, Problem, shell_quote};
use sys::text::{format_list_up_to, suggest::similar_names};

use super::{
    DOCTOR_COMMAND, ExplainContext, LIST_ITEMS_MAX, problem_to_step, project, section_from_steps,
};
use crate::schema::ExplanationSection;

pub(super) fn explain_unknown_subject(
    subject: &str,
    context: &ExplainContext,
) -> ExplanationSection {
    if let Some(ambiguous) = ambiguous_subject_problem(subject, context) {
        return section_from_steps(format!("{subject:?}"), vec![ambiguous.into()]);
    }
    let is_meant = |candidate: &&ContainerDiagnosis| {
        [&*candidate.name, &candidate.service, &candidate.id].contains(&subject)
    };
    let containers = context
        .containers
        .iter()
        .filter(is_meant)
        .take(LIST_ITEMS_MAX);
    let mut steps = context.discovery_diagnostic_steps(&[subject]);
    // List the steps in this order:
    //
    // 1. the containers that have a known reason for not being announced
    // 2. the diagnostics of the discovery sources
    // 3. the containers that should have been announced
    //
    // The diagnostics come before the last group because they say more about why those containers
    // are missing.
    let (absent, present): (Vec<_>, Vec<_>) = containers
        .map(|related| unannounced_container_step(related, subject))
        .partition(|step| step.state == FindingStatus::Failed);
    let is_container = !absent.is_empty() || !present.is_empty();
    steps.splice(0..0, absent);
    steps.extend(present);
    let is_explained = !steps.is_empty();
    let sources = context.local.sources.iter();
    let sources = sources.filter(|(_, source)| source.trouble.is_some());
    steps.extend(sources.flat_map(|(name, source)| context.discovery_source_steps(name, source)));
    let mut names = Vec::from_iter(context.instances.iter().map(|instance| &*instance.name));
    names.sort_unstable();
    names.dedup();
    let record = Problem::failed("record", "no host in the cluster announces it");
    let only = context
        .overview
        .guest
        .as_ref()
        .map(|guest| GuestScope(guest.only.clone()));
    let record = match similar_names(subject, &names).as_slice() {
        _ if only
            .as_ref()
            .is_some_and(|only| !only.allows_service(subject, true)) =>
        {
            let only = only.unwrap_or_default();
            Problem::failed("record", "this guest does not see it")
                .with_cause(format!("its invitation allows only {only}"))
        }
        _ if only
            .as_ref()
            .is_some_and(|only| !only.includes_name(subject)) =>
        {
            Problem::failed("record", "this guest does not see it")
                .with_cause("no project that its invitation allows runs this service")
                .with_command("sidecar services")
        }
        [] if only.is_some() => record
            .with_cause("no service has a similar name")
            .with_command("sidecar services"),
        similar if is_container || (is_explained && similar.is_empty()) => {
            record.with_cause("no service has exactly this name")
        }
        similar if is_in_known_project(subject, context) => {
            let similar = (!similar.is_empty()).then(|| did_you_mean(similar));
            record.with_cause(similar.unwrap_or_default()).with_remedy(
                "if its project has this service, place it on a host, and deploy again",
            )
        }
        [] if !context.watches_docker() && !context.announces_only_pods() => record
            .with_cause("no service has this name")
            .with_remedy("if it runs on another host, run this there to see why")
            .with_command(format!("sidecar explain {}", shell_quote(subject))),
        [] => record
            .with_cause("no service has a similar name")
            .with_remedy("check that the container runs and has the labels of a service")
            .with_command(match context.announces_only_pods() {
                true => "kubectl get pods --all-namespaces --label-columns ServiceName",
                false => "docker ps",
            }),
        similar => record
            .with_cause(did_you_mean(similar))
            .with_command(format!("sidecar explain {}", shell_quote(similar[0]))),
    };
    steps.push(record.into());
    // Also suggest services from the table of data homes (the hosts that hold a stateful service's
    // data): an entry there remains after the service's instances are gone.
    let services = context.homes.homes.iter().map(|home| &*home.service);
    let is_short_name = |service: &&str| {
        service
            .rsplit_once('/')
            .is_some_and(|(_, name)| name == subject)
    };
    for service in [subject]
        .into_iter()
        .chain(services.filter(is_short_name))
        .take(LIST_ITEMS_MAX)
    {
        steps.extend(project::data_home_steps(service, None, context));
    }
    section_from_steps(format!("{subject:?}"), steps)
}

fn did_you_mean(names: &[&str]) -> String {
    format!("did you mean {}?", names.join(" or "))
}

fn is_in_known_project(subject: &str, context: &ExplainContext) -> bool {
    let mut projects = context
        .instances
        .iter()
        .flat_map(|instance| &instance.project);
    subject
        .rsplit_once('/')
        .is_some_and(|(name, _)| projects.any(|project| project.name == name))
}

/// If `subject` is ambiguous, returns a problem that lists the services that it may mean. It is
/// ambiguous if it is a project name, or a service name that several projects use.
fn ambiguous_subject_problem(subject: &str, context: &ExplainContext) -> Option<Problem> {
    let (mut names, mut fault) = (
        context.qualified_names(subject),
        "several projects have this service",
    );
    if names.is_empty() {
        let instances = context.instances.iter();
        let of_project = instances.filter(|instance| {
            instance
                .project
                .iter()
                .any(|project| project.name == subject)
        });
        names = Vec::from_iter(BTreeSet::from_iter(
            of_project.map(|instance| &*instance.name),
        ));
        fault = "this is a project name; its services";
    }
    let command = format!("sidecar explain {}", shell_quote(names.first()?));
    let problem =
        Problem::failed("name", fault).with_cause(format_list_up_to(&names, LIST_ITEMS_MAX));
    Some(
        problem
            .with_remedy("specify one, for example")
            .with_command(command),
    )
}

/// Explains why a container of this host is not announced under the expected name.
pub(super) fn unannounced_container_step(
    container: &ContainerDiagnosis,
    expected: &str,
) -> DiagnosticStep {
    let (name, id, service) = (&container.name, &container.id, &container.service);
    if let Some(absence) = &container.absence {
        return problem_to_step("source", FindingStatus::Failed, absence);
    }
    let what = format!("container {name} ({id}) is running with the service name {service}");
    let running = Problem::warning("source", what);
    DiagnosticStep::from(match service == expected {
        true => running
            .with_cause("the agent ignores it, or has not discovered it yet")
            .with_command(DOCTOR_COMMAND),
        false => running.with_command(format!("sidecar explain {}", shell_quote(service))),
    })
}
