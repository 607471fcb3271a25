//! Warnings about unfinished deploys, and about services that are not running on the hosts to which
//! they were deployed. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use api_types::{DeployProgress, DifferenceKind};
use deploy_state::{ContainerStatus, ServiceStatus};
use problem::Problem;
use sys::text::{format_list, truncate_list};

use crate::schema::ClusterProblems;

/// Maximum number of services named in one message.
const SERVICES_IN_MESSAGE_MAX: usize = 8;

/// Adds warnings about unfinished deploys and stopped services to `document`. Containers for which
/// `is_reported` returns true are skipped, because they already have a problem of their own.
///
/// Returns the projects whose deploy is in progress or unfinished.
pub(super) fn add_deploy_warnings<'a>(
    statuses: &[&'a ServiceStatus],
    is_reported: &dyn Fn(&str) -> bool,
    is_dropped: &dyn Fn(&ServiceStatus) -> bool,
    document: &mut ClusterProblems,
) -> Vec<&'a str> {
    let mut projects = BTreeMap::<&str, Vec<&ServiceStatus>>::new();
    for status in statuses {
        projects.entry(&status.project).or_default().push(status);
    }
    let mut in_transition = Vec::new();
    for (project, statuses) in projects {
        if let Some(status) = statuses.iter().find(|status| status.is_deploying) {
            let replaced = statuses.iter().filter(|status| {
                status.is_deploying
                    && status.was_serving
                    && status.progress == DeployProgress::Pending
            });
            document
                .replacing
                .extend(replaced.map(|status| status.qualified.clone()));
            document
                .notes
                .push(format!("{} is in progress", describe_deploy(status)));
            in_transition.push(project);
        } else if let Some(status) = statuses.iter().find(|status| is_deploy_unfinished(status)) {
            let mut unfinished = statuses
                .iter()
                .filter(|status| is_deploy_unfinished(status));
            let remedy = if unfinished.all(|status| is_dropped(status)) {
                cleanup_advice(status)
            } else {
                "deploy again, either with a fix or from the last working revision".to_owned()
            };
            let problem = Problem::warning(
                "release",
                format!("{} did not finish", describe_deploy(status)),
            )
            .with_subject(project)
            .with_cause(describe_revisions(&statuses))
            .with_remedy(remedy);
            document.problems.push(problem.into());
            in_transition.push(project);
        }
        let others = statuses
            .iter()
            .filter(|status| !is_deploy_unfinished(status));
        for status in others {
            if let Some(mut problem) = not_running_warning(status, is_reported) {
                if is_dropped(status) {
                    problem = problem.with_remedy(cleanup_advice(status));
                }
                document.problems.push(problem.into());
            }
        }
    }
    in_transition
}

fn cleanup_advice(ServiceStatus { host, project, .. }: &ServiceStatus) -> String {
    format!(
        "{project} no longer uses {host}; to clear that host, list it as `HOST: []` in \
         sidecar.yaml for one `sidecar up` or `down`"
    )
}

fn describe_deploy(
    ServiceStatus {
        project, revision, ..
    }: &ServiceStatus,
) -> String {
    if revision.is_known() {
        format!("the deploy of {project} at {revision}")
    } else {
        format!("the deploy of {project}")
    }
}

fn is_deploy_unfinished(status: &ServiceStatus) -> bool {
    status.settled_difference().is_some_and(|difference| {
        status.progress == DeployProgress::Pending || difference.kind == DifferenceKind::Outdated
    })
}

/// Describes which revision each service runs on which hosts. Services whose deploy is unfinished
/// come first.
fn describe_revisions(statuses: &[&ServiceStatus]) -> String {
    let mut services = BTreeMap::<_, BTreeMap<String, BTreeSet<&str>>>::new();
    for status in statuses {
        let mut states = Vec::from_iter(status.running().map(ContainerStatus::describe_revision));
        if states.is_empty() && status.difference.is_some() {
            states.push("no container".to_owned());
        }
        let is_done = !statuses
            .iter()
            .any(|other| other.service == status.service && is_deploy_unfinished(other));
        for state in states {
            let hosts = services.entry((is_done, &status.service)).or_default();
            hosts.entry(state).or_default().insert(&status.host);
        }
    }
    let sentences = services.into_iter().map(|((_, service), states)| {
        let states = states
            .into_iter()
            .map(|(state, hosts)| format!("{state} on {}", format_list(hosts)));
        format!("{service} runs {}", Vec::from_iter(states).join(" and "))
    });
    truncate_list(Vec::from_iter(sentences), SERVICES_IN_MESSAGE_MAX).join("; ")
}

fn not_running_warning(
    status: &ServiceStatus,
    is_reported: &dyn Fn(&str) -> bool,
) -> Option<Problem> {
    let difference = status.problem_to_show()?;
    if difference.container.as_deref().is_some_and(is_reported) {
        return None;
    }
    let ServiceStatus {
        qualified, host, ..
    } = status;
    let read_log = format!(
        "read its log with `docker logs {}` on {host}",
        difference.container.as_deref().unwrap_or_default()
    );
    let (what, remedy) = match difference.kind {
        _ if status.difference.is_none() => (
            format!("{qualified} keeps restarting on {host}"),
            format!("{read_log}; if it is meant to exit, run the deploy again to clear this"),
        ),
        DifferenceKind::Stopped => (
            format!("{qualified} should be running on {host}"),
            "deploy again to start it; with `restart: unless-stopped`, it also survives a reboot"
                .to_owned(),
        ),
        _ => (format!("{qualified} is not healthy on {host}"), read_log),
    };
    Some(
        Problem::warning("release", what)
            .with_subject(qualified)
            .with_cause(&difference.text)
            .with_remedy(remedy),
    )
}
