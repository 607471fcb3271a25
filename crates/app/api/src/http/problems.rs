//! `/api/v2/problems`, and the requests by which a deploy records its progress and checks its
//! result.

use axum::http::{StatusCode, request::Parts};
use deploy_state::{DeployEvent, DeployStatus, DesiredDeployState, ProjectRevision};
use traffic::TrafficQuery;

use super::{
    AgentCommandChannels, Api,
    query::{QueryParameters, invalid_parameter},
    request_body::RequestBody,
    response::{HandlerResult, json, reject},
};
use crate::{
    cluster_problems::ClusterProblemCollector,
    metrics::deploys,
    schema::{ClusterProblems, RecordDeployResult, encode},
};

/// Maximum length in bytes of a project name or a Git commit ID.
const PROJECT_OR_COMMIT_BYTES_MAX: usize = 255;
/// Time window, in seconds, over which requests to newly deployed containers are counted.
const TRAFFIC_WINDOW_SECONDS: u64 = 60;
const LISTING_FAILED_MESSAGE: &str = "Docker did not list the project's containers";

/// Returns the collector of cluster-wide problems; `None` in `sidecar connect`, whose responses are
/// then empty.
fn problem_collector(api: &Api) -> Option<&ClusterProblemCollector> {
    api.agent_command_channels().ok()?.problems.as_deref()
}

pub(super) async fn cluster_problems_json(api: &Api) -> String {
    match problem_collector(api) {
        Some(reader) => Box::pin(reader.cached_problems_json(&api.traffic)).await,
        None => encode(&ClusterProblems::default()),
    }
}

/// Renders the deploy metrics, which require a request to the Docker daemon.
pub(super) async fn render_deploy_metrics(api: &Api) -> String {
    let Some(reader) = problem_collector(api) else {
        return String::new();
    };
    deploys::render_drift_metrics(&Box::pin(reader.local_deploy_statuses()).await)
}

pub(super) async fn deploy_status(
    api: &Api,
    project: &str,
    head: &Parts,
) -> HandlerResult<DeployStatus> {
    let asks_peers = QueryParameters::parse(head, &["peers"])?.parse_bool("peers")?;
    let Some(reader) = problem_collector(api) else {
        return Ok(DeployStatus::default());
    };
    let Some(mut services) = Box::pin(reader.project_deploy_status(project, asks_peers)).await
    else {
        return reject(StatusCode::SERVICE_UNAVAILABLE, LISTING_FAILED_MESSAGE);
    };
    if services.iter().any(|status| status.calls.is_some()) {
        let catalog = api.views_rx.borrow().catalog.clone();
        // Query the traffic once for all services instead of once per service. This misses no
        // failing new container, because the summary of all services lists the instances of each
        // service that has errors.
        let summary = api
            .traffic
            .collect_summary(&catalog, TrafficQuery::new(TRAFFIC_WINDOW_SECONDS, None))
            .await;
        for instance in summary
            .services
            .iter()
            .flat_map(|service| &service.instances)
        {
            let status = services
                .iter_mut()
                .find(|status| status.has_new_container(&instance.id));
            if let Some(calls) = status.and_then(|status| status.calls.as_mut()) {
                calls.total += instance.total;
                calls.errors += instance.errors;
            }
        }
    }
    Ok(DeployStatus { services })
}

pub(super) async fn record_deploy_event(
    member: &AgentCommandChannels,
    project: &str,
    head: &Parts,
) -> HandlerResult {
    QueryParameters::parse(head, &[])?;
    store_deploy_events(member, project, vec![RequestBody::read_json(head).await?]).await
}

/// Records a deploy that a version 0.6.0 client reports. That version sends a single request per
/// deploy, without the names of the services.
pub(super) async fn record_legacy_deploy(
    member: &AgentCommandChannels,
    project: &str,
    head: &Parts,
) -> HandlerResult {
    let commit = QueryParameters::parse(head, &["commit"])?
        .get("commit")
        .map(str::to_owned);
    validate_project_or_commit("commit", commit.as_deref().unwrap_or_default())?;
    let desired = DesiredDeployState {
        revision: Some(ProjectRevision {
            commit,
            checksum: None,
        }),
        ..DesiredDeployState::default()
    };
    store_deploy_events(
        member,
        project,
        vec![DeployEvent::Began(desired), DeployEvent::Finished],
    )
    .await
}

async fn store_deploy_events(
    member: &AgentCommandChannels,
    project: &str,
    events: Vec<DeployEvent>,
) -> HandlerResult {
    validate_project_or_commit("project", project)?;
    let saved = match &member.problems {
        Some(reader) => Box::pin(reader.deploys.record_deploy_events(project, events)).await,
        None => Some(false),
    };
    match saved {
        Some(saved) => Ok(json(encode(&RecordDeployResult { saved }))),
        None => reject(StatusCode::SERVICE_UNAVAILABLE, LISTING_FAILED_MESSAGE),
    }
}

fn validate_project_or_commit(name: &str, value: &str) -> HandlerResult<()> {
    if value.len() > PROJECT_OR_COMMIT_BYTES_MAX
        || !value.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(invalid_parameter(
            name,
            value,
            "one word of at most 255 ASCII characters",
        ));
    }
    Ok(())
}
