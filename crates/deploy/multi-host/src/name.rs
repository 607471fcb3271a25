//! Detects when plain Compose and `sidecar up` would act on different projects, such as production
//! and staging.

use std::{collections::BTreeSet, path::Path};

use compose::files::Manifest;
use problem::Problem;

use crate::{
    plan::Host,
    project::{
        Checkout, ComposeReferences, ProjectNameSource, SidecarYamlSettings,
        references::PROJECT_NAME_VARIABLE, settings::normalize_project_name,
    },
};

/// Returns an error if `COMPOSE_PROJECT_NAME` in the user's shell differs from the project name
/// that the checkout's files give.
pub fn shell_project_name_error(checkout: &Checkout) -> Option<Problem> {
    let value = std::env::var(PROJECT_NAME_VARIABLE).ok()?;
    let project = &checkout.references.name;
    (!value.is_empty() && normalize_project_name(&value) != *project).then(|| {
        Problem::failed(
            "file",
            format!(
                "{PROJECT_NAME_VARIABLE} is {value:?} in this shell, but this command acts on the project \
                 {project:?}"
            ),
        )
        .with_remedy(format!(
            "for {project}, unset the variable; for {value}, set `name: {value}` in a copy of {}, \
             and pass that with --config",
            checkout.settings.file_name
        ))
    })
}

/// Returns an error if `sidecar down` has found an unrelated project with the same name, as happens
/// with directories called `app`.
pub fn unrelated_project_error(checkout: &Checkout, hosts: &[Host]) -> Option<Problem> {
    let Checkout {
        settings,
        references,
        ..
    } = checkout;
    let deployed: BTreeSet<_> = hosts
        .iter()
        .flat_map(|host| {
            let declared = host
                .teardown
                .dependencies
                .iter()
                .map(|service| &service.name);
            declared.chain(&host.teardown.services).map(String::as_str)
        })
        .collect();
    let is_known = |name: &&str| {
        settings.is_listed_under_any_host(name)
            || references.services.iter().any(|known| known == name)
    };
    let (project, file) = (&references.name, &settings.file_name);
    let is_managed = hosts.iter().any(|host| host.teardown.is_managed);
    let has_resources = hosts
        .iter()
        .any(|host| !host.teardown.services.is_empty() || !host.teardown.volumes.is_empty());
    let (cause, confirmation) = if !deployed.is_empty() && !deployed.iter().any(is_known) {
        (
            format!("its services are {}", Vec::from_iter(deployed).join(", ")),
            "list one of these services".to_owned(),
        )
    } else if references.name_source == ProjectNameSource::Directory && has_resources && !is_managed
    {
        (
            "sidecar did not deploy it, and only the directory's name matches".to_owned(),
            format!("set `name: {project}`"),
        )
    } else {
        return None;
    };
    let what = format!("the project {project} on the hosts may not belong to this checkout");
    let problem = Problem::failed("file", what);
    Some(
        problem
            .with_cause(cause)
            .with_remedy(format!("to remove it anyway, {confirmation} in {file}")),
    )
}

/// Returns a warning if, in a host's project directory, `docker compose` without `-p` would act on
/// a different project. sidecar's override file sets the right project name, but Compose may not
/// read that file, and a name in `.env` takes precedence over it.
pub fn plain_compose_warning(
    root: &Path,
    manifest: &Manifest,
    reads_override: bool,
) -> Option<Problem> {
    let find = |files: &[String]| {
        let mut settings = SidecarYamlSettings::default();
        settings.files = files.to_vec();
        ComposeReferences::find(root, &settings, &|_| true).ok()
    };
    let plain = find(&[]).or_else(|| find(&manifest.files))?;
    let project = &manifest.project;
    let cause = match plain.name_source {
        _ if plain.name == *project => return None,
        ProjectNameSource::EnvFile => format!("its .env sets {PROJECT_NAME_VARIABLE}"),
        _ if reads_override => return None,
        _ => "Compose does not read sidecar's override file by itself".to_owned(),
    };
    let problem = Problem::warning(
        "compose",
        format!(
            "in the directory of {project}, plain `docker compose` acts on the project {}",
            plain.name
        ),
    );
    Some(problem.with_cause(cause).with_remedy(format!(
        "always pass `-p {project}` to Compose, and remove the project with `sidecar down`"
    )))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn warning_appears_whenever_plain_compose_would_act_on_production() {
        let root = tempfile::tempdir().unwrap();
        let warns = |project: &str, reads_override| {
            let manifest = Manifest {
                project: project.into(),
                ..Manifest::default()
            };
            plain_compose_warning(root.path(), &manifest, reads_override).is_some()
        };
        fs::write(root.path().join("compose.yaml"), "name: shop").unwrap();
        assert!(warns("staging", false));
        assert!(!warns("staging", true) && !warns("shop", false));
        fs::write(root.path().join(".env"), "COMPOSE_PROJECT_NAME=shop").unwrap();
        assert!(warns("staging", true));
    }
}
