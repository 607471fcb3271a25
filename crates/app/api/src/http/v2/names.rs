//! `/api/v2/names/NAME`: whether a name belongs to a service, to a container on this host, or to
//! both.
//!
//! Catalog records do not store container names. The Docker daemon is asked on every request,
//! because each deploy gives the name to a new container.

use std::time::Duration;

use discovery::{
    SourceName,
    docker::{ContainerDiagnosis, diagnose_containers},
};
use tokio::time::{Instant, timeout};

use super::uncached_json;
use crate::{
    http::{request_handler::RequestHandler, response::HandlerResult},
    schema::{AgentHostContainer, NameLookupResponse, encode},
};

/// Timeout for listing the Docker daemon's containers.
const CONTAINER_LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// Shorter timeout for listing containers, used if the name already matches a service. Commands for
/// a service should not be delayed by a hung Docker daemon.
const KNOWN_NAME_TIMEOUT: Duration = Duration::from_millis(500);

impl RequestHandler {
    pub(super) async fn look_up_name(&self, name: &str) -> HandlerResult {
        let catalog = self.api.views_rx.borrow().catalog.clone();
        let of_service = catalog.instances().filter(|record| record.name == name);
        let instances = of_service.filter(|record| !record.is_tombstone()).count();
        let within = match instances {
            0 => CONTAINER_LIST_TIMEOUT,
            _ => KNOWN_NAME_TIMEOUT,
        };
        let listing = self.list_local_containers(within).await;
        let mut containers = listing.iter().flatten();
        // Ignore a leading slash, because `docker inspect` prints container names with one.
        let container = containers.find(|container| container.name == name.trim_start_matches('/'));
        let container = container.map(|container| {
            let record = catalog.instance_by_host_and_id(&catalog.hostname, &container.id);
            AgentHostContainer {
                id: container.id.clone(),
                service: container.service.clone(),
                status: record.map(|record| record.status.into()),
            }
        });
        let sources = self.api.local.sources_rx.borrow();
        let last = sources.last_container_id(name.trim_start_matches('/'));
        let record = last.and_then(|id| catalog.instance_by_host_and_id(&catalog.hostname, id));
        let record = record.filter(|_| listing.is_ok() && container.is_none());
        let removed = record.map(|record| AgentHostContainer {
            id: record.id.clone(),
            service: record.name.clone(),
            status: Some(record.status.into()),
        });
        let listing_error = listing.err();
        Ok(uncached_json(encode(&NameLookupResponse {
            instances,
            container,
            removed,
            trouble: listing_error,
        })))
    }

    /// Returns the one-off container of `docker compose run` with this ID, if Docker lists one.
    pub(in crate::http) async fn find_one_off_container(
        &self,
        id: &str,
    ) -> Option<ContainerDiagnosis> {
        let mut containers = self
            .list_local_containers(CONTAINER_LIST_TIMEOUT)
            .await
            .ok()?
            .into_iter();
        containers.find(|container| container.is_one_off && container.id == id)
    }

    /// Lists the containers of this host; none if Docker is not a discovery source.
    async fn list_local_containers(
        &self,
        within: Duration,
    ) -> Result<Vec<ContainerDiagnosis>, String> {
        let has_source = self
            .api
            .local
            .discovery_source_statuses()
            .contains_key(SourceName::Docker.as_str());
        let Some(daemon) = self.api.daemon.as_ref().filter(|_| has_source) else {
            return Ok(Vec::new());
        };
        let until = Instant::now() + within;
        // Explanations and name lookups share one limit on concurrent Docker requests.
        let acquired = timeout(within, self.explain_permits.acquire()).await;
        let _permit = acquired.map_err(|_| "too many requests at once")?;
        let within = until.saturating_duration_since(Instant::now());
        let listing =
            diagnose_containers(&daemon.endpoint, &daemon.naming, &daemon.resolver, within);
        listing.await.map_err(|error| error.to_string())
    }
}
