//! Detects differences between the services that are assigned to a host and those that Compose
//! starts or has started there. Does no I/O.

use std::{collections::BTreeSet, path::Path};

use discovery::docker::project::{SERVICE_NAME_LABEL, STAND_IN_LABEL};
use problem::Problem;

use crate::{
    compose_cli::{ComposeFileSelection, ComposeFiles, OverrideFile},
    plan::{Placement, Plan},
    project::{ComposeService, LocalContainer, Project, ServiceMount},
};

/// Marks the services in Compose profiles that run although the user did not name them. They need a
/// cluster-wide name like any other service.
///
/// `active` are the services that Compose starts. Returns the services that keep being treated as
/// one-off tools; see [`Placement::kept_tools`].
pub fn mark_profile_services(
    project: &mut Project,
    active: &BTreeSet<String>,
    chosen: &BTreeSet<String>,
    previous: Option<&Placement>,
    containers: &[LocalContainer],
) -> BTreeSet<String> {
    let mut kept = BTreeSet::new();
    for (name, service) in &mut project.services {
        if service.profiles.is_empty() || chosen.contains(name) {
            continue;
        }
        let mut own = containers.iter().filter(|own| own.service == *name);
        let has_stray = own.clone().any(|own| own.is_running && own.is_unmanaged());
        let has_run = own.any(|own| own.has_labels);
        let is_kept = previous.is_some_and(|previous| {
            let was_tool =
                previous.is_from_version_0_4_0() && has_run && !previous.services.contains(name);
            was_tool || previous.kept_tools.contains(name)
        });
        match active.contains(name) {
            true if is_kept => drop(kept.insert(name.clone())),
            is_active => service.is_switched_on = is_active || has_stray,
        }
    }
    kept
}

/// Warns of the services that an active profile would start with plain Compose, and that no host
/// runs.
pub fn unplaced_profile_warning(plan: &Plan<'_>) -> Option<Problem> {
    let mut names = plan.unplaced_services();
    names.retain(|name| plan.project.services[*name].is_switched_on);
    (!names.is_empty()).then(|| {
        Problem::warning("compose", format!("no host runs {}", names.join(", ")))
            .with_cause("with sidecar, an active profile alone does not start a service")
            .with_remedy("add the service to the arguments of this command on one host")
    })
}

/// Whether this container is a second copy of a stateful service that plain Compose started by
/// mistake. That is the case if the last deploy did not assign the service to this host, and
/// another host runs the service and has its data. A stand-in may replace such a container without
/// `--force`.
pub fn is_stateful_duplicate(plan: &Plan<'_>, container: &LocalContainer) -> bool {
    let (name, previous) = (&container.service, &plan.previous);
    let has_home = || {
        let mut others = plan.remote_instances(name);
        others.any(|other| !other.down && other.project.as_ref().is_some_and(|part| part.data))
    };
    container.is_unmanaged()
        && plan.project.services.contains_key(name)
        && previous.project == plan.project.name
        && !previous.services.contains(name)
        && !plan.local.contains(name.as_str())
        && (plan.home_elsewhere(name).is_some() || has_home())
}

/// Warns that Compose started a second container of a stateful service (see
/// [`is_stateful_duplicate`]), and says where the data that it wrote stays.
pub fn duplicate_warning(plan: &Plan<'_>, container: &LocalContainer) -> Problem {
    let name = &container.service;
    let anonymous = container.anonymous_volume.as_ref();
    let anonymous = anonymous.map(|id| format!("the anonymous volume {id}"));
    let mount = plan.project.services[name]
        .first_data_mount()
        .map(ServiceMount::display_name);
    let host = plan.remote_host_with_data(name).unwrap_or_default();
    let problem = Problem::warning(
        "data",
        format!("a second {name} was started on {}", plan.cluster.hostname),
    )
    .with_cause(format!(
        "its clients will be switched back to the data on {host}"
    ));
    problem.with_remedy(match anonymous.or(mount) {
        Some(source) => format!("what clients wrote in the meantime stays in {source}"),
        None => {
            "export what clients wrote in the meantime before its container is replaced".to_owned()
        }
    })
}

/// Whether the user's own `docker compose up` reads the override file. `as_loaded` is the project
/// as that command sees it, and `intended` is the project with the override file applied.
pub fn compose_reads_override(as_loaded: &Project, intended: &Project) -> bool {
    fn service_name_and_stand_in_labels(service: &ComposeService) -> [Option<&str>; 2] {
        [
            service.label(SERVICE_NAME_LABEL),
            service.label(STAND_IN_LABEL),
        ]
    }
    intended.services.iter().all(|(name, service)| {
        let other = as_loaded.services.get(name);
        other.is_some_and(|other| {
            service_name_and_stand_in_labels(other) == service_name_and_stand_in_labels(service)
        })
    })
}

