//! The data-loss check that needs the new images, and so runs after the build. A new image may
//! point a variable such as `PGDATA` away from the existing data.

use std::path::Path;

use docker::DockerClient;
use problem::{Error, Problem, Severity};

use crate::{
    console::Console,
    daemon::{image, volumes::source_has_files_at},
    data::{
        hazards::{ChangedDataPathTarget, locate_changed_data_path},
        local::{current_mount_records, needs_data_checks},
    },
    options::DeployOptions,
    plan::Plan,
    project::{DataMountRecord, MountFilesKind, Project, container::parse_data_path_variables},
    rules::{FailedCheck, data::data_path_mismatch_error},
};

/// The variables such as `PGDATA` that the next container of a service gets from its image.
async fn image_data_path_variables(
    docker: &DockerClient,
    project: &Project,
    name: &str,
) -> Vec<(String, String)> {
    let Ok(image) = docker.inspect_image(&project.image_name(name)).await else {
        return Vec::new();
    };
    let mut variables = parse_data_path_variables(image.environment());
    variables.retain(|(variable, _)| !project.services[name].environment.contains_key(variable));
    variables
}

/// The variables such as `PGDATA` of a service's next container, from its image and the Compose
/// file.
pub async fn data_directory_env_vars(
    docker: &DockerClient,
    project: &Project,
    name: &str,
) -> Vec<(String, String)> {
    let environment = project.services[name].environment.iter();
    let entries =
        environment.filter_map(|(variable, value)| Some(format!("{variable}={}", value.as_str()?)));
    let mut variables = parse_data_path_variables(&Vec::from_iter(entries));
    variables.extend(image_data_path_variables(docker, project, name).await);
    variables
}

/// Fails if the new image of a service that `is_deployed` selects would look for its data at
/// another path. With `--force`, this only prints a warning.
pub async fn require_same_data_paths(
    docker: &DockerClient,
    plan: &Plan<'_>,
    is_deployed: impl Fn(&str) -> bool,
    options: &DeployOptions,
    console: Console,
) -> Result<(), Error> {
    for name in plan
        .local
        .iter()
        .filter(|name| is_deployed(name) && needs_data_checks(plan, name) && !plan.cluster.is_guest)
    {
        match check_data_path(docker, plan, name)
            .await
            .map(|check| check.into_problem(options))
        {
            Some(problem) if problem.severity == Severity::Failed => return Err(problem.into()),
            warning => console.warn(warning),
        }
    }
    Ok(())
}

async fn check_data_path(
    docker: &DockerClient,
    plan: &Plan<'_>,
    name: &str,
) -> Option<FailedCheck> {
    let Some(container) = plan.last_container(name) else {
        return unverified_path_warning(docker, plan, name).await;
    };
    if container.path_variables.is_empty() {
        return None;
    }
    let project = plan.project;
    let service = &project.services[name];
    let has_files =
        async |path: &str| mounts_have_files_at(docker, plan, &container.records, path).await;
    // Only look at mounts whose source stays the same. The other data checks cover a change of
    // source.
    let keeps_data = |record: &&DataMountRecord| {
        project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Data
            && project.next_mount_source(name, record).as_ref() == Some(&record.source)
    };
    for (variable, new) in image_data_path_variables(docker, project, name).await {
        let Some((_, old)) = container
            .path_variables
            .iter()
            .find(|(own, _)| *own == variable)
        else {
            continue;
        };
        let mut records = container.records.iter().filter(keeps_data);
        let is_migrated =
            match records.find_map(|record| locate_changed_data_path(service, record, old, &new)) {
                None => continue,
                // If the new data directory already has files, the user has probably migrated the
                // data, as with `pg_upgrade`. That does not hold if the new directory is a parent
                // of the old one.
                Some(ChangedDataPathTarget::Sibling(path)) => {
                    !Path::new(old).starts_with(&path) && has_files(&path.to_string_lossy()).await
                }
                Some(ChangedDataPathTarget::OutsideOfMount) => false,
            };
        if has_files(old).await {
            let mut check =
                data_path_mismatch_error(name, &variable, old, &new, plan.fix_advice_wording());
            if is_migrated {
                let what = format!(
                    "the new image of {name} changes {variable}, so {name} will use the existing \
                     files in {new} instead of those in {old}"
                );
                check.problem = Problem::warning("data", what).with_remedy(
                    "no action is needed if you migrated the data; otherwise deploy the previous \
                     image again, whose files are kept",
                );
            }
            return Some(check);
        }
    }
    None
}

/// Warns if a service has data, but none of its path variables (such as `PGDATA`) points to it. The
/// variables cannot be compared with their earlier values if plain Compose or version 0.7.0 removed
/// the old container.
async fn unverified_path_warning(
    docker: &DockerClient,
    plan: &Plan<'_>,
    name: &str,
) -> Option<FailedCheck> {
    let records = current_mount_records(plan, name);
    let filled = records.iter().find(|record| {
        plan.project.scan.contents_of(Some(&record.source)).files == MountFilesKind::Data
    })?;
    let mut variables = data_directory_env_vars(docker, plan.project, name).await;
    // Keep only `PGDATA` and the variables that point into a data mount. Any other value may be an
    // unrelated path, or a secret that begins with a slash.
    variables.retain(|(variable, path)| {
        variable == "PGDATA" || records.iter().any(|record| record.contains(path))
    });
    for (_, path) in &variables {
        if mounts_have_files_at(docker, plan, &records, path).await {
            return None;
        }
    }
    let (variable, path) = variables.first()?;
    let problem = Problem::warning(
        "data",
        format!("{name} may start without its data in {}", filled.source),
    )
    .with_cause(format!(
        "{variable}={path} leads to none of it, and the previous value was not recorded"
    ))
    .with_remedy(format!(
        "if {variable} has changed, restore its previous value; the files are kept"
    ));
    Some(FailedCheck::data_at_risk(name, problem))
}

/// Whether a container with these mounts would find files at `path`. An unreadable mount is assumed
/// to have files.
async fn mounts_have_files_at(
    docker: &DockerClient,
    plan: &Plan<'_>,
    mounts: &[DataMountRecord],
    path: &str,
) -> bool {
    let around = mounts
        .iter()
        .filter_map(|mount| Some((mount, Path::new(path).strip_prefix(&mount.path).ok()?)));
    let Some((innermost, rest)) = around.max_by_key(|(mount, _)| mount.path.len()) else {
        return false;
    };
    // Do not inspect a missing or empty source, because mounting a missing one would create it.
    if !plan
        .project
        .scan
        .contents_of(Some(&innermost.source))
        .has_files()
    {
        return false;
    }
    image::ensure_stand_in_image(docker).await.is_err()
        || source_has_files_at(docker, &innermost.source, rest).await != Ok(false)
}
