//! The part of the data rule that needs the new images, and so runs after the build: an image may set another `PGDATA`.

use std::path::Path;

use docker::{DockerClient, EngineError};
use problem::{Error, Problem, Severity};

use crate::{
    console::Console,
    data::{
        hazards::{NewTarget, redirected},
        local::may_have_data,
    },
    options::DeployOptions,
    plan::Plan,
    project::{Files, MountRecord, Project, container::path_variables, contents::archive_has_data},
    rules::{FailedCheck, data::redirected_by_image},
};

/// The variables such as `PGDATA` that the next container of a service gets from its image.
pub async fn data_variables(
    docker: &DockerClient,
    project: &Project,
    name: &str,
) -> Vec<(String, String)> {
    let Ok(image) = docker.image(&project.image_name(name)).await else {
        return Vec::new();
    };
    let mut variables = path_variables(image.environment());
    variables.retain(|(variable, _)| !project.services[name].environment.contains_key(variable));
    variables
}

/// Fails if one of these services would no longer find its data. With `--force`, that is a warning.
pub async fn enforce(
    docker: &DockerClient,
    plan: &Plan<'_>,
    is_deployed: impl Fn(&str) -> bool,
    options: &DeployOptions,
    console: Console,
) -> Result<(), Error> {
    for name in plan
        .local
        .iter()
        .filter(|name| is_deployed(name) && may_have_data(plan, name) && !plan.cluster.is_guest)
    {
        match check(docker, plan, name)
            .await
            .map(|check| check.into_problem(options))
        {
            Some(problem) if problem.severity == Severity::Failed => return Err(problem.into()),
            warning => console.warn(warning),
        }
    }
    Ok(())
}

async fn check(docker: &DockerClient, plan: &Plan<'_>, name: &str) -> Option<FailedCheck> {
    let container = plan
        .service_container(name)
        .filter(|own| !own.path_variables.is_empty())?;
    let (project, service) = (plan.project, &plan.project.services[name]);
    let has_files = async |path: &str| match docker.archive(&container.id, path).await {
        Ok(archive) => archive_has_data(archive).await.unwrap_or(true),
        Err(error) => !matches!(error, EngineError::NotFound { .. }),
    };
    // Another volume is a matter for the other checks.
    let keeps_data = |record: &&MountRecord| {
        project.scan.of(Some(&record.source)).files == Files::Data
            && project.next_source(name, record).as_ref() == Some(&record.source)
    };
    for (variable, new) in data_variables(docker, project, name).await {
        let Some((_, old)) = container
            .path_variables
            .iter()
            .find(|(own, _)| *own == variable)
        else {
            continue;
        };
        let mut records = container.records.iter().filter(keeps_data);
        let is_migrated = match records.find_map(|record| redirected(service, record, old, &new)) {
            None => continue,
            // The user has filled the new directory, as `pg_upgrade` does. A parent of the old one proves nothing.
            Some(NewTarget::Sibling(path)) => {
                !Path::new(old).starts_with(&path) && has_files(&path.to_string_lossy()).await
            }
            Some(NewTarget::OutsideOfMount) => false,
        };
        if has_files(old).await {
            let mut check = redirected_by_image(name, &variable, old, &new);
            if is_migrated {
                let what = format!(
                    "the new image of {name} changes {variable}, so {name} will use the existing \
                     files in {new} instead of those in {old}"
                );
                check.problem = Problem::warning("data", what).fix(
                    "no action is needed if you migrated the data; otherwise deploy the previous \
                     image again, whose files are kept",
                );
            }
            return Some(check);
        }
    }
    None
}
