//! Checks of the discovery sources of this host: the Docker engine, the Kubernetes API and the static file, read by
//! the agent's code. A source that only the running agent can read passes.

use std::{io, time::Duration};

use super::Running;
use crate::{
    config::{Config, Discovery},
    static_check,
};
use discovery::{
    SourceName,
    docker::{Endpoint, EngineError, ping_engine},
    kubernetes,
};
use net::resolver::Resolver;
use problem::{Finding, Mark};

/// Timeout for listing the pods of a cluster.
const CLUSTER_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of remarks about pods to show.
const REMARKS_MAX: usize = 8;
/// Timeout for a ping of the engine.
const ENGINE_WITHIN: Duration = Duration::from_secs(3);

pub(super) async fn look(config: &Config, running: Option<&Running>) -> Vec<Finding> {
    let has_file = config.static_file.exists()
        || running.is_some_and(|it| it.healthy_source(SourceName::Static.as_str()).is_some());
    let selected = match &config.discovery {
        Discovery::Chosen(sources) => sources.as_slice(),
        Discovery::Automatic if has_file => &[SourceName::Docker, SourceName::Static],
        Discovery::Automatic => &[SourceName::Docker],
    };
    if selected.is_empty() {
        return vec![Finding::ok(
            "sources",
            "no discovery source is selected (SIDECAR_DISCOVERY): this host announces no services",
        )];
    }
    let all = [
        SourceName::Docker,
        SourceName::Kubernetes,
        SourceName::Static,
    ];
    let mut findings = Vec::new();
    for source in all.into_iter().filter(|it| selected.contains(it)) {
        let (step, found) = match source {
            SourceName::Docker => {
                let is_optional = config.discovery == Discovery::Automatic && has_file;
                ("docker", vec![engine(&config.docker, is_optional).await])
            }
            SourceName::Kubernetes => ("pods", pods(config).await),
            SourceName::Static => ("static", static_file(config).await),
        };
        findings.extend(unless_followed(found, step, source, running));
    }
    findings
}

/// Returns the findings about a source. If they have failed but the agent follows the source, returns the agent's
/// status instead: this process may run as another user, or outside the agent's container.
fn unless_followed(
    found: Vec<Finding>,
    step: &'static str,
    source: SourceName,
    running: Option<&Running>,
) -> Vec<Finding> {
    let followed = running.and_then(|it| it.healthy_source(source.as_str()));
    match followed {
        Some(followed) if found.iter().any(|it| it.state == Mark::Failed) => {
            let count = followed.instances;
            let what = format!("the agent follows {}: {count} instances", source.as_str());
            vec![Finding::ok(step, what)]
        }
        _ => found,
    }
}

async fn pods(config: &Config) -> Vec<Finding> {
    let (kubernetes, node) = (config.kubernetes.clone(), &config.node_name);
    let server = kubernetes.access.to_string();
    let found = kubernetes::preview(kubernetes, node, Resolver::default());
    let late = || Err(format!("no complete listing within {CLUSTER_WITHIN:?}"));
    let found = tokio::time::timeout(CLUSTER_WITHIN, found).await;
    match found.unwrap_or_else(|_| late()) {
        Ok((instances, remarks)) => {
            let what = format!("the API server at {server} lists {instances} pods to announce");
            let remarks = remarks.into_iter().take(REMARKS_MAX);
            let remarks = remarks.map(|it| Finding::warning("pods", it));
            std::iter::once(Finding::ok("pods", what))
                .chain(remarks)
                .collect()
        }
        Err(cause) => {
            let what = format!("cannot read pods from the API server at {server}");
            let fix = "kubectl apply -f docs/kubernetes/rbac.yaml; check K8S_KUBE_API_IP, K8S_CREDS_PATH \
                       and SIDECAR_KUBECONFIG";
            vec![Finding::failed("pods", what).because(cause).fix(fix)]
        }
    }
}

async fn engine(endpoint: &Endpoint, is_optional: bool) -> Finding {
    let error = match ping_engine(endpoint, &Resolver::default(), ENGINE_WITHIN).await {
        Ok(version) => {
            let version = version.map_or_else(String::new, |it| format!(", API {it}"));
            return Finding::ok(
                "docker",
                format!("the engine at {endpoint} answers{version}"),
            );
        }
        Err(error) => error,
    };
    let is_absent =
        matches!(&error, EngineError::Connect(error) if error.kind() == io::ErrorKind::NotFound);
    if is_optional && is_absent {
        let what = format!("no engine at {endpoint}; the static file is used");
        return Finding::ok("docker", what);
    }
    Finding::failed("docker", format!("cannot query the engine at {endpoint}"))
        .because(format!("{error}; {}", error.hint()))
        .fix(remedy(endpoint, &error))
}

/// Returns the command that is most likely to help.
fn remedy(endpoint: &Endpoint, error: &EngineError) -> String {
    match (endpoint, error) {
        (Endpoint::Unix(path), EngineError::Connect(error))
            if error.kind() == io::ErrorKind::PermissionDenied =>
        {
            format!(
                "run the agent as root, or in the group of the socket: ls -l {}",
                path.display()
            )
        }
        (Endpoint::Unix(path), EngineError::Connect(_)) => {
            let path = path.display();
            format!(
                "systemctl start docker; in a container: docker run -v {path}:{path} …; without \
                 Docker, set SIDECAR_DISCOVERY=static, or leave it empty to announce no services"
            )
        }
        _ => error.hint().to_owned(),
    }
}

async fn static_file(config: &Config) -> Vec<Finding> {
    let path = config.static_file.clone();
    let shown = path.display().to_string();
    let check = format!("sidecar static check {shown}");
    let preview = match static_check::check(config, path).await {
        Ok(Ok(preview)) => preview,
        Ok(Err(error)) => {
            let finding = Finding::failed("static", format!("cannot use {shown}"));
            return vec![finding.because(error.to_string()).fix(check)];
        }
        // The missing usable address has its own finding.
        Err(_) => return Vec::new(),
    };
    let services = preview.services.len();
    let mut findings = vec![Finding::ok(
        "static",
        format!("{shown} has {services} services"),
    )];
    let remarks = preview.remarks.iter();
    findings.extend(remarks.map(|it| Finding::warning("static", it.clone()).fix(check.clone())));
    findings
}
