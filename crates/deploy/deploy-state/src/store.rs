//! Stores this host's last deploy of each project in a file, and compares it with the containers in
//! Docker.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{DeployEvent, DeployRecord, ProjectHosts, ServiceStatus};
use api_types::Instance;
use discovery::docker::images::{self, ServiceImage};
use docker::DockerClient;
use routes::RoutingView;
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    task::run_blocking_work,
};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::timeout,
};

use crate::{
    containers::{self, DeployedContainer, RestartHistoryLookback},
    exits::ExitTracker,
};

const DEPLOYS_FILE: StateFile = StateFile {
    name: "deploys.json",
    version: 1,
    bytes_max: 16 << 20,
    recovery: RecoveryPolicy::MustBeFresh,
    consequence_if_lost: "the revision and the services of each project are unknown until its next deploy",
};
/// Maximum number of recorded projects. Beyond it, the oldest record is dropped.
const RECORDED_PROJECTS_MAX: usize = 128;
/// Timeout for the Docker requests behind a status query. It is short because another member or a
/// metrics scrape is waiting for the result.
pub const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for Docker requests during a deploy, when the daemon may be busy.
pub const DEPLOY_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Content of `deploys.json`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct DeploysFile {
    /// One record per project, newest first.
    deploys: Vec<DeployRecord>,
}

/// This host's deploy records. Methods return `None` if the Docker daemon does not respond.
#[derive(Debug)]
pub struct DeployStore {
    views_rx: watch::Receiver<Arc<RoutingView>>,
    docker: Option<DockerClient>,
    directory: StateDirectory,
    records: Mutex<DeploysFile>,
    /// Signals each change of the records.
    changed: Notify,
    exits: ExitTracker,
}

impl DeployStore {
    pub async fn load(
        views_rx: watch::Receiver<Arc<RoutingView>>,
        docker: Option<DockerClient>,
        directory: StateDirectory,
    ) -> Self {
        let source = directory.clone();
        let records = run_blocking_work(move || source.load_json(DEPLOYS_FILE)).await;
        Self {
            views_rx,
            docker,
            directory,
            records: Mutex::new(records.unwrap_or_default()),
            changed: Notify::new(),
            exits: ExitTracker::default(),
        }
    }

    /// Watches container exits, starting once this host has a deploy record, and records which
    /// services have finished their work. That fact must be stored, because after a reboot Docker
    /// cannot tell a finished service from one that was stopped.
    pub async fn watch_container_exits(&self) {
        let Some(client) = self.docker.clone() else {
            return;
        };
        if self.records.lock().await.deploys.is_empty() {
            self.changed.notified().await;
        }
        let finished = |service| self.record_finished_service(service);
        Box::pin(self.exits.follow_events(client, finished)).await;
    }

    async fn record_finished_service(&self, service: String) {
        let mut records = self.records.lock().await;
        let mut deploys = records.deploys.iter_mut();
        if deploys.any(|record| record.mark_service_finished(&service)) {
            self.directory.save_json(DEPLOYS_FILE, &*records).await;
        }
    }

    /// Applies deploy events to a project's record. Returns whether the result was saved to disk.
    pub async fn record_deploy_events(
        &self,
        project: &str,
        events: Vec<DeployEvent>,
    ) -> Option<bool> {
        // Only `Began` needs the restart history, to record how each service ran before the deploy.
        let history = match events.first() {
            Some(DeployEvent::Began(_)) => RestartHistoryLookback::Complete,
            _ => RestartHistoryLookback::None,
        };
        let containers = timeout(
            DEPLOY_QUERY_TIMEOUT,
            self.list_containers_with_status(&[project], history),
        )
        .await
        .ok()??;
        let mut records = self.records.lock().await;
        let known = records
            .deploys
            .extract_if(.., |record| record.project == project)
            .next();
        let mut record = match (known, events.first()) {
            (Some(record), _) => record,
            (None, Some(DeployEvent::Began(_))) => DeployRecord::new(project),
            (None, _) => return Some(true),
        };
        for event in events {
            record.apply_deploy_event(event, &containers, SystemTime::now().into());
        }
        records.deploys.insert(0, record);
        records.deploys.truncate(RECORDED_PROJECTS_MAX);
        self.changed.notify_one();
        Some(self.directory.save_json(DEPLOYS_FILE, &*records).await)
    }

