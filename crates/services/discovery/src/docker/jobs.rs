//! Tracks the containers of Compose jobs (services that run to completion, such as migrations), so
//! that a job's lock can be held while the job is running.
//!
//! A job may exit before any listing shows it running, and `docker compose run --rm` removes its
//! container. Starts are therefore counted from Docker's events.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use docker::{Container, DaemonError, DockerClient, EventAction};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    DockerConfig, compose,
    image_labels::ImageLabelFilter,
    labels,
    project::{self, JOB_LABEL, SERVICE_NAME_LABEL},
};
use net::resolver::Resolver;

/// Delay before retrying after a Docker API error.
const DOCKER_API_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Polling interval while a job is running. Docker may still list a container as running after its
/// exit event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Once more jobs than this are tracked, those that are not running are forgotten.
const TRACKED_COMPOSE_JOBS_MAX: usize = 1024;

/// The state of this host's Compose jobs (services that run to completion).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalComposeJobs {
    /// Whether the agent is connected to Docker's event stream. If not, the jobs are as last seen.
    pub is_current: bool,
    /// The jobs, keyed by names such as `shop/migrate`.
    pub by_name: BTreeMap<String, ComposeJobState>,
    /// Names of the jobs that have a container.
    pub existing: BTreeSet<String>,
    /// Names of the existing jobs that run without the helper container that takes the job's lock.
    /// Version 0.4.0 deployed jobs that way.
    pub without_lock: BTreeSet<String>,
}

/// The combined state of all containers of one job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComposeJobState {
    /// Whether any of the job's containers is running, paused or restarting.
    pub is_running: bool,
    /// Number of container starts that this agent has seen for the job.
    pub starts: u64,
    /// The services that the job depends on.
    pub dependencies: Vec<String>,
}

/// The containers of jobs, by full ID.
type JobContainers = BTreeMap<String, JobContainer>;

struct JobContainer {
    job: String,
    is_running: bool,
    has_lock_container: bool,
    dependencies: Vec<String>,
}

/// Watches the job containers and publishes their state on `jobs_tx`. Never returns.
pub(crate) async fn watch_jobs(
    config: DockerConfig,
    resolver: Resolver,
    jobs_tx: watch::Sender<LocalComposeJobs>,
) {
    let mut filter = config.image_label_filter();
    let mut client = DockerClient::new(config.endpoint, resolver);
    loop {
        let Err(error) = update_jobs_from_events(&mut client, &mut filter, &jobs_tx).await;
        tracing::debug!(%error, "cannot follow the containers of jobs");
        jobs_tx.send_if_modified(|jobs| std::mem::take(&mut jobs.is_current));
        sleep(DOCKER_API_RETRY_DELAY).await;
    }
}

async fn update_jobs_from_events(
    client: &mut DockerClient,
    filter: &mut ImageLabelFilter,
    jobs_tx: &watch::Sender<LocalComposeJobs>,
) -> Result<Infallible, DaemonError> {
    client.negotiate_api_version().await?;
    let mut events = client.watch_lifecycle_by_label(SERVICE_NAME_LABEL).await?;
    let (mut listed, mut action) = (JobContainers::new(), EventAction::Other);
    loop {
        let listing = client.list_with_label(SERVICE_NAME_LABEL).await;
        // If the listing failed, apply the exit event without one. A daemon that is shutting down
        // stops its containers and then fails all listings.
        if let (
            Err(_),
            EventAction::Exited(id) | EventAction::Removed(id) | EventAction::Failed { id, .. },
        ) = (&listing, &action)
        {
            listed.remove(id);
            jobs_tx.send_modify(|jobs| jobs.apply_listing(&listed, None));
        }
        let mut containers = listing?;
        filter.filter_all(client, &mut containers).await?;
        let current = job_containers(&containers);
        let earlier = std::mem::replace(&mut listed, current);
        let started = match &action {
            EventAction::Started(id) => listed.get(id).or_else(|| earlier.get(id)),
            _ => None,
        };
        jobs_tx.send_modify(|jobs| jobs.apply_listing(&listed, started));
        action = match listed.values().any(|container| container.is_running) {
            true => match timeout(POLL_INTERVAL, events.next()).await {
                Ok(event) => event?.action,
                Err(_) => EventAction::Other,
            },
            false => events.next().await?.action,
        };
    }
}

/// Selects the job containers. Jobs deployed by version 0.4.0 have no job label; they are
/// recognised as hidden containers that another container depends on, according to Compose's
/// labels.
fn job_containers(containers: &[Container]) -> JobContainers {
    let required = BTreeSet::from_iter(containers.iter().flat_map(compose::job_dependencies));
    let describe = |container: &Container| {
        let (job, label) = (
            project::multi_host_service_name(container)?,
            container.label(JOB_LABEL),
        );
        let is_job = label.is_some()
            || (labels::is_hidden_from_discovery(container) && required.contains(job));
        // A stopped `docker compose run` container must not mark its job as running without a lock.
        // `docker compose up` never replaces such a container, so the mark would never be cleared.
        let is_left_behind = compose::is_one_off(container) && container.is_stopped();
        let dependencies = label.unwrap_or_default().split_terminator(',');
        let described = JobContainer {
            job: job.to_owned(),
            is_running: !container.is_stopped(),
            has_lock_container: label.is_some() || is_left_behind,
            dependencies: dependencies.map(str::to_owned).collect(),
        };
        is_job.then(|| (container.id.clone(), described))
    };
    containers.iter().filter_map(describe).collect()
}

