//! Project-wide checks: every service has a host, and the hosts agree on the files.

use std::collections::BTreeSet;

use compose::rules::ServiceDataPresence;
use problem::Problem;
use sys::text::{format_list, suggest::similar_names};

use super::facts::{Host, UpOptions, all_services};
use crate::{
    messages::HostOnlyFile,
    project::{SidecarYamlSettings, settings::unknown_name_message},
};

/// Sets the list of services that each host runs after this deploy. Normally `sidecar.yaml`
/// decides. But a service also stays on its current hosts in two cases: if the command deploys only
/// specific services, or if it skips every host that `sidecar.yaml` lists the service under.
pub fn assign_placements(hosts: &mut [Host], settings: &SidecarYamlSettings, options: &UpOptions) {
    let reached: Vec<_> = hosts.iter().flat_map(|host| host.listed.clone()).collect();
    let stays = |name: &&String| {
        !options.services.is_empty()
            || (settings.is_listed_under_any_host(name) && !reached.contains(name))
    };
    for host in hosts {
        let listed = host
            .listed
            .iter()
            .filter(|name| options.deploys_service(name));
        host.placement = listed
            .chain(host.description.services.iter().filter(stays))
            .cloned()
            .collect();
    }
}

/// Removes from each placement the stopped services that only an unfinished move has left there:
/// their data is on another host, and `sidecar.yaml` does not list them here. Returns whether there
/// was one, in which case the hosts have to repeat their checks.
pub fn drop_moved_services(hosts: &mut [Host], project: &str) -> bool {
    let mut has_dropped = false;
    for host in hosts {
        let has_moved = |name: &String| {
            let home = host.service(name).and_then(|service| service.home.as_ref());
            home.is_some_and(|home| *home != host.description.name)
                && !host.listed.contains(name)
                && !host.is_running(project, name)
        };
        let (moved, staying): (Vec<_>, _) = host.placement.iter().cloned().partition(has_moved);
        host.placement = staying;
        has_dropped |= !moved.is_empty();
    }
    has_dropped
}

/// Fails if the services already run under another project name. This happens if the project is
/// named after its directory, and the user deploys from a clone with a different directory name.
/// The deploy would then start a second copy of the project, without its data.
pub fn check_no_other_name(
    hosts: &[Host],
    project: &str,
    settings: &SidecarYamlSettings,
) -> Option<Problem> {
    let containers = || hosts.iter().flat_map(|host| &host.description.containers);
    if containers().any(|container| container.project == project) {
        return None;
    }
    let is_alike = |other: &&String| {
        let own = || containers().filter(|container| container.project == **other);
        2 * own()
            .filter(|container| settings.is_listed_under_any_host(&container.service))
            .count()
            > own().count()
    };
    let other = containers()
        .map(|container| &container.project)
        .find(is_alike)?;
    let problem = Problem::failed(
        "file",
        format!(
            "these services already run as project \"{other}\", but the directory name gives \
             \"{project}\""
        ),
    );
    Some(problem.with_remedy(format!(
        "if it is the same project, add `name: {other}` to {}; otherwise add `name: {project}`",
        settings.file_name
    )))
}

/// Returns an error for each unknown service name, and for each service that `sidecar.yaml` assigns
/// to no host.
pub fn check_service_names(
    hosts: &[Host],
    settings: &SidecarYamlSettings,
    options: &UpOptions,
) -> Vec<Problem> {
    let all = all_services(hosts);
    let known: Vec<_> = all.iter().map(|service| service.name.as_str()).collect();
    if known.is_empty() {
        return Vec::new();
    }
    let mut errors = settings.unknown_service_errors(&known);
    for name in options
        .services
        .iter()
        .chain(&options.deploy.recreate)
        .filter(|name| !known.contains(&name.as_str()))
    {
        errors.push(Problem::failed(
            "up",
            unknown_name_message("service", name, &known),
        ));
    }
    let unassigned = Vec::from_iter(all.iter().filter(|service| {
        let is_wanted = service.is_active || options.services.contains(&service.name);
        is_wanted && !service.is_job && !settings.is_listed_under_any_host(&service.name)
    }));
    let wrong = BTreeSet::from_iter(
        settings
            .services_under_hosts()
            .filter(|listed| !known.contains(listed)),
    );
    // Report a misspelt name only once: its error already suggests the right name.
    let is_meant = |name: &str| {
        wrong.iter().any(|listed| {
            similar_names(listed, &known)
                .first()
                .is_some_and(|meant| *meant == name)
        })
    };
    for service in unassigned.iter().filter(|service| !is_meant(&service.name)) {
        // Report only one error for a service that was renamed in the Compose file but not in
        // sidecar.yaml.
        if unassigned.len() == 1 && wrong.len() == 1 {
            let unknown = errors.remove(0);
            errors.insert(
                0,
                unknown.with_remedy(format!(
                    "if it is now called {0}, rename it here too; {0} is not assigned to any host",
                    service.name
                )),
            );
            continue;
        }
        let problem = Problem::failed(
            "file",
            format!("the service {} is not assigned to any host", service.name),
        );
        errors.push(problem.with_remedy(format!(
            "list it under a host in {}, or give it a Compose profile if it should not run",
            settings.file_name
        )));
    }
    errors
}