    /// Returns the recorded hosts of one project, or of all projects.
    pub async fn project_hosts(&self, project: Option<&str>) -> Vec<ProjectHosts> {
        let records = self.records.lock().await;
        let wanted = records
            .deploys
            .iter()
            .filter(|record| project.is_none_or(|name| name == record.project));
        wanted.map(DeployRecord::project_hosts).collect()
    }

    /// Compares the desired state of one project, or of all projects, with their containers.
    pub async fn compare_with_containers(
        &self,
        project: Option<&str>,
        time_limit: Duration,
    ) -> Option<Vec<ServiceStatus>> {
        let mut records = self.records().await;
        records.retain(|record| {
            record.has_services() && project.is_none_or(|name| name == record.project)
        });
        match self.docker.clone().filter(|_| !records.is_empty()) {
            Some(client) => timeout(
                time_limit,
                Box::pin(self.compare_records(&client, &records)),
            )
            .await
            .ok()?,
            None => Some(Vec::new()),
        }
    }

    async fn compare_records(
        &self,
        client: &DockerClient,
        records: &[DeployRecord],
    ) -> Option<Vec<ServiceStatus>> {
        let host = self.views_rx.borrow().catalog.hostname.clone();
        let mut projects = Vec::from_iter(records.iter().map(|record| &*record.project));
        let deploying = Vec::from_iter(projects.iter().copied().map(net::is_deploying));
        let mut containers = self
            .list_containers_with_status(&projects, RestartHistoryLookback::LastMinute)
            .await?;
        projects.retain(|name| {
            containers
                .iter()
                .all(|container| container.project != *name)
        });
        let emptied = containers::projects_with_unused_network(client, &projects).await;
        let mut statuses = Vec::new();
        for (record, is_deploying) in records.iter().zip(deploying) {
            let own =
                Vec::from_iter(containers.extract_if(.., |own| own.project == record.project));
            let is_taken_down =
                record.had_containers && own.is_empty() && !emptied.contains(&*record.project);
            if is_deploying || !is_taken_down {
                statuses.extend(record.compare_with_containers(&host, &own, is_deploying));
            }
        }
        Some(statuses)
    }

    /// Returns the images of the running services. Skips the Docker request if this host has no
    /// project.
    pub async fn running_images(&self) -> Option<Vec<ServiceImage>> {
        let catalog = self.views_rx.borrow().catalog.clone();
        let own = catalog.hosts.get(&*catalog.hostname);
        let has_project = own.is_some_and(|own| {
            own.live_records()
                .any(|record| record.tags.is_in_compose_project())
        });
        match self.docker.clone().filter(|_| has_project) {
            Some(client) => timeout(
                STATUS_QUERY_TIMEOUT,
                Box::pin(images::running_images(&client)),
            )
            .await
            .ok()?
            .ok(),
            None => Some(Vec::new()),
        }
    }

    /// Returns the records of all projects, the newest first.
    pub async fn records(&self) -> Vec<DeployRecord> {
        self.records.lock().await.deploys.clone()
    }

    async fn list_containers_with_status(
        &self,
        projects: &[&str],
        history: RestartHistoryLookback,
    ) -> Option<Vec<DeployedContainer>> {
        let Some(client) = self.docker.clone() else {
            return Some(Vec::new());
        };
        let remembered = |id: &str| self.exits.last_run(id);
        let mut containers = Box::pin(containers::list_deployed_containers(
            &client,
            projects,
            history,
            &remembered,
        ))
        .await
        .ok()?;
        let catalog = self.views_rx.borrow().catalog.clone();
        let own = catalog.hosts.get(&*catalog.hostname);
        for record in own.iter().flat_map(|own| own.live_records()) {
            // Leave out the status of a standby instance, whose health check passes only while it
            // is the primary.
            if let Some(container) = containers
                .iter_mut()
                .find(|container| container.id == record.id)
                && !Instance::from_record(&catalog, record).closes
            {
                container.instance = Some(record.status);
            }
        }
        Some(containers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_releases_open_whole() {
        sys::release_fixtures::assert_state_round_trips(DEPLOYS_FILE, |directory| {
            let records: DeploysFile = directory.load_json(DEPLOYS_FILE).unwrap();
            DEPLOYS_FILE.encode(&records)
        });
    }
}