/// Returns the stateful services that plain `docker compose up` would start although they should
/// not run here: the cluster would not know them, or they would run alongside another host's
/// instance. `as_loaded` is the project as that command sees it.
pub fn stray_stateful_services<'a>(plan: &Plan<'_>, as_loaded: &'a Project) -> Vec<&'a str> {
    let is_unplanned = |name: &str, service: &ComposeService| {
        let planned = plan.project.services.get(name);
        let is_started =
            service.profiles.is_empty() || planned.is_some_and(|planned| planned.is_switched_on);
        let is_elsewhere = planned.is_some() && plan.remote_host_with_data(name).is_some();
        // A guest is not a cluster member, so the cluster never knows its services.
        let is_as_planned = plan.local.contains(name)
            && (plan.cluster.is_guest || service.label(SERVICE_NAME_LABEL).is_some());
        is_started
            && !is_as_planned
            && service.label(STAND_IN_LABEL).is_none()
            && !as_loaded.is_job(name)
            && (service.is_stateful()
                || (is_elsewhere && service.stores_data_label_value() != Some(false)))
    };
    let services = as_loaded.services.iter();
    let unplanned = services.filter(|(name, service)| is_unplanned(name, service));
    unplanned.map(|(name, _)| name.as_str()).collect()
}

/// Whether the user passes the override file to Compose explicitly, judging by the newest
/// container.
pub fn user_passes_override(
    target: &OverrideFile,
    files: &ComposeFiles,
    previous: &Placement,
    containers: &[LocalContainer],
) -> bool {
    if previous.was_listed {
        return false;
    }
    let Some(newest) = containers.iter().max_by_key(|container| &container.created) else {
        // There is no container to judge by, so use what the previous run recorded in the override
        // file itself, not the copy in Docker. Version 0.4.0 did not record the answer. But if the
        // Compose files were given with `-f`, it always relied on the user to pass the override
        // file too.
        return target.previous.as_ref().is_some_and(|own| {
            own.is_passed
                || (own.is_from_version_0_4_0() && files.selection == ComposeFileSelection::Flags)
        });
    };
    let target = &target.path;
    let was_read = |path: &Path| {
        let mut read = newest.files.iter();
        read.any(|read| read.file_name() == path.file_name())
    };
    // Compose reads an override file with a default name by itself. So such a file only counts as
    // passed if the container was also created with all of the user's current files.
    was_read(target)
        && (!ComposeFiles::has_default_override_name(target)
            || files.user_files.iter().all(|path| was_read(path)))
}

/// Warns if no host runs some services, but a project with another name and the same services is
/// running. It may be this project under a different name.
pub fn similar_project_warnings(plan: &Plan<'_>) -> Vec<Problem> {
    let project = plan.project;
    if project.has_explicit_name {
        return Vec::new();
    }
    let services = project.services.keys().cloned().collect();
    let mut warnings = Vec::new();
    let is_first_call = plan.is_first_run();
    let is_alone = project
        .services
        .keys()
        .all(|name| !plan.runs_elsewhere(name));
    for (name, service) in &project.services {
        // A service may be left out on purpose, as in staging. So after the first run, warn only
        // about services that this host needs.
        let is_wanted = match plan.placement.stand_ins.get(name) {
            Some(stand_in) if stand_in.has_check || service.is_stateful() => true,
            _ if plan.local.contains(name.as_str()) && !service.is_stateful() => false,
            _ => is_first_call && is_alone,
        };
        if !is_wanted || plan.runs_elsewhere(name) || plan.remote_host_with_data(name).is_some() {
            continue;
        }
        let qualified = project.cluster_wide_name(name);
        let mut instances = plan.cluster.instances.iter();
        let other = instances.find(|other| {
            let announced = other.project.iter().flat_map(|part| &part.services);
            let announced = announced.map(String::as_str);
            !other.is_removed_by_live_host()
                && other.hostname != plan.cluster.hostname
                && routes::may_be_same_service(&qualified, &services, &other.name, announced)
        });
        let warning = other
            .map(|other| routes::other_project_problem(&qualified, &other.name, &other.hostname));
        if let Some(warning) = warning
            && !warnings
                .iter()
                .any(|known: &Problem| known.cause == warning.cause)
        {
            warnings.push(warning);
        }
    }
    warnings
}
