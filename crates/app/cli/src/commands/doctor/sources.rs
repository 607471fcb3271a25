//! Checks the discovery sources when no agent is running: the Docker daemon, the Kubernetes API and
//! the static file. It reads them with the same code as the agent.

use std::{io, time::Duration};

use config::{Config, DiscoverySourceSelection};
use discovery::{
    SourceName,
    docker::{DaemonEndpoint, DaemonError, ping_daemon},
    kubernetes,
};
use net::resolver::Resolver;
use problem::{DiagnosticStep, Problem};
use sys::text::pluralize;

use crate::static_check;

/// Timeout for listing the pods of a cluster.
const POD_LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of pod problems to show.
const POD_PROBLEMS_SHOWN_MAX: usize = 8;
/// Timeout for a ping of the Docker daemon.
const DOCKER_PING_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn check_discovery_sources(config: &Config) -> Vec<DiagnosticStep> {
    let has_file =
        config.discovery == DiscoverySourceSelection::Automatic && config.static_file.exists();
    let selected = match &config.discovery {
        DiscoverySourceSelection::Chosen(sources) => sources.as_slice(),
        DiscoverySourceSelection::Automatic if has_file => {
            &[SourceName::Docker, SourceName::Static]
        }
        DiscoverySourceSelection::Automatic => &[SourceName::Docker],
    };
    let mut findings = Vec::new();
    if selected.is_empty() {
        let what =
            "no discovery source is selected (SIDECAR_DISCOVERY): this host announces no services";
        findings.push(DiagnosticStep::ok("sources", what));
    }
    for source in selected {
        let result = match source {
            SourceName::Docker => check_docker(&config.docker, has_file).await,
            SourceName::Kubernetes => check_kubernetes(config).await,
            SourceName::Static => check_static_file(config).await,
        };
        findings.extend(result.unwrap_or_else(|problem| vec![problem.into()]));
    }
    findings
}

async fn check_kubernetes(config: &Config) -> Result<Vec<DiagnosticStep>, Problem> {
    let server = &config.kubernetes.access;
    let preview = kubernetes::preview_discovery(
        config.kubernetes.clone(),
        &config.node_name,
        Resolver::default(),
    );
    let what =
        format!("the API server at {server} did not list the pods within {POD_LIST_TIMEOUT:?}");
    let preview = tokio::time::timeout(POD_LIST_TIMEOUT, preview).await;
    let (count, problems) = preview.map_err(|_| Problem::failed("pods", what))??;
    let pods = pluralize(count, "pod");
    let what = format!("the API server at {server} lists {pods} to announce");
    let problems = problems
        .into_iter()
        .take(POD_PROBLEMS_SHOWN_MAX)
        .map(DiagnosticStep::from);
    Ok([DiagnosticStep::ok("pods", what)]
        .into_iter()
        .chain(problems)
        .collect())
}

async fn check_docker(
    endpoint: &DaemonEndpoint,
    is_optional: bool,
) -> Result<Vec<DiagnosticStep>, Problem> {
    let what = match ping_daemon(endpoint, &Resolver::default(), DOCKER_PING_TIMEOUT).await {
        Ok(Some(version)) => format!("Docker responds at {endpoint}, API {version}"),
        Ok(None) => format!("Docker responds at {endpoint}"),
        Err(DaemonError::Connect(error))
            if is_optional && error.kind() == io::ErrorKind::NotFound =>
        {
            format!("no Docker daemon at {endpoint}; the static file is used")
        }
        Err(error) => return Err(error.to_problem(endpoint)),
    };
    Ok(vec![DiagnosticStep::ok("docker", what)])
}

async fn check_static_file(config: &Config) -> Result<Vec<DiagnosticStep>, Problem> {
    let path = config.static_file.to_string_lossy();
    // The preview fails only if the host has no address to advertise, and another check reports
    // that.
    let Ok(checked) = static_check::preview_static_file(config, config.static_file.clone()).await
    else {
        return Ok(Vec::new());
    };
    let preview = checked.map_err(|error| error.to_problem(&config.static_file))?;
    let fact = DiagnosticStep::ok(
        "static",
        format!(
            "{path} has {}",
            pluralize(preview.instances.len(), "service")
        ),
    );
    let problems = preview.problems.into_iter().map(DiagnosticStep::from);
    Ok([fact].into_iter().chain(problems).collect())
}
