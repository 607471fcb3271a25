//! Converts a host's plan and steps into the messages that it sends to the laptop. Does no I/O.

use compose::{
    data::{hazards, local::current_mount_records},
    deploy::{DeployStep, ProjectVersion},
    plan::Plan,
    project::{MountRole, MountSource, Project},
    rules::{ServiceDataPresence, ServiceDeployAction},
};
use docker::is_for_logs_or_sockets;

use crate::messages::{self, HostReport, RemainingHostDeployWork, Service};

pub(super) fn host_report_from_plan(plan: &Plan<'_>) -> HostReport {
    let mut report = HostReport::default();
    for name in plan.service_names() {
        let data = hazards::local_data_state(plan, name);
        report.services.push(service_report(plan, name, data));
        let running = plan
            .remote_instances(name)
            .filter(|instance| !instance.is_tombstone());
        report
            .other_hosts
            .extend(running.map(|instance| instance.hostname.clone()));
    }
    report
}

fn service_report(plan: &Plan<'_>, name: &str, data: ServiceDataPresence) -> Service {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let shares_files = other_services_matching(project, name, |other| {
        let mut theirs = project.services[other].volumes.iter();
        theirs.any(|theirs| {
            service
                .volumes
                .iter()
                .any(|own| project.mounts_share_local_files(own, theirs))
        })
    });
    let is_required = plan.local.iter().any(|local| {
        plan.starts_despite_profile(local)
            && project.services[*local]
                .required_dependencies()
                .any(|required| required == name)
    });
    Service {
        qualified: project.cluster_wide_name(name),
        is_active: (service.is_enabled_by_profiles() || is_required) && service.replicas() > 0,
        is_job: project.is_job(name),
        is_local: plan.local.contains(name) && plan.is_in_running_project(name),
        is_unmanaged: plan
            .newest_container(name)
            .is_some_and(|container| container.is_running && container.is_unmanaged()),
        is_built: service.build.is_some(),
        image: service.image.clone(),
        shares: other_services_matching(project, name, |other| {
            shares_files.iter().any(|sharer| sharer == other)
                || !project.shared_host_resources(name, other).is_empty()
        }),
        shares_files,
        data,
        home: plan.home_if_stateful(name).map(|home| home.host.clone()),
        data_mounts: data_mounts(plan, name, data),
        ..service_with_dependencies(project, name)
    }
}

/// Returns a report entry in which only the service's name, `depends_on` and `calls` are set.
pub(super) fn service_with_dependencies(project: &Project, name: &str) -> Service {
    let service = &project.services[name];
    Service {
        name: name.to_owned(),
        depends_on: service.depends_on.keys().cloned().collect(),
        calls: other_services_matching(project, name, |other| {
            project.joins_namespaces_of(other, name) || project.mentions_hostname_of(name, other)
        }),
        ..Service::default()
    }
}

fn other_services_matching(
    project: &Project,
    name: &str,
    is_selected: impl Fn(&str) -> bool,
) -> Vec<String> {
    let names = project.services.keys();
    names
        .filter(|other| *other != name && is_selected(other))
        .cloned()
        .collect()
}

fn data_mounts(plan: &Plan<'_>, name: &str, data: ServiceDataPresence) -> Vec<messages::DataMount> {
    let records = if data == ServiceDataPresence::Here {
        current_mount_records(plan, name)
    } else {
        Vec::new()
    };
    let mut found: Vec<_> = records
        .iter()
        .map(|record| (&*record.path, &record.source))
        .collect();
    if found.is_empty() {
        let mounts = plan.project.services[name]
            .data_mounts()
            .filter(|mount| !plan.project.has_volume_driver(mount));
        found.extend(mounts.filter_map(|mount| {
            Some((
                mount.target.trim_end_matches('/'),
                mount.real_source.as_ref()?,
            ))
        }));
    }
    // Move writable configuration files too. They do not make a service stateful, but a stateful
    // service may write to them.
    for mount in &plan.project.services[name].volumes {
        if let (MountRole::Config, Some(source)) = (mount.role, &mount.real_source) {
            found.push((mount.target.trim_end_matches('/'), source));
        }
    }
    found.retain(|(target, _)| !is_for_logs_or_sockets(target));
    let data_mount = |(target, source): (&str, &MountSource)| messages::DataMount {
        service: name.to_owned(),
        target: target.to_owned(),
        source: source.name(),
        labels: plan.project.labels_of_volume(source),
    };
    found.into_iter().map(data_mount).collect()
}

pub(super) fn pending_work_from_steps(
    version: &ProjectVersion<'_>,
    steps: &[DeployStep<'_>],
) -> RemainingHostDeployWork {
    let (placement, previous) = (&version.plan.placement, &version.plan.previous);
    let has_more = placement.services != previous.services
        || placement.profiles != previous.profiles
        || !version.plan.policies_to_restore().is_empty();
    let mut work = RemainingHostDeployWork {
        has_more,
        is_override_outdated: placement.sets_name != previous.sets_name,
        ..RemainingHostDeployWork::default()
    };
    // A deploy may stop the container of a service's old name to make way for the renamed service.
    // Count the start of the new service as a replacement then, because the old container must be
    // restored if the new one fails.
    let retires = steps
        .iter()
        .any(|step| matches!(step, DeployStep::Retire(_)));
    for step in steps {
        let names = step.services();
        let action = match step {
            DeployStep::Start(_) if !retires => ServiceDeployAction::Start,
            DeployStep::Check(_) => ServiceDeployAction::Check,
            DeployStep::Job(_) => ServiceDeployAction::Run,
            DeployStep::Start(_)
            | DeployStep::Replace(_)
            | DeployStep::Retire(_)
            | DeployStep::Remove { .. } => ServiceDeployAction::Replace,
        };
        if matches!(step, DeployStep::Remove { service, .. } if !version.project.services.contains_key(*service))
        {
            work.orphans.push(names[0].to_owned());
        }
        for name in names {
            match version.override_entry_owner(name) {
                Some(owner) if work.actions.iter().any(|(known, _)| known == owner) => {}
                Some(owner) => work.actions.push((owner.to_owned(), action)),
                None => work.has_more = true,
            }
        }
    }
    work
}