/// Checks that the hosts have the same set of Compose and env files. If only some hosts had a file,
/// a service would get different settings on different hosts. The files' contents are not compared,
/// since they may differ on purpose.
pub fn check_same_files(hosts: &[Host]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let mut of_others = hosts.iter().flat_map(|other| {
            other
                .report
                .found_files
                .iter()
                .map(move |file| (other, file))
        });
        if let Some((other, file)) =
            of_others.find(|(_, file)| !host.report.found_files.contains(file))
        {
            let problem = Problem::failed(
                &host.destination,
                format!(
                    "{file} is missing on {}, but Compose uses it on {}",
                    host.destination, other.destination
                ),
            );
            problems.push(problem.with_remedy(format!(
                "copy {}/{file} from {} into your checkout, and `git add` it unless it is an env \
                 file",
                other.description.directory, other.destination
            )));
        }
        for own @ HostOnlyFile { path, .. } in &host.report.own_files {
            // Compose itself reports a missing required file, so this check matters for optional
            // ones.
            let lacks = |other: &&Host| {
                !other.placement.is_empty()
                    && other
                        .report
                        .own_files
                        .iter()
                        .all(|theirs| theirs.path != *path)
            };
            let is_env_file = !host.report.found_files.contains(path)
                && host
                    .report
                    .inputs
                    .iter()
                    .all(|input| input.project_path.as_ref() != Some(path));
            for other in hosts.iter().filter(lacks).filter(|_| is_env_file) {
                let warning = Problem::warning(
                    &other.destination,
                    format!(
                        "{path} exists on {}, but neither on {} nor in your checkout",
                        host.destination, other.destination
                    ),
                );
                problems.push(warning.with_remedy(
                    "copy it into your checkout; to stop using it, deploy an empty file with that \
                     name",
                ));
            }
            let differs = |other: &&Host| {
                other
                    .report
                    .own_files
                    .iter()
                    .any(|theirs| theirs.path == *path && theirs.content_id != own.content_id)
            };
            problems.extend(hosts[..index].iter().find(differs).map(|other| {
                Problem::warning(
                    &host.destination,
                    format!(
                        "{path} on {} differs from the one on {}",
                        host.destination, other.destination
                    ),
                ).with_remedy("if the hosts should share one version, copy it into your checkout and deploy again")
            }));
        }
    }
    problems
}

/// Warns about cluster members that run the project but are not part of this run.
pub fn hosts_outside_run_warning(hosts: &[Host], project: &str) -> Option<Problem> {
    let mut names = Vec::new();
    for name in hosts.iter().flat_map(|host| &host.report.other_hosts) {
        if !names.contains(&name) && hosts.iter().all(|host| host.description.name != *name) {
            names.push(name);
        }
    }
    let problem = Problem::warning(
        "hosts",
        format!(
            "{project} also runs on {}, which is not updated by this deploy and may still get traffic",
            format_list(&names)
        ),
    );
    (!names.is_empty()).then(|| {
        problem.with_remedy(
            "to remove the services from a host, list it as `HOST: []` in sidecar.yaml for one \
             run without --skip",
        )
    })
}

/// Reports stateful services that would start without data although the user seems to expect some.
/// If the old server is gone and the other hosts never joined it, deploying to its replacement
/// looks like a first deploy. The only sign of existing data is then that the command skips a host
/// or has `--move-data`.
pub fn check_stateful_data(hosts: &[Host], options: &UpOptions) -> Vec<Problem> {
    let is_new =
        |host: &Host| host.description.members.len() <= 1 && host.description.services.is_empty();
    if !hosts.iter().all(is_new) || (options.skip.is_empty() && !options.deploy.move_data) {
        return Vec::new();
    }
    let empty_start = |name: &String| {
        let target = hosts.iter().find(|host| {
            host.placement.contains(name)
                && host.service_data_presence(name) == ServiceDataPresence::Declared
        })?;
        let what = format!("{name} would start empty on {}", target.destination);
        let problem = Problem::failed("data", what)
            .with_cause("none of the hosts in this run has its data")
            .with_remedy(
                "if another server has the data, list it as `HOST: []` in sidecar.yaml, and use \
                 --move-data without --skip",
            );
        Some(if options.deploy.move_data && !options.skip.is_empty() {
            problem
        } else {
            problem.into_warning()
        })
    };
    let names = all_services(hosts).into_iter().map(|service| &service.name);
    names
        .filter(|name| {
            hosts
                .iter()
                .all(|host| host.service_data_presence(name) != ServiceDataPresence::Here)
        })
        .filter_map(empty_start)
        .collect()
}
