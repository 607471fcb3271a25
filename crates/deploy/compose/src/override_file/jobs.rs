//! Lock containers, which ensure that a job runs on one host at a time. Does no I/O.
//!
//! A job can have any image, so it cannot take the lock itself. It only gets a label by which the
//! agent watches it, and a dependency on a lock container. That container exits once this host
//! holds the lock: see `cluster_state::locks`.

use std::collections::BTreeSet;

use discovery::docker::project::JOB_LABEL;
use serde_json::json;

use super::renewal::stand_in_image;
use crate::{
    daemon::image, override_file::override_entry::OverrideEntry, plan::Plan, project::Project,
    rules::order::reachable_from, stand_in::JOB_LOCK_SUBCOMMAND,
};

/// Makes a job wait for its lock container, and returns that container's settings.
///
/// `job` has the job's override settings, and `container` the settings common to all stand-ins.
pub(crate) fn add_lock_dependency(
    plan: &Plan<'_>,
    name: &str,
    job: &mut OverrideEntry,
    mut container: OverrideEntry,
    cluster_name: fn(&Project, &str) -> String,
) -> OverrideEntry {
    let (project, service) = (plan.project, &plan.project.services[name]);
    let dependencies = transitive_dependencies(project, name).into_iter();
    let dependencies = Vec::from_iter(dependencies.map(|name| cluster_name(project, name)));
    container.entrypoint = vec![
        image::BINARY_PATH_IN_IMAGE.to_owned(),
        JOB_LOCK_SUBCOMMAND.to_owned(),
        cluster_name(project, name),
    ];
    container.entrypoint.extend_from_slice(&dependencies);
    container.image = Some(stand_in_image(plan, &plan.job_lock_helper_name(name)).to_owned());
    container.network_mode = Some("none");
    container.restart = Some("no");
    // The lock container has all the job's dependencies, so that the job can start as soon as the
    // lock is acquired.
    for (other, dependency) in &service.depends_on {
        container
            .depends_on
            .insert(other.clone(), dependency.whole.clone());
    }
    container.depends_on.extend(job.depends_on.clone());
    if !plan.starts_despite_profile(name) {
        container.profiles.clone_from(&service.profiles);
    }

    job.set_label(JOB_LABEL, &dependencies.join(","));
    // `"restart": true` makes `docker compose restart` wait for the lock too.
    let completed = json!({ "condition": "service_completed_successfully", "restart": true });
    job.depends_on
        .insert(plan.job_lock_helper_name(name), completed);
    container
}

/// Returns a job's direct and indirect required dependencies. The hosts that hold the data of these
/// services must grant the job's lock. Hosts with other services' data are not asked, because a job
/// may prepare a new host for a database whose old host is dead.
fn transitive_dependencies<'a>(project: &'a Project, job: &'a str) -> BTreeSet<&'a str> {
    let mut all = reachable_from(job, |name| {
        let required = project.services[name].required_dependencies();
        required.filter(|name| project.services.contains_key(*name))
    });
    all.retain(|name| !project.is_job(name));
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{override_file::render_override_file, plan::ClusterFacts};

    fn project() -> Project {
        let done = json!({ "condition": "service_completed_successfully" });
        let healthy = json!({ "condition": "service_healthy" });
        let mut services = json!({
            "web": { "depends_on": { "seed": done } },
            "seed": { "depends_on": { "migrate": done }, "profiles": ["setup"] },
            "migrate": { "depends_on": { "db": healthy } },
            "migrate-lock": {},
            "db": { "depends_on": { "chown": done } },
            "chown": {},
            "admin": { "depends_on": { "demo": { "condition": done["condition"], "required": false } } },
            "demo": { "profiles": ["demo"], "depends_on": { "login": done } },
            "login": { "profiles": ["demo"] },
        });
        for service in services.as_object_mut().unwrap().values_mut() {
            service["networks"] = json!({ "default": null });
        }
        Project::parse(&json!({ "name": "shop", "services": services }).to_string()).unwrap()
    }

    fn file(has_locks: bool) -> String {
        let cluster = ClusterFacts {
            has_locks,
            ..ClusterFacts::default()
        };
        let chosen = ["web", "admin"].map(str::to_owned).into();
        let text = render_override_file(
            &Plan::new(&project(), chosen, None, &cluster, &[]),
            "/state",
        );
        text.replace("${COMPOSE_PROJECT_NAME}", "shop")
    }

    fn entry(file: &str, service: &str) -> String {
        let head = format!("  {service:?}:");
        let lines = file.lines().skip_while(|line| !line.starts_with(&head));
        let settings = lines.skip(1).take_while(|line| line.starts_with("    "));
        settings.collect()
    }

    #[test]
    fn lock_container_waits_for_all_that_its_job_waits_for() {
        let file = file(true);
        let lock = entry(&file, "seed-lock");
        assert!(
            lock.contains(r#""stand-in-lock","shop/seed","shop/db"]"#),
            "{lock}"
        );
        assert!(
            lock.contains(r#""migrate":{"condition":"service_completed"#),
            "{lock}"
        );
        assert!(
            lock.contains(r#""db":{"condition":"service_started"}"#),
            "{lock}"
        );
        assert!(entry(&file, "seed").contains(r#""seed-lock":{"#));
        assert!(entry(&file, "migrate").contains(r#""migrate-lock-2":{"#));
        assert!(entry(&file, "migrate-lock-2").contains(r#""db":{"condition":"service_healthy"}"#));
    }

    #[test]
    fn lock_container_starts_only_with_its_job() {
        let file = file(true);
        assert!(!entry(&file, "seed-lock").contains("profiles"));
        assert!(entry(&file, "demo-lock").contains(r#"profiles: ["demo"]"#));
        assert!(entry(&file, "chown-lock").contains(r#""replicas":0"#));
    }

    #[test]
    fn job_of_an_inactive_profile_does_not_start_the_jobs_that_it_requires() {
        let file = file(true);
        assert!(entry(&file, "seed").contains("profiles: !reset"));
        assert!(!entry(&file, "login").contains("profiles: !reset"));
        assert!(entry(&file, "login-lock").contains(r#"profiles: ["demo"]"#));
    }

    #[test]
    fn job_that_prepares_a_database_does_not_depend_on_its_host() {
        assert!(transitive_dependencies(&project(), "chown").is_empty());
    }

    #[test]
    fn locks_change_no_service_but_jobs() {
        let (with, without) = (file(true), file(false));
        for service in ["web", "admin", "db", "web-stand-in", "migrate-lock"] {
            assert_ne!(entry(&with, service), "");
            assert_eq!(entry(&with, service), entry(&without, service));
        }
        assert!(!without.contains(JOB_LOCK_SUBCOMMAND) && !without.contains(JOB_LABEL));
    }
}