impl LocalComposeJobs {
    /// Updates the jobs from the `listed` containers. `started` is the container whose start event
    /// caused the listing, if any.
    ///
    /// The listing and the start are applied in one step. A reader can therefore conclude that a
    /// job has finished if its start was counted and it is not running.
    fn apply_listing(&mut self, listed: &JobContainers, started: Option<&JobContainer>) {
        self.is_current = true;
        let job = |container: &JobContainer| container.job.clone();
        self.existing = listed.values().map(job).collect();
        let without_lock = listed
            .values()
            .filter(|container| !container.has_lock_container);
        self.without_lock = without_lock.map(job).collect();
        if self.by_name.len() > TRACKED_COMPOSE_JOBS_MAX {
            self.by_name.retain(|_, job| job.is_running);
        }
        for job in self.by_name.values_mut() {
            job.is_running = false;
        }
        for container in listed.values() {
            let job = self.by_name.entry(container.job.clone()).or_default();
            // A job may have several containers. Prefer the dependencies of a running one, since a
            // stopped one may be outdated.
            if !job.is_running {
                job.dependencies.clone_from(&container.dependencies);
            }
            job.is_running |= container.is_running;
        }
        if let Some(container) = started {
            let job = self.by_name.entry(container.job.clone()).or_default();
            job.starts += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::docker::fixtures::parse;

    fn listed(states: &[&str]) -> JobContainers {
        let labels = json!({ SERVICE_NAME_LABEL: "shop/migrate", JOB_LABEL: "shop/db,shop/redis" });
        let containers = states.iter().enumerate().map(|(id, state)| {
            parse(json!({ "Id": id.to_string(), "State": state, "Labels": labels }))
        });
        job_containers(&Vec::from_iter(containers))
    }

    #[test]
    fn job_runs_until_all_its_containers_have_ended() {
        let mut jobs = LocalComposeJobs::default();
        for (states, is_running) in [
            (&["exited", "running"][..], true),
            (&["restarting"], true),
            (&["paused"], true),
            (&["exited", "created"], false),
        ] {
            jobs.apply_listing(&listed(states), None);
            let job = &jobs.by_name["shop/migrate"];
            assert_eq!(job.is_running, is_running, "{states:?}");
            assert_eq!(job.dependencies, ["shop/db", "shop/redis"]);
        }
    }

    #[test]
    fn job_of_an_older_file_is_known_by_the_container_that_awaits_it() {
        let container = |service: &str, depends_on: &str| {
            let labels = json!({
                SERVICE_NAME_LABEL: format!("shop/{service}"),
                "SidecarDiscover": "false",
                "com.docker.compose.project": "shop",
                "com.docker.compose.container-number": "1",
                "com.docker.compose.depends_on": depends_on,
            });
            parse(json!({ "Id": service, "State": "running", "Labels": labels }))
        };
        let depends_on = "db:service_started:false,migrate:service_completed_successfully:false";
        let containers = [
            container("web", depends_on),
            container("db", ""),
            container("migrate", ""),
        ];
        let mut jobs = LocalComposeJobs::default();
        jobs.apply_listing(&job_containers(&containers), None);
        assert!(jobs.existing.iter().eq(["shop/migrate"]));
        assert_eq!(jobs.without_lock, jobs.existing);
        assert!(jobs.by_name["shop/migrate"].is_running);

        jobs.apply_listing(&listed(&["exited"]), None);
        assert!(jobs.without_lock.is_empty());
    }

    #[test]
    fn start_counts_although_no_listing_shows_the_job_running() {
        let mut jobs = LocalComposeJobs::default();
        jobs.apply_listing(&JobContainers::new(), listed(&["created"]).get("0"));
        let job = &jobs.by_name["shop/migrate"];
        assert_eq!((job.starts, job.is_running), (1, false));
    }

    #[test]
    fn jobs_of_released_versions_are_recognised() {
        for (release, text) in sys::release_fixtures::fixture_files("job-labels.json") {
            let labels: serde_json::Value = serde_json::from_str(&text).unwrap();
            let listed = job_containers(&[parse(json!({ "Id": "0f", "Labels": labels }))]);
            let job = &listed["0f"];
            assert!(
                job.job == "shop/migrate" && job.has_lock_container,
                "{release}"
            );
            assert!(job.dependencies.iter().eq(["shop/worker"]), "{release}");
        }
    }
}
